"""The order of one client's concurrent writes with the same key.

The producer keeps plain publishes in order. Every other write is a request of its own, which retries and failovers can
reorder. So the unfinished calls of a key form a lane, and only its first call may send. That call also waits for the
producer's earlier batches. A plain publish enters a lane only if it has to wait, and leaves it once it is in a batch.

Delayed messages have their own lanes, because they have no order relative to the others.

Invariant: a call enters its lane before it first waits, so a lane has the order of the calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.limits import PARTITIONS_MAX
from corgi.client.arguments import as_bytes, between, topic_name
from corgi.client.transport.requests import time_left
from corgi.client.transport.shell import Shell


class Lane(NamedTuple):
    """What the calls of a lane have in common. ``partition`` is set only without a key."""

    topic: str
    key: bytes | None
    partition: int | None
    is_delayed: bool


def lane_of(topic: str, key: bytes | str | None, partition: int | None, is_delayed: bool) -> Lane | None:
    """Return the lane of a message, or None if it has no order. Raises "invalid-argument"."""
    if key is not None:
        return Lane(topic_name(topic), bytes(as_bytes(key, "key") or b""), None, is_delayed)
    if partition is not None:
        return Lane(topic_name(topic), None, between(partition, "partition", 0, PARTITIONS_MAX), is_delayed)
    return None


class Turn:
    """A call in a lane.

    Attributes:
        holders: The call itself, and a shared request that carries its message. The last one removes it from the lane.
        waiter: Set while the call waits to become the first.
        offer: Set with ``waiter`` if the first call may take the message along, and answer the waiter later.
    """

    __slots__ = ("following", "holders", "lane", "offer", "previous", "waiter")

    def __init__(self, lane: Lane, previous: Turn | None) -> None:
        self.lane = lane
        self.previous = previous
        self.following: Turn | None = None
        self.holders = 1
        self.waiter: asyncio.Future[Any] | None = None
        self.offer: Any = None


class CallOrder:
    """The lanes of a client. ``last`` has the newest turn of each."""

    def __init__(self, shell: Shell) -> None:
        self.last: dict[Lane, Turn] = {}
        self._shell = shell
        self._by_task: dict[asyncio.Task[Any] | None, Turn] = {}

    def current(self) -> Turn | None:
        """Return the turn of the running task."""
        return self._by_task.get(asyncio.current_task()) if self._by_task else None

    @contextmanager
    def enter(self, lane: Lane | None) -> Iterator[None]:
        """Give the running task a turn at the end of a lane, unless its caller has done so."""
        if lane is None or self.current() is not None:
            yield
            return
        self._shell.check_loop()
        task, turn = asyncio.current_task(), Turn(lane, self.last.get(lane))
        if turn.previous is not None:
            turn.previous.following = turn
        self.last[lane] = self._by_task[task] = turn
        try:
            yield
        finally:
            if self._by_task.pop(task, None) is not None:
                self.release(turn)

    def leave(self) -> None:
        """End the running task's turn before its block ends."""
        if (turn := self._by_task.pop(asyncio.current_task(), None)) is not None:
            self.release(turn)

    def release(self, turn: Turn) -> None:
        """Remove one of a turn's holders."""
        turn.holders -= 1
        if turn.holders:
            return
        previous, following = turn.previous, turn.following
        if previous is not None:
            previous.following = following
        if following is not None:
            following.previous = previous
            if previous is None and following.waiter is not None and not following.waiter.done():
                following.waiter.set_result(None)
        elif previous is not None:
            self.last[turn.lane] = previous
        else:
            del self.last[turn.lane]

    async def wait(self, timeout_s: float) -> float:
        """Wait until the running task may send a request. Return the remaining timeout, of which 0 is the default."""
        began = self._shell.loop.time()
        if (turn := self.current()) is not None:
            await self.until_first(turn, timeout_s)
            await self.until_stored(turn, time_left(self._shell, timeout_s, began))
        return time_left(self._shell, timeout_s, began)

    async def until_first(self, turn: Turn, timeout_s: float, offer: object = None) -> Any:
        """Wait for the earlier calls of a lane, and return None, or the answer to the ``offer``. Raises "timeout"."""
        if turn.previous is None:
            return None
        timeout_s = timeout_s or self._shell.options.publish_timeout_s
        waiter = turn.waiter = self._shell.loop.create_future()
        turn.offer = offer

        def expire() -> None:
            if turn.waiter is waiter and not waiter.done():
                waiter.set_exception(_timeout(timeout_s))

        timer = self._shell.loop.call_later(timeout_s, expire)
        try:
            return await waiter
        finally:
            timer.cancel()
            turn.waiter = turn.offer = None

    async def until_stored(self, turn: Turn, timeout_s: float) -> None:
        """Wait for the outcomes of the plain publishes that may have a turn's key. Raises "timeout"."""
        topic, key, partition, is_delayed = turn.lane
        if is_delayed or not (batches := self._shell.core.producer.unfinished_with(topic, key, partition)):
            return
        timeout_s = timeout_s or self._shell.options.publish_timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                for batch in batches:
                    await self._shell.until(batch.when_done)
        except TimeoutError:
            raise _timeout(timeout_s) from None


def _timeout(timeout_s: float) -> CorgiError:
    text = f"an earlier message with this key had no outcome within {timeout_s:g} s; this one was not sent"
    return CorgiError("timeout", text, in_doubt=False)
