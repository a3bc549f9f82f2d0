"""Repeating calls of the SDK while the cluster is unavailable."""

import asyncio
from collections.abc import Awaitable, Callable

from corgi.base.errors import CorgiError

RETRY_S = 0.1


def is_transient(error: CorgiError) -> bool:
    """Return whether a correct cluster may answer so during an outage, or before its feature level has risen."""
    return error.retryable or error.code in ("outcome-unknown", "unsupported-version")


async def until_done[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent call until it succeeds or fails permanently."""
    while True:
        try:
            return await call()
        except CorgiError as error:
            if not is_transient(error):
                raise
            await asyncio.sleep(RETRY_S)


async def attempt[T](call: Awaitable[T]) -> T | None:
    """Return the result of one call, or None after a transient error."""
    try:
        return await call
    except CorgiError as error:
        if not is_transient(error):
            raise
        return None
