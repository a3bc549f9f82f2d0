"""The order of one client's concurrent writes with the same key.

The producer keeps plain publishes in order. Every other write is a request of its own, which retries and failovers can
reorder. So the unfinished calls of a key form a lane, and only its first call may send. That call also waits for the
producer's earlier batches. A plain message enters a lane only if that exists, and the producer holds it back meanwhile.

Delayed messages have their own lanes, because they have no order relative to the others. A transaction can have many
keys, so it enters no lane, and only waits for the plain messages of its partitions.

Invariant: a call enters its lane before it first waits, so a lane has the order of the calls.
"""

import asyncio
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.limits import PARTITIONS_MAX
from corgi.client.arguments import as_bytes, between, topic_name
from corgi.client.core.batch import Outcome
from corgi.client.core.deferred import Deferred
from corgi.client.core.options import QUORUM
from corgi.client.transport.requests import time_left
from corgi.client.transport.shell import Shell

EARLIER_HAS_NO_OUTCOME = "an earlier message with this key has no outcome"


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
        offer: Set if the first call may take the message along, and then answer the waiter.
        record: The plain message that has this turn, in place of a call.
    """

    __slots__ = ("following", "holders", "lane", "offer", "previous", "record", "waiter")

    def __init__(self, lane: Lane, previous: Turn | None) -> None:
        self.lane = lane
        self.previous = previous
        self.following: Turn | None = None
        self.holders = 1
        self.waiter: asyncio.Future[Any] | None = None
        self.offer: Any = None
        self.record: Deferred | None = None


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
        task = asyncio.current_task()
        turn = self._by_task[task] = self._append(lane)
        try:
            yield
        finally:
            if self._by_task.pop(task, None) is not None:
                self.release(turn)

    def _append(self, lane: Lane) -> Turn:
        turn = self.last[lane] = Turn(lane, self.last.get(lane))
        if turn.previous is not None:
            turn.previous.following = turn
        self._shell.core.producer.hold = self._hold
        return turn

    def _hold(self, record: Deferred) -> bool:
        """Take a plain message if its lane exists. Those that must not depend on a majority are never held."""
        lane = lane_of(record.topic, record.key, record.wanted, False)
        route = self._shell.core.routing.topics.get(record.topic)
        if lane is None or lane not in self.last or record.acks != QUORUM or (route is not None and route.available):
            return False
        self._shell.core.producer.keep_held(record, CorgiError("timeout", EARLIER_HAS_NO_OUTCOME))
        own = self.current()  # a submit may have had to wait for the topic
        turn = self._by_task.pop(asyncio.current_task()) if own and own.lane == lane else self._append(lane)
        turn.record = record
        if turn.previous is None:
            self._advance(turn)
        return True

    def leave(self) -> None:
        """End the running task's turn before its block ends."""
        if (turn := self._by_task.pop(asyncio.current_task(), None)) is not None:
            self.release(turn)

    def release(self, turn: Turn) -> None:
        """Remove one of a turn's holders."""
        turn.holders -= 1
        if not turn.holders:
            self._remove(turn)
            if turn.previous is None:
                self._advance(turn.following)

    def _advance(self, first: Turn | None) -> None:
        """Release the plain messages at the front of a lane, and wake the call behind them."""
        while first is not None and first.record is not None:
            self._shell.core.producer.release_held(first.record)
            self._remove(first)
            first = first.following
        if first is not None and first.waiter is not None and not first.waiter.done():
            first.waiter.set_result(None)

    def _remove(self, turn: Turn) -> None:
        previous, following = turn.previous, turn.following
        if previous is not None:
            previous.following = following
        if following is not None:
            following.previous = previous
        elif previous is not None:
            self.last[turn.lane] = previous
        else:
            del self.last[turn.lane]
            if not self.last:
                self._shell.core.producer.hold = None

    async def wait(self, timeout_s: float) -> float:
        """Wait until the running task may send a request. Return the remaining timeout, of which 0 is the default."""
        began = self._shell.loop.time()
        if (turn := self.current()) is not None:
            await self.until_first(turn, timeout_s)
            await self.until_stored(turn, time_left(self._shell, timeout_s, began))
        return time_left(self._shell, timeout_s, began)

    async def until_first(self, turn: Turn, timeout_s: float) -> Any:
        """Wait for the earlier calls of a lane, and return None, or the answer to its ``offer``. Raises "timeout"."""
        if turn.previous is None:
            return None
        timeout_s = timeout_s or self._shell.options.publish_timeout_s
        waiter = turn.waiter = self._shell.loop.create_future()

        def expire() -> None:
            if turn.waiter is waiter and not waiter.done():
                waiter.set_exception(_timeout(timeout_s))

        timer = self._shell.loop.call_later(timeout_s, expire)
        try:
            return await waiter
        finally:
            timer.cancel()
            turn.waiter = None

    async def until_stored(self, turn: Turn, timeout_s: float) -> None:
        """Wait for the outcomes of the plain publishes that may have a turn's key. Raises "timeout"."""
        topic, key, partition, is_delayed = turn.lane
        if is_delayed or not (batches := self._shell.core.producer.unfinished_with(topic, key, partition)):
            return
        await _until_done(self._shell, batches, timeout_s, EARLIER_HAS_NO_OUTCOME)


async def after_earlier_messages(shell: Shell, partitions: Collection[tuple[str, int]], timeout_s: float) -> float:
    """Wait for the outcomes of the plain publishes in these partitions, and return the remaining timeout.

    Raises CorgiError "timeout".
    """
    if not shell.core.producer.buffered:
        return timeout_s
    began, routes = shell.loop.time(), shell.core.routing.topics

    def partition_of(outcome: Outcome) -> int:
        if isinstance(outcome, Deferred) and outcome.wanted is None and outcome.topic in routes:
            return routes[outcome.topic].keyed[outcome.key or b""]
        return outcome.partition

    earlier = [one for one in shell.core.producer.unfinished() if (one.topic, partition_of(one)) in partitions]
    await _until_done(shell, earlier, timeout_s, "an earlier message in a partition of this transaction has no outcome")
    return time_left(shell, timeout_s, began)


async def _until_done(shell: Shell, outcomes: list[Outcome], timeout_s: float, cause: str) -> None:
    timeout_s = timeout_s or shell.options.publish_timeout_s
    try:
        async with asyncio.timeout(timeout_s):
            for outcome in outcomes:
                await shell.until(outcome.when_done)
    except TimeoutError:
        raise _timeout(timeout_s, cause) from None


def _timeout(timeout_s: float, cause: str = EARLIER_HAS_NO_OUTCOME) -> CorgiError:
    text = f"{cause} after {timeout_s:g} s; this one was not sent"
    return CorgiError("timeout", text, in_doubt=False)
