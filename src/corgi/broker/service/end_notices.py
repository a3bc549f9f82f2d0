"""Writing end notices (``base/end_notices``), from which task frameworks learn that a job will not run.

The caller awaits the notices, and then ends the jobs. After a failure in between, a job has a notice although it has
not ended, and a second one once the request is repeated. Readers allow for both. A submitted job also gets a record in
its results topic (``job_results.ending_key``), by the same rules.

Invariant: a job ends without a notice only if the topic for it is missing or refuses it, or the disks are full.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import chain, islice, starmap

from corgi.base import dead_letters, job_results, levels
from corgi.base.command import CommandKind, encode_data
from corgi.base.compression import PORTABLE_CODEC
from corgi.base.end_notices import CANCELLED, SOURCE_LABEL, notice_of
from corgi.base.errors import BY_NUMBER, DISK_FULL, CorgiError, error_from_number
from corgi.base.ids import DELAY, GroupId, Offset, TopicId
from corgi.base.limits import MIB
from corgi.base.part_names import default_ended_topic
from corgi.base.records import RecordFields
from corgi.broker.service.batch_cache import FEW_RECORDS, BatchCache
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost, log_in
from corgi.broker.service.job_reader import JobReader, TimerReader
from corgi.broker.service.waits import Deadline, submit
from corgi.delivery.ports import ReadValue
from corgi.state.catalog import Catalog
from corgi.state.index import PartitionLog
from corgi.state.settled import Settled
from corgi.state.timer_keys import public_id
from corgi.state.topics import Topic

COMMAND_NOTICES_MAX = 200
COMMAND_ENDINGS_MAX = 2_000  # for jobs that need not be read
COMMAND_BYTES = MIB  # a command is closed once its notices reach this size
PORTION_MESSAGES_MAX = 5_000
PORTION_BYTES = 16 * MIB
PORTION_S = 2.0  # well within a request's timeout, also if each job needs a read of its own
SUBMIT_S = 5.0

Ranges = Sequence[tuple[Offset, Offset]]


def notice_topic_of(meta: Catalog, topic: TopicId) -> Topic | None:
    """Return the topic for a queue's notices: its ``ended_topic``, or else the one whose label names the queue."""
    source = meta.topics.by_id.get(topic)
    if source is None or not source.settings.settling_groups:
        return None
    if source.settings.ended_topic:
        target = meta.topics.get(source.settings.ended_topic)
        return None if target is source else target
    target = meta.topics.get(default_ended_topic(source.name))
    if target is None or meta.level < levels.NOTICE_LABELS or target.config.get(SOURCE_LABEL) != source.name:
        return None
    return target


def _notices_for(meta: Catalog, source: Topic, group: str | None) -> Topic | None:
    target = notice_topic_of(meta, source.topic)
    if target is None or target.settings.is_following:
        return None
    return target if group is None or group in source.settings.settling_groups else None


def _results_for(meta: Catalog, source: Topic, group: str | None) -> Topic | None:
    if not source.settings.results_group or group not in (None, source.settings.results_group):
        return None
    target = meta.topics.get(job_results.results_topic(source.name, source.config))
    if target is None or target.settings.is_following or target.partitions != source.partitions:
        return None
    return target if job_results.source_of(target.name, target.config) else None


def results_beside(host: ServiceHost, home: GroupId, log: PartitionLog) -> PartitionLog | None:
    """Return the partition with the results of this one's jobs, if it is open in the same Paxos group."""
    source = host.meta.topics.by_id.get(log.topic)
    target = None if source is None else _results_for(host.meta, source, None)
    if target is None or not target.settings.compacted:
        return None
    return log_in(host.groups[home], target.topic, log.partition)


class EndNotices:
    """Writes the notices of all topics. Its coroutines raise a retryable CorgiError if the jobs must not end yet."""

    def __init__(self, host: ServiceHost, read: ReadValue, opened: BatchCache) -> None:
        self._host = host
        self._read = read
        self._opened = opened

    def are_wanted(self, topic: TopicId, group: str | None = None) -> bool:
        """Return whether the jobs of a consumer group get notices, or without a group, the topic's timers."""
        meta = self._host.meta
        source = meta.topics.by_id.get(topic)
        return source is not None and any(
            find(meta, source, group) is not None for find in (_notices_for, _results_for)
        )

    async def write_for_messages(
        self,
        home: GroupId,
        log: PartitionLog,
        group: str,
        offsets: Iterable[int],
        reason: str,
        *,
        running: Container[int] = (),
        bulk: bool = False,
        error: bytes = b"",
    ) -> None:
        """Write the notices of stored jobs, if they are wanted.

        Workers may still run those in ``running``. Jobs that become dead letters have an ``error``.
        """
        if self.are_wanted(log.topic, group):
            writer = _Writer(self._host, log.topic, group, reason, bulk=bulk, error=error)
            await self._copy_messages(home, log, sorted(offsets), writer, running=running)

    async def write_for_submitted(
        self, home: GroupId, log: PartitionLog, tokens: Mapping[Offset, bytes], reason: str, running: Container[int]
    ) -> None:
        """Like ``write_for_messages`` in bulk, for jobs whose tokens are known. They are read only if necessary."""
        group = log.settings.results_group
        if not self.are_wanted(log.topic, group):
            return
        writer = _Writer(self._host, log.topic, group, reason, bulk=True)
        if writer.needs_messages:
            await self._copy_messages(home, log, sorted(tokens), writer, running=running)
            return
        remaining = iter(tokens.values())
        while some := list(islice(remaining, COMMAND_ENDINGS_MAX)):
            writer.add_endings(some, log.partition, reason)
            await writer.flush()

    async def write_portion(
        self, home: GroupId, log: PartitionLog, group: str, ranges: Ranges, settled: Settled, reason: str
    ) -> list[tuple[Offset, Offset]]:
        """Write a bounded number of notices for the unsettled jobs in ascending ranges. Return the ranges covered."""
        if not self.are_wanted(log.topic, group):
            return list(ranges)
        unsettled = chain.from_iterable(starmap(settled.open_in, ranges))
        offsets = list(islice(unsettled, PORTION_MESSAGES_MAX))
        following = next(unsettled, None)
        writer = _Writer(self._host, log.topic, group, reason, bulk=False)
        stop = await self._copy_messages(home, log, offsets, writer, is_portion=True)
        if stop is None:
            stop = following
        if stop is None:
            return list(ranges)
        return [(first, min(end, Offset(stop))) for first, end in ranges if first < stop]

    async def write_for_timers(
        self,
        home: GroupId,
        topic: TopicId,
        ids: Iterable[bytes],
        reason: str,
        *,
        before: int | None = None,
        bulk: bool = False,
    ) -> None:
        """Write the notices of a topic's pending timers, if they are wanted. This node must lead the Paxos group.

        Timers from the offset ``before`` in `__delay` on are left out, because a name may have been used again.
        """
        if not self.are_wanted(topic):
            return
        group = self._host.groups[home]
        if not (group.is_serving and group.replica.leading):
            raise CorgiError("not-leader", "another node leads the partition")
        pending = group.machine.timers.by_id
        timers = [(timer.offset, id_) for id_ in ids if (timer := pending.get(id_)) is not None]
        reader = TimerReader(self._host, self._read, home, group.machine.partitions[DELAY, int(home)], topic)
        writer = _Writer(self._host, topic, None, reason, bulk=bulk)
        for offset, id_ in sorted(timers):
            if before is not None and offset >= before:
                break
            stored = await reader.timer_at(offset, id_)
            if stored is None:
                continue
            job_id = f"{writer.source.name}/{stored.partition}/{public_id(id_).hex()}"
            for job in stored.jobs:
                await writer.add(job, job_id, stored.partition, due_ms=stored.due_ms)
        await writer.flush()

    async def _copy_messages(
        self,
        home: GroupId,
        log: PartitionLog,
        offsets: Sequence[int],
        writer: _Writer,
        *,
        is_portion: bool = False,
        running: Container[int] = (),
    ) -> int | None:
        """Return the first offset that was left out because the portion is complete, if any."""
        deadline = Deadline(self._host, PORTION_S)
        reader = JobReader(self._host, self._read, home, log, self._opened if len(offsets) <= FEW_RECORDS else None)
        for offset in offsets:
            if is_portion and writer.total_bytes and (writer.total_bytes >= PORTION_BYTES or deadline.passed):
                await writer.flush()
                return offset
            job = await reader.record_at(Offset(offset))
            if job is not None:
                job_id = f"{writer.source.name}/{log.partition}@{offset}"
                await writer.add(job, job_id, log.partition, running=offset in running)
        await writer.flush()
        return None


class _Writer:
    """Collects the notices of one topic's jobs into commands. ``group`` is None for timers."""

    def __init__(
        self, host: ServiceHost, topic: TopicId, group: str | None, reason: str, *, bulk: bool, error: bytes = b""
    ) -> None:
        self.source = host.meta.topics.by_id[topic]
        self.total_bytes = 0
        self._notices = _notices_for(host.meta, self.source, group)
        self._results = _results_for(host.meta, self.source, group)
        holds_batches = job_results.holds_batches(self.source.name, self.source.settings.results_group)
        self._keeps_batches = holds_batches and host.meta.level >= levels.BATCH_CANCELLATION
        self._bulk = bulk
        self._host = host
        self._reason = reason
        self._error = error
        # A dead letter's own command stores its ending, because a filter or a reset may still end the job first.
        self._stores_endings = not error or host.meta.level < levels.LETTER_ENDINGS
        self._for_notices: list[RecordFields] = []
        self._for_results: dict[int, list[RecordFields]] = {}  # by partition
        self._count = 0
        self._flushed_bytes = 0

    @property
    def needs_messages(self) -> bool:
        """Whether it writes more than the endings, for which the jobs' tokens are enough."""
        return self._notices is not None or self._keeps_batches

    def add_endings(self, tokens: Iterable[bytes], partition: int, state: str) -> None:
        now_ms = self._host.wall_ms()
        marks = [] if self._error else [(job_results.ENDING, state.encode())]
        endings = [(job_results.ending_key(token), self._error, marks, now_ms) for token in tokens]
        self._for_results.setdefault(partition, []).extend(endings)

    async def add(
        self, job: RecordFields, job_id: str, partition: int, *, running: bool = False, due_ms: int | None = None
    ) -> None:
        now_ms = self._host.wall_ms()
        _, value, headers, _ = job
        if self._results is not None and (token := job_results.token_of(headers)) is not None:
            state = self._reason if due_ms is None else CANCELLED  # as in the history of timers
            if self._stores_endings:
                self.add_endings([token], partition, state)
            if self._keeps_batches:
                self._for_results.setdefault(partition, []).append((job_results.batch_key(token), value, [], now_ms))
        if self._notices is None:
            self.total_bytes += dead_letters.size_of(job)
        else:
            notice = notice_of(
                job,
                job_id,
                self._reason,
                now_ms,
                self._notices.settings.max_batch_bytes,
                topic_id=self.source.topic,
                running=running,
                due_ms=due_ms,
                bulk=self._bulk,
            )
            self._for_notices.append(notice)
            self.total_bytes += dead_letters.size_of(notice)
        self._count += 1
        if self._count >= COMMAND_NOTICES_MAX or self.total_bytes - self._flushed_bytes >= COMMAND_BYTES:
            await self.flush()

    async def flush(self) -> None:
        notices, self._for_notices = self._for_notices, []
        endings, self._for_results = self._for_results, {}
        self._count = 0
        self._flushed_bytes = self.total_bytes
        if self._notices is not None and notices:
            await self._store(self._notices, 0, notices)
        if self._results is not None:
            for partition, records in endings.items():
                await self._store(self._results, partition, records)

    async def _store(self, target: Topic, partition: int, records: list[RecordFields]) -> None:
        batches: list[bytes] = []
        for first in range(0, len(records), COMMAND_NOTICES_MAX):  # a lookup by key decodes a whole batch
            some = records[first : first + COMMAND_NOTICES_MAX]
            batches += dead_letters.encode_letters(some, target.settings.max_batch_bytes, PORTABLE_CODEC)
        body = encode_data([(target.topic, partition, batch) for batch in batches])
        home = target.group_of(partition)
        outcome = await submit(self._host, home, CommandKind.DATA, body, timeout_s=SUBMIT_S, fence=Unfenced.COPY)
        error = outcome.error or next((append.error for append in outcome.appends if append.error), 0)
        if not error:
            self._host.driver.record_write()
            return
        if BY_NUMBER[error].retryable and error != DISK_FULL:  # a purge must be able to free the disks
            raise error_from_number(error, outcome.detail)
        self._host.note("end-notices-refused", home, f"{target.name}: {BY_NUMBER[error].meaning}")
