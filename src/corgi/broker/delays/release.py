"""Publishing what is due: whoever leads a Paxos group does it for the timers there, in the order of their times.

A timer's message and the end of the timer are one command. Leaders that change, and commands that are repeated, publish
nothing twice: the second one finds the timer over, and is refused whole. Then the timers go one by one, for one of them
may have been cancelled meanwhile.

Only what is due soon stands in line. Now and then all timers are looked through for what comes next, a little in each
turn of the loop.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush
from typing import NamedTuple

from corgi.base.command import Buffer, CommandKind, encode_data
from corgi.base.errors import BY_NUMBER, UNSETTLED, CorgiError
from corgi.base.ids import DELAY, GroupId
from corgi.base.limits import MIB
from corgi.base.records import read_batch
from corgi.broker.delays.batches import Batches
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.delivery.values import Values
from corgi.state.commands import guard_producer_at
from corgi.state.outcomes import Outcome
from corgi.state.timer_table import FILLED, Timer
from corgi.state.timers import encode_over, message_of

WHOLE = [guard_producer_at(0, 0)]  # all of a command or nothing
TOGETHER_MAX = 400  # timers in one command
BYTES_MAX = MIB // 2
READ_TOGETHER = 64
SOON_MS = 600_000  # what is due by then stands in line; when half of it has passed, the next is looked for
GATHERED = 5_000  # timers that are looked at in one step
SUBMIT_TIMEOUT_S = 5.0
RETRY_S = 0.25
SWEEP_DELAY_S = 0.05  # a new leader first serves the writes that waited for it


class _Due(NamedTuple):
    due_ms: int
    id: bytes


class _Group:
    """The timers of a Paxos group that this node leads. ``heap``: those that are due before ``until_ms``, which are all
    there unless it is ``gathering``."""

    __slots__ = ("busy", "flying", "gathering", "heap", "not_before", "reading", "refused", "single", "until_ms")

    def __init__(self, not_before: float) -> None:
        self.heap: list[_Due] = []
        self.until_ms = 0
        self.gathering = False
        self.flying: set[bytes] = set()
        self.busy = False  # one command at a time: meanwhile others become due, and go together
        self.not_before = not_before
        self.reading = False  # a value comes from the disk
        self.refused: set[bytes] = set()  # the topic does not take their messages
        self.single = False  # one at a time: together they were refused


class Release(Service):
    """Drives the timers of the groups that this node leads."""

    def __init__(self, host: ServiceHost, values: Values) -> None:
        self._host = host
        self._values = values
        self._groups: dict[GroupId, _Group] = {}
        self._released = self._late_ms = 0

    # -- facts --------------------------------------------------------------------------------------------------------

    def applied(self, group: PaxosGroup) -> None:
        timers = group.machine.timers
        if not timers.changed and not timers.renewed:
            return
        changed, timers.changed = timers.changed, {}
        renewed, timers.renewed = timers.renewed, False
        mine = self._groups.get(group.id)
        if renewed or (mine is None and group.replica.leading):
            self.leader_changed(group)
        elif mine is not None:
            for id_ in changed:
                timer = timers.by_id.get(id_)
                if timer is not None and timer.due_ms < mine.until_ms:
                    heappush(mine.heap, _Due(timer.due_ms, id_))

    def leader_changed(self, group: PaxosGroup) -> None:
        self._groups.pop(group.id, None)
        if group.replica.leading and group.machine.timers.by_id:
            mine = self._groups[group.id] = _Group(self._host.clock.now() + SWEEP_DELAY_S)
            self._gather(group, mine, self._host.wall_ms())

    def _gather(self, group: PaxosGroup, mine: _Group, now_ms: int) -> None:
        """Put in line what is due soon, and is not there yet."""
        since_ms, mine.until_ms, mine.gathering = mine.until_ms, now_ms + SOON_MS, True

        def look() -> Iterator[None]:
            looked_at = 0
            for found in group.machine.timers.by_id.freeze().due(since_ms, mine.until_ms):
                for due_ms, id_ in found:
                    heappush(mine.heap, _Due(due_ms, id_))
                looked_at += FILLED + 10 * len(found)
                if looked_at >= GATHERED:
                    looked_at = 0
                    yield
            mine.gathering = False

        self._host.steps.run(look())

    def value_ready(self) -> None:
        """A value has come from the disk."""
        for mine in self._groups.values():
            if mine.reading:
                mine.reading, mine.not_before = False, 0.0

    # -- time ---------------------------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        if not self._groups:
            return None
        now = self._host.clock.now()
        now_ms = self._host.wall_ms()
        times = [
            max(mine.not_before, now + max(mine.heap[0].due_ms - now_ms, 0) / 1000)
            for mine in self._groups.values()
            if mine.heap and not mine.busy
        ]
        times += [
            now + max(mine.until_ms - SOON_MS // 2 - now_ms, 0) / 1000
            for mine in self._groups.values()
            if not mine.gathering
        ]
        return min(times, default=None)

    def advance(self, now: float) -> None:
        """Publish what is due."""
        if not self._groups:
            return
        now_ms = self._host.wall_ms()
        for number, mine in list(self._groups.items()):
            group = self._host.groups[number]
            if not group.replica.leading:
                del self._groups[number]
                continue
            if not mine.gathering and now_ms >= mine.until_ms - SOON_MS // 2:
                self._gather(group, mine, now_ms)
            if now >= mine.not_before and not mine.busy:
                self._release(group, mine, now, now_ms)

    def _release(self, group: PaxosGroup, mine: _Group, now: float, now_ms: int) -> None:
        """One command of what is due."""
        timers = group.machine.timers.by_id
        batches = Batches(now_ms)
        ids: list[bytes] = []
        while mine.heap and mine.heap[0].due_ms <= now_ms and batches.size < BYTES_MAX:
            due = mine.heap[0]
            timer = timers.get(due.id)
            if timer is None or timer.due_ms != due.due_ms or due.id in mine.flying:
                heappop(mine.heap)
                continue
            batch = self._message(group, due.id, timer)
            if batch is None:
                mine.reading, mine.not_before = True, now + RETRY_S
                self._read_ahead(group, mine)
                break
            heappop(mine.heap)
            mine.flying.add(due.id)  # it may stand there twice
            ids.append(due.id)
            self._late_ms = max(self._late_ms, now_ms - due.due_ms)
            log = group.machine.partitions.get((timer.topic, timer.partition))
            if len(batch) and due.id not in mine.refused and log is not None and log.open:  # it goes with its topic
                batches.add(timer.topic, timer.partition, batch, log.batch_bytes_max)
            if len(ids) >= (1 if mine.single else TOGETHER_MAX):
                break
        if ids:
            self._submit(group, mine, ids, batches, now_ms)

    def _message(self, group: PaxosGroup, id_: bytes, timer: Timer) -> Buffer | None:
        """The batch to publish; nothing of one that is lost, None while it is read."""
        log = group.machine.partitions[DELAY, int(group.id)]
        entry = log.entry(log.find(timer.offset))
        value = self._values.get(group.id, entry.slot, self, urgent=False, held=False)
        if value is None:
            return None
        if isinstance(value, CorgiError):
            if value.code != "record-lost":
                return None
            self._lost(group, value.message)
            return b""
        for record in read_batch(memoryview(value)[entry.at : entry.at + entry.length], checked=True):
            if record.key == id_ and record.value is not None:
                return message_of(record.value)
        return b""

    def _read_ahead(self, group: PaxosGroup, mine: _Group) -> None:
        """Timers that come next lie anywhere: their values are read together."""
        log, timers = group.machine.partitions[DELAY, int(group.id)], group.machine.timers.by_id
        next_ = [timer.offset for due in mine.heap[1:READ_TOGETHER] if (timer := timers.get(due.id)) is not None]
        self._values.ahead(group.id, dict.fromkeys([log.entry(log.find(offset)).slot for offset in next_]))

    def _lost(self, group: PaxosGroup, why: str) -> None:
        self._host.note("timer-lost", group.id, why)
        self._host.count("timers_lost")

    def _submit(self, group: PaxosGroup, mine: _Group, ids: list[bytes], batches: Batches, now_ms: int) -> None:
        def decided(outcome: Outcome) -> None:
            mine.busy = False
            mine.flying.difference_update(ids)
            mine.single = bool(outcome.error) and (outcome.error == UNSETTLED or not BY_NUMBER[outcome.error].retryable)
            if not outcome.error:
                self._released += batches.count
                mine.refused.difference_update(ids)
                return
            if not mine.single:
                mine.not_before = self._host.clock.now() + RETRY_S
            elif len(ids) == 1 and outcome.error != UNSETTLED:  # the topic has other settings by now
                mine.refused.update(ids)
                self._lost(group, BY_NUMBER[outcome.error].meaning)
            self._again(group, mine, ids)

        mine.busy = True
        body = encode_data([*batches.take(), (DELAY, int(group.id), encode_over(ids, now_ms, cancelled=False))], WHOLE)
        self._host.submit(group.id, CommandKind.DATA, body, decided, timeout_s=SUBMIT_TIMEOUT_S)

    def _again(self, group: PaxosGroup, mine: _Group, ids: Iterable[bytes]) -> None:
        for id_ in ids:
            timer = group.machine.timers.by_id.get(id_)
            if timer is not None:
                heappush(mine.heap, _Due(timer.due_ms, id_))

    def sums(self) -> dict[str, float]:
        return {"timers_released": float(self._released)}

    def gauges(self) -> dict[str, float]:
        pending = sum(len(group.machine.timers.by_id) for group in self._host.groups if group.held)
        return {"timers": float(pending), "timers_late_max_ms": float(self._late_ms)}
