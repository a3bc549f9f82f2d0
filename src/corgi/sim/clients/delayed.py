"""Delayed messages of the queue topic, some of which are cancelled just when they are due.

Each must be delivered once and not early, or never if it was cancelled. They are checked together with all other sends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from random import Random

from corgi.base.errors import CorgiError
from corgi.client.publish.publishing import Publisher
from corgi.client.publish.timers import Timer, Timers
from corgi.history.model import FAILED, NEVER, OK, UNKNOWN, Send
from corgi.sim.checks.queues import stored_in
from corgi.sim.clients.machines import Machine
from corgi.sim.process import Process
from corgi.sim.world import WALL_AT_ZERO_MS, World

SHARE = 0.2  # of all messages
DELAY_S = 12.0  # the longest delay; above the tolerated clock skew, so that an immediate delivery is noticed
CANCELLED = 0.4  # of the delayed messages
BY_HEADER = 0.3  # of them are delayed by a header, as from Kafka clients, and are never cancelled individually
CLOSE_S = 0.05  # a cancellation is sent within this time of the due time
LATE_MS = 4_000  # at the end of a run, a timer that is due later than this waits for a slow clock
SKEW_MS = 1_000  # more than a node's clock is ahead, unless it jumps
FOR_EVER_MS = 1 << 60
SOON_MS = 60_000  # a leader whose clock is years late fires no timer within a run


class DelayedMessages:
    """The delayed messages by value.

    ``due`` has the true due time (ms) and the partition, and ``timers`` the timer id. Messages in ``cancelled`` are
    certainly cancelled, and those in ``doubtful`` have an unknown outcome.
    """

    def __init__(self, world: World, topic: str) -> None:
        self._world = world
        self._topic = topic
        self._chance: Random = world.stream("delayed messages")
        self.last_s = 0.0  # later due times would prolong the run if a clock is slow
        self.due: dict[bytes, tuple[int, int]] = {}
        self.timers: dict[bytes, bytes] = {}
        self.cancelled: set[bytes] = set()
        self.doubtful: set[bytes] = set()
        self.bursts: list[list[bytes]] = []  # confirmed messages with one key and due time, in publishing order
        self.header_bursts: list[list[bytes]] = []  # the same by header; a wrong clock publishes them at once
        self._sent_at: dict[bytes, float] = {}
        self._nameless_cancelled = False  # a timer set by a header was cancelled

    def wanted(self) -> bool:
        """Draw whether the next message is delayed."""
        return self._chance.random() < SHARE

    async def send(self, publisher: Publisher, key: str, partition: int, value: bytes) -> None:
        """Publish a delayed message and possibly cancel it. Raises CorgiError if the publish fails."""
        due_ms = self._draw_due_ms()
        timer = await self._schedule(publisher, key, partition, value, due_ms, by_header=self._by_header())
        if timer is None or self._chance.random() >= CANCELLED:
            return
        left_s = (due_ms - WALL_AT_ZERO_MS) / 1000 - self._world.now
        await asyncio.sleep(max(0.0, left_s + (self._chance.random() - 0.5) * 2 * CLOSE_S))
        try:
            await timer.cancel()
            self.cancelled.add(value)
        except CorgiError as error:
            if error.code != "timer-over":
                self.doubtful.add(value)

    async def send_burst(self, publisher: Publisher, key: str, partition: int, values: list[bytes]) -> None:
        """Publish messages with the same key and due time, each after the previous one was confirmed."""
        due_ms, by_header = self._draw_due_ms(), self._by_header()
        burst: list[bytes] = []
        (self.header_bursts if by_header else self.bursts).append(burst)
        for value in values:
            await self._schedule(publisher, key, partition, value, due_ms, by_header=by_header)
            if by_header and WALL_AT_ZERO_MS + self._world.now * 1000 > due_ms - SKEW_MS:
                return  # a header that is already due may be published at once, ahead of the timers
            burst.append(value)

    def _by_header(self) -> bool:
        return self._chance.random() < BY_HEADER

    def _draw_due_ms(self) -> int:
        delay_s = self._chance.random() ** 2 * min(DELAY_S, max(1.0, self.last_s - self._world.now))
        return WALL_AT_ZERO_MS + int((self._world.now + delay_s) * 1000)

    async def _schedule(
        self, publisher: Publisher, key: str, partition: int, value: bytes, due_ms: int, *, by_header: bool
    ) -> Timer | None:
        """Publish one delayed message, and return its timer unless a header delays it."""
        self.due[value] = due_ms, partition
        self._sent_at[value] = self._world.now
        try:
            if by_header:
                headers = {"corgi-deliver-at": b"%d" % due_ms}
                await publisher.publish(self._topic, value, key=key, timestamp=due_ms, headers=headers)
                return None
            timer = await publisher.publish(self._topic, value, key=key, timestamp=due_ms, deliver_at=due_ms)
        except CorgiError:
            self.doubtful.add(value)
            raise
        self.timers[value] = bytes.fromhex(timer.id.rpartition("/")[2])
        return timer

    def waiting(self, processes: list[Process], soon_ms: int = SOON_MS) -> set[bytes]:
        """Return the timers that are due within ``soon_ms`` by the clocks of their leaders."""
        return {
            id_
            for process in processes
            for group in process.node.groups
            if group.replica.leading
            for id_, timer in group.machine.timers.by_id.items()
            if timer.due_ms - process.node.wall_ms() < soon_ms
        }

    def late(self, processes: list[Process]) -> bool:
        """Return whether a slow clock delays the end of the run."""
        return bool(self.waiting(processes) - self.waiting(processes, LATE_MS))

    async def cancel_all(self, machine: Machine) -> None:
        """Cancel all pending timers."""
        values = {id_: value for value, id_ in self.timers.items()}
        with suppress(CorgiError):  # the caller retries
            for timer in (await Timers(machine.shell).list(self._topic, most=10_000)).next:
                value = values.get(bytes.fromhex(timer.id.rpartition("/")[2]), b"")
                self._nameless_cancelled |= not value
                try:
                    await timer.cancel()
                    self.cancelled.add(value)
                except CorgiError as error:
                    if error.code != "timer-over":
                        self.doubtful.add(value)

    def sends(self, processes: list[Process], *, clocks_right: bool) -> Iterator[Send]:
        """Yield the final outcome of each message. If a clock was wrong, early delivery is allowed."""
        waiting = self.waiting(processes, FOR_EVER_MS)
        for value, (due_ms, partition) in self.due.items():
            timer = self.timers.get(value)
            nameless = timer is None and (self._nameless_cancelled or bool(waiting))
            doubtful = value in self.doubtful or timer in waiting or nameless
            status = FAILED if value in self.cancelled else UNKNOWN if doubtful else OK
            due = (due_ms - WALL_AT_ZERO_MS) / 1000
            not_before = due if clocks_right else NEVER
            sent_at = self._sent_at[value]
            yield Send("delayed", stored_in(partition), 0, (value,), sent_at, False, due, status, not_before=not_before)
