"""Delayed messages of the queue topic, some of which are cancelled just when they are due.

Each must be stored once, neither early nor late by true time, or never if it was cancelled.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.client.publish.publishing import Publisher
from corgi.client.publish.timers import Timer, Timers
from corgi.lab.history.model import FAILED, OK, UNKNOWN, Send, Violation
from corgi.lab.sim.checks.queues import stored_in
from corgi.lab.sim.checks.true_time import AGREE_S, Deadline, Kind
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.process import Process
from corgi.lab.sim.world import WALL_AT_ZERO_MS, true_s

SHARE = 0.2  # of all messages
DELAY_S = 12.0  # the longest delay; above the tolerated clock skew, so that an immediate delivery is noticed
CANCELLED = 0.4  # of the delayed messages
BY_HEADER = 0.3  # of them are delayed by a header, as from Kafka clients, and are never cancelled individually
CLOSE_S = 0.05  # a cancellation is sent within this time of the due time
RELATIVE = 0.5  # of the others name a duration instead of a time


class DelayedMessages:
    """The delayed messages by value.

    ``due`` has the deadline and the partition, and ``timers`` the timer id. Messages in ``cancelled`` are
    certainly cancelled, and those in ``doubtful`` have an unknown outcome.
    """

    def __init__(self, context: RunContext, topic: str) -> None:
        self._world = world = context.world
        self._time = context.time
        self._topic = topic
        self.id = TopicId(0)  # of the topic
        self._chance: Random = world.stream("delayed messages")
        self._relative = world.stream("relative delays")
        self.last_s = 0.0  # later due times would prolong the run
        self.due: dict[bytes, tuple[Deadline, int]] = {}
        self.timers: dict[bytes, bytes] = {}
        self.cancelled: set[bytes] = set()
        self.doubtful: set[bytes] = set()
        self.bursts: list[list[bytes]] = []  # confirmed messages with one key and due time, in publishing order
        self.header_bursts: list[list[bytes]] = []  # the same by header
        self._confirmed_at: dict[bytes, float] = {}
        self._nameless_cancelled = False  # a timer set by a header was cancelled

    def wanted(self) -> bool:
        """Draw whether the next message is delayed."""
        return self._chance.random() < SHARE

    async def send(self, publisher: Publisher, key: str, partition: int, value: bytes) -> None:
        """Publish a delayed message and possibly cancel it. Raises CorgiError if the publish fails."""
        due_ms = self._draw_due_ms()
        how = "header" if self._by_header() else "duration" if self._relative.random() < RELATIVE else "time"
        timer = await self._schedule(publisher, key, partition, value, due_ms, how)
        if timer is None or self._chance.random() >= CANCELLED:
            return
        left_s = (due_ms - WALL_AT_ZERO_MS) / 1000 - self._world.now
        await asyncio.sleep(max(0.0, left_s + (self._chance.random() - 0.5) * 2 * CLOSE_S))
        await self._cancel(timer, value)

    async def send_burst(self, publisher: Publisher, key: str, partition: int, values: list[bytes]) -> None:
        """Publish messages with the same key and due time, each after the previous one was confirmed."""
        due_ms, by_header = self._draw_due_ms(), self._by_header()
        burst: list[bytes] = []
        (self.header_bursts if by_header else self.bursts).append(burst)
        for value in values:
            await self._schedule(publisher, key, partition, value, due_ms, "header" if by_header else "time")
            burst.append(value)

    def _by_header(self) -> bool:
        return self._chance.random() < BY_HEADER

    def _draw_due_ms(self) -> int:
        delay_s = self._chance.random() ** 2 * min(DELAY_S, max(1.0, self.last_s - self._world.now))
        return WALL_AT_ZERO_MS + int((self._world.now + delay_s) * 1000)

    async def _schedule(
        self, publisher: Publisher, key: str, partition: int, value: bytes, due_ms: int, how: str
    ) -> Timer | None:
        """Publish one delayed message, and return its timer unless a header delays it."""
        deadline = Deadline(Kind.DELAY if how == "duration" else Kind.DATE, self._world.now, true_s(due_ms))
        self.due[value] = deadline, partition
        publish: Callable[..., Awaitable[Any]] = partial(
            publisher.publish, self._topic, value, key=key, timestamp=due_ms
        )
        timer: Timer | None = None
        try:
            if how == "header":
                await publish(headers={"corgi-deliver-at": b"%d" % due_ms})
            elif how == "duration":
                timer = await publish(delay=max(0.001, deadline.due - deadline.set_at))
            else:
                timer = await publish(deliver_at=due_ms)
        except CorgiError:
            self.doubtful.add(value)
            raise
        self._confirmed_at[value] = self._world.now
        if timer is not None:
            self.timers[value] = bytes.fromhex(timer.id.rpartition("/")[2])
        return timer

    def waiting(self, processes: list[Process]) -> set[bytes]:
        """Return the pending timers."""
        groups = [group for process in processes for group in process.node.groups if group.replica.leading]
        return {id_ for group in groups for id_, timer in group.machine.timers.by_id.items() if timer.topic == self.id}

    def has_timers(self, processes: list[Process]) -> bool:
        """Return whether timers remain after the last was due, and a majority of wrong clocks may be the reason."""
        now, last = self._world.now, max((deadline.due for deadline, _ in self.due.values()), default=0.0)
        return now > last + 1.0 and max(self._time.error(0.0, now)) > AGREE_S and bool(self.waiting(processes))

    async def cancel_all(self, machine: Machine) -> None:
        """Cancel all pending timers."""
        values = {id_: value for value, id_ in self.timers.items()}
        with suppress(CorgiError):  # the caller retries
            for timer in (await Timers(machine.shell).list(self._topic, limit=10_000)).next:
                value = values.get(bytes.fromhex(timer.id.rpartition("/")[2]), b"")
                self._nameless_cancelled |= not value
                await self._cancel(timer, value)

    async def _cancel(self, timer: Timer, value: bytes) -> None:
        try:
            await timer.cancel()
            self.cancelled.add(value)
        except CorgiError as error:
            if error.code != "timer-over":
                self.doubtful.add(value)

    def sends(self, processes: list[Process]) -> Iterator[Send]:
        """Yield the final outcome of each message."""
        waiting = self.waiting(processes)
        for value, (deadline, partition) in self.due.items():
            timer = self.timers.get(value)
            nameless = timer is None and (self._nameless_cancelled or bool(waiting))
            doubtful = value in self.doubtful or timer in waiting or nameless
            status = FAILED if value in self.cancelled else UNKNOWN if doubtful else OK
            yield Send("delayed", stored_in(partition), 0, (value,), deadline.set_at, False, deadline.due, status)

    def ordered_bursts(self) -> list[list[bytes]]:
        """Return the bursts, without headers that may have been due on arrival and so have overtaken the timers."""
        return [*self.bursts, *[list(filter(self._was_delayed, burst)) for burst in self.header_bursts]]

    def _was_delayed(self, value: bytes) -> bool:
        deadline, at = self.due[value][0], self._confirmed_at[value]
        return at + self._time.early_by(deadline, at)[0] < deadline.due

    def check_times(self, stored_at: Mapping[bytes, float]) -> Iterator[Violation]:
        """Check when each message was stored in its topic."""
        for value, (deadline, _) in self.due.items():
            if (at := stored_at.get(value)) is None:
                continue
            text = f"{value!r} with {deadline} was stored at {at:.3f}"
            if self._time.too_early("early", deadline, at):
                yield Violation("early", text, at)
            if value in self._confirmed_at and self._time.too_late("late", deadline.by(self._confirmed_at[value]), at):
                yield Violation("late", text, at)
