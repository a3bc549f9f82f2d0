"""Storing a delayed task once, in an outage of any length (ADR 87).

The SDK repeats a plain message for as long as its timeout lasts. It gives up on a delayed one after about a minute,
because the cluster forgets a timer soon after it has fired. A task must wait longer, so this module takes over:

1. It searches the queue and its timers for the task, by a header that only this send has.
2. If the task is not there, it sends the same timer again. The cluster recognises an attempt that is newer than the
   search, so a new search precedes each further minute of attempts.

A sender that may not consume the queue searches only its messages. It repeats a pending timer, which has no effect.
"""

import asyncio
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from corgi import Corgi, CorgiError
from corgi._internal import milliseconds, same_timer, was_sent
from corgi.base.errors import write_error
from corgi.base.jobs.origin_headers import SEND_ID, SEND_ID_CHARACTERS
from corgi.base.limits import CLOCK_STEP_MS, REPEAT_S

SEARCHED_S_MAX = 365 * 86_400
PAUSE_S = 0.2  # between rounds


def is_delayed(options: Mapping[str, Any]) -> bool:
    """Return whether these options of `Corgi.publish` need `publish_delayed`. A deduplication ID lasts long enough."""
    has_time = options.get("delay") is not None or options.get("deliver_at") is not None
    return has_time and options.get("dedup_id") is None


async def publish_delayed(mq: Corgi, topic: str, body: bytes, *, timeout_s: float, **options: Any) -> None:
    """Publish a delayed task, and keep trying until the timeout.

    Args:
        mq: The client.
        topic: The queue.
        body: The task.
        timeout_s: The limit of the whole call.
        **options: Those of `Corgi.publish`.

    Raises:
        CorgiError: As `Corgi.publish` does.
    """
    send = _DelayedSend(mq, topic, body, options, timeout_s)
    with same_timer():
        try:
            await send.attempt(timeout_s)
        except CorgiError as error:
            if not error.in_doubt or error.code == "cluster-replaced":
                raise
            await send.resolve(error)


class _DelayedSend:
    """The attempts to store one delayed task."""

    def __init__(self, mq: Corgi, topic: str, body: bytes, options: dict[str, Any], timeout_s: float) -> None:
        self._mq = mq
        self._topic = topic
        self._body = body
        self._marker = SEND_ID, secrets.token_hex(SEND_ID_CHARACTERS // 2).encode()
        given = options.get("headers") or ()
        headers = given.items() if isinstance(given, Mapping) else given
        self._options: dict[str, Any] = options | {"headers": [*headers, self._marker]}
        self._now = asyncio.get_running_loop().time
        self._started_at = self._now()
        self._deadline = self._started_at + timeout_s

    async def attempt(self, timeout_s: float) -> None:
        await self._mq.publish(self._topic, self._body, timeout=timeout_s, **self._options)

    async def resolve(self, doubt: CorgiError) -> None:
        """Return once the task is stored. At the timeout, raise `doubt`, the error of the first attempt."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._deadline):
                while self._now() + PAUSE_S < self._deadline:
                    if await self._is_stored_in_next_round():
                        return
                    await asyncio.sleep(PAUSE_S)
        raise doubt

    async def _is_stored_in_next_round(self) -> bool:
        try:
            if not await self._is_found():
                await self.attempt(REPEAT_S)
        except CorgiError as error:
            if error.code == "cluster-replaced" or not (error.retryable or error.in_doubt):
                raise write_error(error, in_doubt=True) from error
            return False
        return True

    async def _is_found(self) -> bool:
        age_s = self._now() - self._started_at
        if (due := self._options.get("deliver_at")) is not None:  # it is the task's timestamp, and may be in the past
            age_s = max(age_s, time.time() - milliseconds(due) / 1000)
        since_s = min(age_s + CLOCK_STEP_MS / 1000, SEARCHED_S_MAX)
        try:
            return bool(await self._mq.trace(self._topic, header=self._marker, since=since_s, include_timers=True))
        except CorgiError as error:
            if error.code != "permission-denied":
                raise
        return await was_sent(self._mq.topics, self._topic, self._marker[1], since_s)
