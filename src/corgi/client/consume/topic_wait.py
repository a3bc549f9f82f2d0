"""Waiting for the topics of a worker that starts before they are created."""

import asyncio
import contextlib
import logging

from corgi.base.errors import CorgiError
from corgi.client.consume.options import ConsumeOptions
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell

logger = logging.getLogger("corgi.client")
POLL_S = 1.0
POLLS_PER_WARNING = 60


async def topics_exist(shell: Shell, options: ConsumeOptions, stop: asyncio.Event | None) -> bool:
    """Return True once all required topics exist, or False once ``stop`` is set. Raises permanent errors."""
    stop = stop or asyncio.Event()
    polls = 0
    for topic in options.member.topics:
        while topic not in options.optional and (error := await _lookup_error(shell, topic)):
            if polls % POLLS_PER_WARNING == 0:
                logger.warning("consumer group %r waits for the topic %r: %s", options.member.group, topic, error)
            polls += 1
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), POLL_S)
            if stop.is_set():
                return False
    return True


async def _lookup_error(shell: Shell, topic: str) -> str:
    try:
        await route_of(shell, topic)
    except CorgiError as error:
        if error.code != "unknown-topic" and not error.retryable:
            raise
        return error.code
    return ""
