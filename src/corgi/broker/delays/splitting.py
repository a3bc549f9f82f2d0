"""Splitting the timers of several messages that were stored before level 6 (``core/state/delays/timer_parts``).

The timer table does not know how many messages a timer has. So a leader reads `__delay` once, in the background, if a
topic with the ``delays`` setting has timers. It does so again when the level rises or a standby is promoted.
"""

from collections.abc import Iterator
from functools import partial
from typing import override

from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import DELAY, GroupId, Offset
from corgi.base.records import read_batch
from corgi.broker.service.delivering import DeliveryService
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.tasks import WAIT, Steps, Task, run_task
from corgi.broker.service.waits import failure_of, write
from corgi.core.state.commands import guard_timers_at
from corgi.core.state.delays.timers import encode_split, is_splittable, message_count

START_DELAY_S = 5.0  # for the batches that other nodes accepted before they learned of the level
RETRY_S = 30.0
SUBMIT_TIMEOUT_S = 5.0
BATCH_COST = 2_048  # of reading one batch, in bytes of the delivery schedule's budget

_Shared = tuple[bytes, Offset, int]  # a timer's id, its offset and the number of its messages


class Splitter(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, delivering: DeliveryService) -> None:
        self._due: dict[GroupId, float] = {}  # the time of each Paxos group's next pass
        self._host = host
        self._delivering = delivering
        self._running: set[GroupId] = set()

    def plan(self, group: PaxosGroup) -> None:
        """Schedule a pass, if the Paxos group may have timers to split."""
        if not group.is_gated and _has_delay_headers(group):
            self._due[group.id] = self._host.clock.now() + START_DELAY_S
            self.wake()

    @override
    def next_deadline(self) -> float | None:
        return min(self._due.values(), default=None)

    @override
    def advance(self, now: float) -> None:
        for number in [number for number, time in self._due.items() if time <= now]:
            if number in self._running:
                self._due[number] = now + START_DELAY_S
            else:
                del self._due[number]
                self._host.driver.spawn(self._run(self._host.groups[number]))

    async def _run(self, group: PaxosGroup) -> None:
        self._running.add(group.id)
        try:
            if _leads(group) and await failure_of(self._split_all(group)) is not None:
                self._due[group.id] = self._host.clock.now() + RETRY_S
                self.wake()
        finally:
            self._running.discard(group.id)

    async def _split_all(self, group: PaxosGroup) -> None:
        position = Offset(0)
        end = group.machine.partitions[DELAY, int(group.id)].end
        while position < end:
            search = partial(self._next_shared, group, position, end)
            timers, position = await run_task(search, self._delivering.schedule.wake)
            for timer in timers:
                await self._split(group, timer)

    async def _split(self, group: PaxosGroup, timer: _Shared) -> None:
        id_, offset, count = timer
        batch = encode_split([(id_, count)], self._host.wall_ms())
        body = encode_data([(DELAY, int(group.id), batch)], [guard_timers_at([(id_, offset)])])
        try:
            await write(
                self._host, group.id, CommandKind.DATA, body, timeout_s=SUBMIT_TIMEOUT_S, fence=Unfenced.GUARDED
            )
        except CorgiError as error:
            if error.code not in ("unsettled", "topic-frozen"):  # it has ended, or is split when its topic thaws
                raise

    def _next_shared(
        self, group: PaxosGroup, position: Offset, end: Offset, task: Task
    ) -> Steps[tuple[list[_Shared], Offset]]:
        """Return the timers of the next batch that has any to split, and the offset after that batch."""
        while position < end and _leads(group):
            log = group.machine.partitions[DELAY, int(group.id)]
            if (index := log.find(position)) >= log.count:
                break
            entry = log.entry(index)
            value = self._delivering.values.get(group.id, entry.slot, task, urgent=False, pinned=False)
            if value is None:
                yield WAIT
                continue
            position = entry.end_offset
            if not isinstance(value, CorgiError) and (timers := list(_shared_in(group, entry.data(value)))):
                return timers, position
            yield BATCH_COST + entry.length
        return [], end


def _leads(group: PaxosGroup) -> bool:
    return group.is_serving and group.replica.leading


def _has_delay_headers(group: PaxosGroup) -> bool:
    machine = group.machine
    topics = machine.timers.by_id.counts.keys() & machine.open_partitions.keys()
    return any(machine.partitions[topic, machine.open_partitions[topic][0]].settings.delays for topic in topics)


def _shared_in(group: PaxosGroup, batch: Buffer) -> Iterator[_Shared]:
    machine = group.machine
    for record in read_batch(batch, checked=True):
        id_ = record.key or b""
        if record.value is None or (count := message_count(record.value)) < 2 or not is_splittable(id_):
            continue
        timer = machine.timers.by_id.get(id_)
        if timer is not None and not machine.is_dormant(timer.topic):
            yield id_, timer.offset, count
