"""Waking the batches whose jobs have ended, on the leaders of ``TOPIC.batches``, with or without workers (ADR 66).

A worker records which jobs a batch waits for (``base/jobs/awaited_jobs``), and postpones the batch. The leader compares
that record with the settled sets of the jobs' partitions, and ends the postponement. It also does so once the record
has lasted for half of the results' retention, which may have been shortened since the worker chose the postponement.

Invariant: everything here is derived from the retry table, those records and the settled sets. So no order of events
loses a wake-up, and a new leader continues without the workers. A wake-up decides nothing: the worker checks the jobs.
"""

from collections.abc import Collection, Iterator
from itertools import chain
from math import inf
from typing import override

import msgspec

from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.jobs.awaited_jobs import BLOCK, awaited_key, decode_awaited, decode_bits, encode_bits
from corgi.base.jobs.settlements import Cause
from corgi.base.topics.part_names import batches_name, is_batches_name, results_name, source_of_batches
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.key_index.newest import NewestMessages
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.outcomes.sleepers import Sleeper, Sleepers
from corgi.broker.queues.outcomes.sources import REPLY_BYTES_MAX
from corgi.broker.queues.steering.backoffs import EXPEDITED_MAX, end_backoffs, is_in_flight
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.end_notices import results_beside
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost, log_in
from corgi.broker.service.queries import Queries
from corgi.broker.service.service import Service
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.standby import is_primary_group_in
from corgi.broker.service.steps import STEP
from corgi.broker.service.waits import end_of_iteration, failure_of
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.retry_table import NO_RETRIES, RetryTable
from corgi.core.state.queues.settlement_records import SettledKey

ROUND_S = 0.05  # the shortest pause between two rounds
ITEM_PAUSE_S = 0.000_02  # added for each item that a round has compared, which bounds its share of a core
QUIET_S = 0.5  # the longest pause; no event reports the changes in Paxos groups that are hosted elsewhere
QUERY_S = 0.5
PROGRESS_PER_S = 50  # wake-ups of one topic's batches that only report progress
REPEAT_MAX_S = 1.0  # before a batch is woken again that has learned nothing, as when a job's ending is not final yet
READS_MAX = 500  # of records at a time
ALL_ENDED = (1 << BLOCK) - 1


class BlocksQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Query for the jobs that have ended in some blocks of a partition."""

    topic: TopicId
    partition: int
    numbers: tuple[int, ...]


def _ended_blocks(group: PaxosGroup, asked: BlocksQuery) -> Iterator[tuple[int, bytes]]:
    log = group.machine.partitions.get((asked.topic, asked.partition))
    if log is None:
        return
    settled = group.machine.settled_set(log.settings.results_group, log)
    for number in asked.numbers:
        deleted = min(max(log.start - number * BLOCK, 0), BLOCK)
        yield number, encode_bits(settled.bits(number * BLOCK, BLOCK) | (1 << deleted) - 1)


ENDED_BLOCKS = QueryKind(26, BlocksQuery, tuple[int, bytes], _ended_blocks)


class BatchWakeUps(Service):
    """Runs a ``_Waker`` for each topic that has postponed batches in the partitions that this node leads."""

    def __init__(
        self, host: ServiceHost, led: LedPartitions, sleeps: Sleeps, queries: Queries, records: NewestMessages
    ) -> None:
        self.host = host
        self.led = led
        self.sleeps = sleeps
        self.queries = queries
        self.records = records
        self._wakers: dict[str, _Waker] = {}  # by the name of the topic with the jobs
        self._starting: dict[str, None] = {}
        led.when_settled.append(self._settled)

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        if group.replica.leading:
            self._settled(group, [key for key, settled in group.machine.settled.items() if settled.tries.postponed])
            self._start_wakers()

    @override
    def applied(self, group: PaxosGroup) -> None:
        """Start the wakers that ``_settled`` has asked for, which runs in another service's scope."""
        if self._starting:
            self._start_wakers()

    def _settled(self, group: PaxosGroup, keys: Collection[SettledKey]) -> None:
        for key in keys:
            topic = self.host.meta.topics.by_id.get(key.topic)
            if topic is None or key.group != topic.settings.results_group:
                continue
            name = source_of_batches(topic.name)
            if name in self._wakers:
                self._wakers[name].notify()
            elif name != topic.name and group.replica.leading:
                self._starting[name] = None

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        """A node may apply a partition's postponements before it knows the topic."""
        for name in names:
            if is_batches_name(name):
                self._starting[source_of_batches(name)] = None
        self._start_wakers()

    def _start_wakers(self) -> None:
        starting, self._starting = self._starting, {}
        for name in starting:
            if name not in self._wakers:
                self.host.driver.spawn(self._run(name))

    @override
    def restart(self) -> None:
        self.topics_changed(self.host.meta.topics.by_name)

    async def _run(self, name: str) -> None:
        waker = self._wakers[name] = _Waker(self, name)
        try:
            await end_of_iteration(self.host)  # the other services first learn of the change
            await waker.run()
        finally:
            del self._wakers[name]


class _Waker:
    """The rounds of one topic. Each finds new sleepers, reads their records, compares their jobs, and wakes some."""

    def __init__(self, service: BatchWakeUps, name: str) -> None:
        self._service = service
        self._host = service.host
        self._name = name
        self._sleepers = Sleepers()
        self._tables: dict[int, RetryTable] = {}  # by partition, as the last round saw them
        self._unread: dict[int, dict[int, None]] = {}  # by partition, the offsets of new sleepers
        self._compared: dict[int, object] = {}  # by partition of the jobs, the state that the last round saw
        self._changed: Future[None] = Future()
        self._items = 0  # compared in this round
        self._woken = 0
        self._progress_at = 0.0

    def notify(self) -> None:
        self._changed.finish()

    async def run(self) -> None:
        """Return once this node leads no partition with postponed batches."""
        sleeps = self._service.sleeps
        while logs := self._led_logs():
            self._changed = Future()
            self._items = 0
            own = {log.partition: (group, log) for group, log in logs if not _is_copy(group, log)}
            for partition in sorted(self._tables.keys() - own.keys()):
                await self._follow_table(partition, NO_RETRIES)
            for group, log in own.values():
                await self._follow_table(log.partition, _table_of(group, log))
                await failure_of(self._read_records(group, log))
            await self._compare_jobs()
            for _ in chain(self._sleepers.classify(), self._sleepers.note_outdated(self._outdated_before_ms())):
                await self._count_item()
            await self._wake_batches(own)
            await sleeps.sleep(ROUND_S + self._items * ITEM_PAUSE_S)
            if not self._sleepers.due:
                await sleeps.at_most(self._changed, QUIET_S)
                await self._host.steps.next_step()  # the other services first learn of the change

    def _led_logs(self) -> list[tuple[PaxosGroup, PartitionLog]]:
        topic = self._host.meta.topics.get(batches_name(self._name))
        if topic is None or not topic.settings.results_group or self._host.stopping:
            return []
        logs = []
        for partition in range(topic.partitions):
            group = self._host.groups[topic.group_of(partition)]
            log = log_in(group, topic.topic, partition) if group.replica.leading else None
            if log is not None and _table_of(group, log).postponed:
                logs.append((group, log))
        return logs

    def _outdated_before_ms(self) -> float:
        results = self._host.meta.topics.get(results_name(self._name))
        if results is None or results.settings.retention_ms == UNLIMITED:
            return -inf
        return self._host.wall_ms() - results.settings.retention_ms / 2

    async def _count_item(self) -> None:
        self._items += 1
        if not self._items % STEP:
            await self._host.steps.next_step()

    async def _follow_table(self, partition: int, table: RetryTable) -> None:
        """Forget the batches whose entries have changed, and note those that are postponed now."""
        before = self._tables.pop(partition, NO_RETRIES)
        if table:
            self._tables[partition] = table
        if table is before:
            return
        unread = self._unread.setdefault(partition, {})
        for offset, tried in before.entries(shared_with=table):
            if table.get(offset) != tried:
                self._sleepers.remove((partition, offset))
                unread.pop(offset, None)
            await self._count_item()
        for offset, tried in table.entries(shared_with=before):
            if tried.postponed and before.get(offset) != tried:
                unread[offset] = None
            await self._count_item()

    async def _read_records(self, group: PaxosGroup, log: PartitionLog) -> None:
        unread = self._unread.get(log.partition, {})
        results = results_beside(self._host, group.id, log)
        offsets = list(unread)
        while offsets and results is not None:
            keys = list(map(awaited_key, offsets[:READS_MAX]))
            records = await self._service.records.read(group.id, results, keys, REPLY_BYTES_MAX)
            now = self._host.clock.now()
            for offset, record in zip(offsets, records, strict=False):
                saved_ms = self._host.wall_ms() if record is None else record.timestamp
                age_s = (self._host.wall_ms() - saved_ms) / 1000
                due_at = now + min(age_s / 2, REPEAT_MAX_S)
                awaited = decode_awaited(None if record is None else record.value)
                self._sleepers.add((log.partition, offset), Sleeper(awaited, now, due_at, saved_ms))
                del unread[offset]
                for partition, _ in awaited:
                    self._compared.pop(partition, None)
            del offsets[: len(records)]

    async def _compare_jobs(self) -> None:
        jobs = self._host.meta.topics.get(self._name)
        remote: dict[int, Future[None]] = {}
        for partition, blocks in self._sleepers.blocks.items():
            if jobs is None or partition >= jobs.partitions:
                for number in blocks:
                    self._sleepers.note_ended(partition, number, ALL_ENDED)
                continue
            group = self._host.groups[jobs.group_of(partition)]
            asked = BlocksQuery(jobs.topic, partition, tuple(blocks))
            if not group.is_serving:
                remote[partition] = self._host.driver.start(self._ask(group.id, asked))
            elif self._has_changed(group, jobs, partition):
                for number, bits in _ended_blocks(group, asked):
                    self._sleepers.note_ended(partition, number, decode_bits(bits))
                    await self._count_item()
        for answer in remote.values():
            await failure_of(answer)

    def _has_changed(self, group: PaxosGroup, jobs: Topic, partition: int) -> bool:
        log = log_in(group, jobs.topic, partition)
        if log is None:
            return False
        settled = group.machine.settled_set(jobs.settings.results_group, log)
        state = jobs.topic, log.start, settled.floor, settled.pieces
        has_changed = state != self._compared.get(partition)
        self._compared[partition] = state
        return has_changed

    async def _ask(self, group: GroupId, asked: BlocksQuery) -> None:
        answers = await self._service.queries.query(None, ENDED_BLOCKS, {group: asked}, QUERY_S, current=False)
        for number, bits in answers.all():
            self._sleepers.note_ended(asked.partition, number, decode_bits(bits))
        self._items += len(asked.numbers)

    async def _wake_batches(self, own: dict[int, tuple[PaxosGroup, PartitionLog]]) -> None:
        now = self._host.clock.now()
        advanced_max = int(min(now - self._progress_at, 1) * PROGRESS_PER_S)
        self._progress_at = now
        offsets: dict[int, list[Offset]] = {}
        for partition, offset in self._sleepers.to_wake(now, advanced_max):
            offsets.setdefault(partition, []).append(Offset(offset))
        for partition, (_, log) in own.items():
            if partition in offsets:
                await failure_of(self._end_postponements(log, offsets[partition][:EXPEDITED_MAX]))

    async def _end_postponements(self, log: PartitionLog, offsets: list[Offset]) -> None:
        led = self._service.led
        async with led.leading(log.topic, log.partition) as part:
            consumers = led.view_of(part, log.settings.results_group, requested=False)
            consumers.require_holders()
            entries = consumers.dispatch.settled.tries.among(sorted(offsets))
            attempts = {
                Offset(offset): tried.attempts
                for offset, tried in entries.items()
                if tried.postponed and not is_in_flight(consumers, Offset(offset), tried)
            }
            if attempts:
                await end_backoffs(led, consumers, attempts, Cause.WAKE_UP)
            self._woken += len(attempts)
            if self._woken >= EXPEDITED_MAX or not consumers.dispatch.settled.tries.postponed:
                self._woken = 0
                consumers.dispatch.rechecks.resume_waiting()  # it drops the timers of the ended postponements


def _table_of(group: PaxosGroup, log: PartitionLog) -> RetryTable:
    return group.machine.settled_set(log.settings.results_group, log).tries


def _is_copy(group: PaxosGroup, log: PartitionLog) -> bool:
    """Return whether the batches belong to another cluster, as in a standby or a frozen topic."""
    return log.frozen or is_primary_group_in(group, log, log.settings.results_group)
