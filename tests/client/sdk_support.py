"""Helpers for the tests of the public SDK against a real node."""

import asyncio
from typing import Any

import pytest

import corgi
from corgi import Message
from waiting import PATIENCE_S


@pytest.fixture(name="mq")
def mq_fixture(real_mq: corgi.Corgi) -> corgi.Corgi:
    return real_mq


async def read(subscription: Any, count: int) -> list[Message[Any]]:
    """Read the next ``count`` messages."""
    out = []
    async with asyncio.timeout(PATIENCE_S):
        async for message in subscription:
            out.append(message)
            if len(out) == count:
                break
    return out
