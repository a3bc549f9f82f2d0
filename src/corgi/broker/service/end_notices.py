"""Writing end notices (``base/jobs/end_notices``), from which task frameworks learn that a job will not run.

The caller awaits the notices, and then ends the jobs. After a failure in between, a job has a notice although it has
not ended, and a second one once the request is repeated. Readers allow for both. A submitted job also gets a record in
its results topic (``job_results.ending_key``), which the command that ends it stores (``submit_with``).

Invariant: a job ends without a notice only if the topic for it is missing or refuses it, or the disks are full.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from corgi.base.batches.compression import PORTABLE_CODEC
from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import BY_NUMBER, DISK_FULL, OK, CorgiError, error_from_number
from corgi.base.ids import DELAY, GroupId, Offset, TopicId
from corgi.base.jobs import dead_letters, job_results
from corgi.base.jobs.end_notices import CANCELLED, SOURCE_LABEL, notice_of
from corgi.base.limits import MIB
from corgi.base.records import RecordFields
from corgi.base.topics.part_names import default_ended_topic
from corgi.broker.service.batch_cache import FEW_RECORDS, BatchCache
from corgi.broker.service.fence import Fence, Unfenced
from corgi.broker.service.host import ServiceHost, log_in
from corgi.broker.service.job_reader import JobReader, TimerReader
from corgi.broker.service.waits import Deadline, submit
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.commands import guard_producer_at
from corgi.core.state.delays.timer_keys import public_id
from corgi.core.state.metadata.catalog import Catalog
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import PartitionLog

COMMAND_NOTICES_MAX = 200
STEP_ENDINGS = 2_000  # encoded in one step
COMMAND_BYTES = MIB  # a command is closed once its notices reach this size
PORTION_BYTES = 16 * MIB
PORTION_S = 2.0  # well within a request's timeout, also if each job needs a read of its own
SUBMIT_S = 5.0

Append = tuple[TopicId, int, Buffer]
Tokens = Mapping[Offset, bytes | None]  # None for a job whose ending no results topic stores


class Notice(NamedTuple):
    """What the notices of some jobs say. Workers may still run the ``running`` ones. Those in ``written`` have one."""

    reason: str
    running: Container[int] = ()
    is_bulk: bool = False
    written: Container[int] = ()


def notice_topic_of(meta: Catalog, topic: TopicId) -> Topic | None:
    """Return the topic for a queue's notices: its ``ended_topic``, or else the one whose label names the queue."""
    source = meta.topics.by_id.get(topic)
    if source is None or not source.settings.settling_groups:
        return None
    if source.settings.ended_topic:
        target = meta.topics.get(source.settings.ended_topic)
        return None if target is source else target
    target = meta.topics.get(default_ended_topic(source.name))
    if target is None or target.config.get(SOURCE_LABEL) != source.name:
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
        offsets: Sequence[Offset],
        notice: Notice,
        known: Tokens | None = None,
        *,
        is_portion: bool = False,
    ) -> Tokens:
        """Write the notices of stored jobs in ascending order, if they are wanted, and return the jobs' tokens.

        Jobs whose tokens are ``known`` are read only if necessary. A portion leaves out the jobs beyond its limits.
        """
        if not (offsets and self.are_wanted(log.topic, group)):
            return dict.fromkeys(offsets)
        writer = _Writer(self._host, log.topic, group, notice)
        if known is not None and not writer.needs_messages:
            return {offset: known[offset] for offset in offsets}
        deadline = Deadline(self._host, PORTION_S)
        reader = JobReader(self._host, self._read, home, log, self._opened if len(offsets) <= FEW_RECORDS else None)
        tokens: dict[Offset, bytes | None] = {}
        for offset in offsets:
            if is_portion and writer.total_bytes and (writer.total_bytes >= PORTION_BYTES or deadline.passed):
                break
            job = await reader.record_at(offset)
            tokens[offset] = None if job is None else writer.token_of(job)
            if job is not None and offset not in notice.written:
                job_id = f"{writer.source.name}/{log.partition}@{offset}"
                await writer.add(job, job_id, log.partition, running=offset in notice.running)
        await writer.flush()
        return tokens

    async def write_for_timers(
        self, home: GroupId, topic: TopicId, ids: Iterable[bytes], notice: Notice, *, before: int | None = None
    ) -> list[Append]:
        """Write the notices of a topic's pending timers, if they are wanted. Return their endings for ``submit_with``.

        This node must lead the Paxos group. Timers from the offset ``before`` in `__delay` on are left out, because a
        name may have been used again.
        """
        if not self.are_wanted(topic):
            return []
        group = self._host.groups[home]
        if not (group.is_serving and group.replica.leading):
            raise CorgiError("not-leader", "another node leads the partition")
        pending = group.machine.timers.by_id
        timers = [(timer.offset, id_) for id_ in ids if (timer := pending.get(id_)) is not None]
        reader = TimerReader(self._host, self._read, home, group.machine.partitions[DELAY, int(home)], topic)
        writer = _Writer(self._host, topic, None, notice)
        tokens: dict[int, list[bytes | None]] = {}  # by partition
        for offset, id_ in sorted(timers):
            if before is not None and offset >= before:
                break
            stored = await reader.timer_at(offset, id_)
            if stored is None:
                continue
            job_id = f"{writer.source.name}/{stored.partition}/{public_id(id_).hex()}"
            for job in stored.jobs:
                tokens.setdefault(stored.partition, []).append(writer.token_of(job))
                await writer.add(job, job_id, stored.partition, due_ms=stored.due_ms)
        await writer.flush()
        endings: list[Append] = []
        for partition, some in tokens.items():  # a purged timer is cancelled, as in the history of timers
            endings += await self.endings_of(topic, partition, some, state=CANCELLED)
        return endings

    async def endings_of(
        self, topic: TopicId, partition: int, tokens: Iterable[bytes | None], *, state: str
    ) -> list[Append]:
        """Return the records for the results topic of jobs that end in this ``state``."""
        source = self._host.meta.topics.by_id.get(topic)
        target = None if source is None else _results_for(self._host.meta, source, None)
        if source is None or target is None or target.group_of(partition) != source.group_of(partition):
            return []
        marks = [(job_results.ENDING, state.encode())]
        keys = list(map(job_results.ending_key, dict.fromkeys(filter(None, tokens))))
        appends: list[Append] = []
        for first in range(0, len(keys), STEP_ENDINGS):
            if first:
                await self._host.steps.next_step()
            now_ms = self._host.wall_ms()
            appends += _encode(
                target, partition, [(key, b"", marks, now_ms) for key in keys[first : first + STEP_ENDINGS]]
            )
        return appends

    async def submit_with(
        self,
        endings: Sequence[Append],
        home: GroupId,
        appends: Sequence[Append],
        guards: Sequence[tuple[int, bytes]] = (),
        records: Sequence[tuple[int, bytes]] = (),
        *,
        fence: Fence,
        timeout_s: float = SUBMIT_S,
        frees_space: bool = False,
    ) -> Outcome:
        """Submit the command that ends some jobs, together with their endings unless the results topic refuses them."""
        refusal = OK
        if endings:
            body = encode_data([*appends, *endings], guards or [guard_producer_at(0, 0)], records)
            outcome = await submit(self._host, home, CommandKind.DATA, body, timeout_s=timeout_s, fence=fence)
            if not _is_final(refusal := outcome.error):
                return outcome._replace(appends=outcome.appends[: len(appends)])
        body = encode_data(appends, guards, records)
        outcome = await submit(
            self._host, home, CommandKind.DATA, body, timeout_s=timeout_s, frees_space=frees_space, fence=fence
        )
        if refusal and not outcome.error:
            _note_refusal(self._host, home, endings, refusal)
        return outcome


async def store(host: ServiceHost, home: GroupId, appends: Sequence[Append]) -> None:
    """Store notices or endings in a command of their own. Raises CorgiError if the jobs must not end yet."""
    if not appends:
        return
    outcome = await submit(host, home, CommandKind.DATA, encode_data(appends), timeout_s=SUBMIT_S, fence=Unfenced.COPY)
    error = outcome.error or next((append.error for append in outcome.appends if append.error), OK)
    if _is_final(error):
        _note_refusal(host, home, appends, error)
    elif error:
        raise error_from_number(error, outcome.detail)
    else:
        host.driver.record_write()


def _is_final(error: int) -> bool:
    """Return whether jobs end without what was refused with this error. A purge must be able to free the disks."""
    return error == DISK_FULL or (error != OK and not BY_NUMBER[error].retryable)


def _note_refusal(host: ServiceHost, home: GroupId, appends: Sequence[Append], error: int) -> None:
    topic, _, _ = appends[0]
    target = host.meta.topics.by_id.get(topic)
    host.note("end-notices-refused", home, f"{topic if target is None else target.name}: {BY_NUMBER[error].meaning}")


def _encode(target: Topic, partition: int, records: Sequence[RecordFields]) -> list[Append]:
    batches: list[bytes] = []
    for first in range(0, len(records), COMMAND_NOTICES_MAX):  # a lookup by key decodes a whole batch
        some = records[first : first + COMMAND_NOTICES_MAX]
        batches += dead_letters.encode_letters(some, target.settings.max_batch_bytes, PORTABLE_CODEC)
    return [(target.topic, partition, batch) for batch in batches]


class _Writer:
    """Collects the notices of one topic's jobs, and the copies of batches, into commands. Timers have no ``group``."""

    def __init__(self, host: ServiceHost, topic: TopicId, group: str | None, notice: Notice) -> None:
        self.source = host.meta.topics.by_id[topic]
        self.total_bytes = 0
        self._notices = _notices_for(host.meta, self.source, group)
        self._results = _results_for(host.meta, self.source, group)
        self._keeps_batches = job_results.holds_batches(self.source.name, self.source.settings.results_group)
        self._host = host
        self._notice = notice
        self._for_notices: list[RecordFields] = []
        self._for_results: dict[int, list[RecordFields]] = {}  # by partition
        self._count = 0
        self._flushed_bytes = 0

    @property
    def needs_messages(self) -> bool:
        """Whether it has anything to write. For the endings, the jobs' tokens are enough."""
        return self._notices is not None or self._keeps_batches

    def token_of(self, job: RecordFields) -> bytes | None:
        _, _, headers, _ = job
        return None if self._results is None else job_results.token_of(headers)

    async def add(
        self, job: RecordFields, job_id: str, partition: int, *, running: bool = False, due_ms: int | None = None
    ) -> None:
        now_ms = self._host.wall_ms()
        _, value, _, _ = job
        if self._keeps_batches and (token := self.token_of(job)) is not None:
            self._for_results.setdefault(partition, []).append((job_results.batch_key(token), value, [], now_ms))
        if self._notices is None:
            self.total_bytes += dead_letters.size_of(job)
        else:
            notice = notice_of(
                job,
                job_id,
                self._notice.reason,
                now_ms,
                self._notices.settings.max_batch_bytes,
                topic_id=self.source.topic,
                running=running,
                due_ms=due_ms,
                bulk=self._notice.is_bulk,
            )
            self._for_notices.append(notice)
            self.total_bytes += dead_letters.size_of(notice)
        self._count += 1
        if self._count >= COMMAND_NOTICES_MAX or self.total_bytes - self._flushed_bytes >= COMMAND_BYTES:
            await self.flush()

    async def flush(self) -> None:
        notices, self._for_notices = self._for_notices, []
        copies, self._for_results = self._for_results, {}
        self._count = 0
        self._flushed_bytes = self.total_bytes
        if self._notices is not None:
            await self._store(self._notices, 0, notices)
        if self._results is not None:
            for partition, records in copies.items():
                await self._store(self._results, partition, records)

    async def _store(self, target: Topic, partition: int, records: list[RecordFields]) -> None:
        await store(self._host, target.group_of(partition), _encode(target, partition, records))
