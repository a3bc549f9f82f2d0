"""Writing end notices (``base/end_notices``), from which task frameworks learn that a job will not run.

The caller awaits the notices, and then ends the jobs. After a failure in between, a job has a notice although it has
not ended, and a second one once the request is repeated. Readers allow for both.

Invariant: a job ends without a notice only if the ``ended_topic`` is missing or refuses it, or the disks are full.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from itertools import chain, islice, starmap

from corgi.base import dead_letters
from corgi.base.batch import parse_header
from corgi.base.command import Buffer, CommandKind, encode_data
from corgi.base.end_notices import notice_of
from corgi.base.errors import BY_NUMBER, DISK_FULL, CorgiError, error_from_number
from corgi.base.ids import DELAY, GroupId, Offset, TopicId
from corgi.base.limits import MIB
from corgi.base.records import RecordFields, iter_batch
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import end_of_iteration, submit
from corgi.delivery.ports import ReadValue
from corgi.state.index import PartitionLog
from corgi.state.settled import Settled
from corgi.state.timer_keys import public_id
from corgi.state.timer_parts import position_of
from corgi.state.timers import head_of, message_of
from corgi.state.topics import Topic

COMMAND_NOTICES_MAX = 200
COMMAND_BYTES = MIB  # a command is closed once its notices reach this size
PORTION_MESSAGES_MAX = 5_000
PORTION_BYTES = 16 * MIB
SUBMIT_S = 5.0

Ranges = Sequence[tuple[Offset, Offset]]


class EndNotices:
    """Writes the notices of all topics. Its coroutines raise a retryable CorgiError if the jobs must not end yet."""

    def __init__(self, host: ServiceHost, read: ReadValue) -> None:
        self._host = host
        self._read = read

    def are_wanted(self, topic: TopicId, group: str | None = None) -> bool:
        """Return whether the jobs of a consumer group get notices, or without a group, the topic's timers."""
        source = self._host.meta.topics.by_id.get(topic)
        if source is None or not source.settings.ended_topic:
            return False
        target = self._host.meta.topics.get(source.settings.ended_topic)
        if target is None or target is source or target.settings.is_following:
            return False
        return group is None or group in source.settings.settling_groups

    async def write_for_messages(
        self,
        home: GroupId,
        log: PartitionLog,
        group: str,
        offsets: Iterable[int],
        reason: str,
        *,
        running: Container[int] = (),
    ) -> None:
        """Write the notices of stored jobs, if they are wanted. Workers may still run those in ``running``."""
        if self.are_wanted(log.topic, group):
            await self._copy_messages(home, log, sorted(offsets), reason, running=running)

    async def write_portion(
        self, home: GroupId, log: PartitionLog, group: str, ranges: Ranges, settled: Settled, reason: str
    ) -> list[tuple[Offset, Offset]]:
        """Write a bounded number of notices for the unsettled jobs in ascending ranges. Return the ranges covered."""
        if not self.are_wanted(log.topic, group):
            return list(ranges)
        unsettled = chain.from_iterable(starmap(settled.open_in, ranges))
        offsets = list(islice(unsettled, PORTION_MESSAGES_MAX))
        following = next(unsettled, None)
        stop = await self._copy_messages(home, log, offsets, reason, bytes_max=PORTION_BYTES)
        if stop is None:
            stop = following
        if stop is None:
            return list(ranges)
        return [(first, min(end, Offset(stop))) for first, end in ranges if first < stop]

    async def write_for_timers(
        self, home: GroupId, topic: TopicId, ids: Iterable[bytes], reason: str, *, before: int | None = None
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
        reader = _Reader(self._host, self._read, home, group.machine.partitions[DELAY, int(home)])
        writer = _Writer(self._host, topic, reason)
        messages = _TimerMessages()
        for offset, id_ in sorted(timers):
            if before is not None and offset >= before:
                break
            record = await reader.record_at(offset)
            value = None if record is None else record[1]
            if record is None or value is None or head_of(value)[1] != topic:
                continue
            due_ms, _, partition = head_of(value)
            job_id = f"{writer.source.name}/{partition}/{public_id(id_).hex()}"
            for job in messages.of(id_, record):
                await writer.add(job, job_id, due_ms=due_ms)
        await writer.flush()

    async def _copy_messages(
        self,
        home: GroupId,
        log: PartitionLog,
        offsets: Sequence[int],
        reason: str,
        *,
        bytes_max: int | None = None,
        running: Container[int] = (),
    ) -> int | None:
        """Return the first offset that was left out because of ``bytes_max``, if any."""
        reader = _Reader(self._host, self._read, home, log)
        writer = _Writer(self._host, log.topic, reason)
        for offset in offsets:
            if bytes_max is not None and writer.total_bytes >= bytes_max:
                await writer.flush()
                return offset
            job = await reader.record_at(Offset(offset))
            if job is not None:
                await writer.add(job, f"{writer.source.name}/{log.partition}@{offset}", running=offset in running)
        await writer.flush()
        return None


class _Reader:
    """Reads the records of a partition. It keeps the last batch, and reads one in each event loop iteration."""

    def __init__(self, host: ServiceHost, read: ReadValue, home: GroupId, log: PartitionLog) -> None:
        self._host = host
        self._read = read
        self._home = home
        self._log = log
        self._offsets = range(0)
        self._records: dict[int, RecordFields] = {}  # by their distance from the batch's first offset

    async def record_at(self, offset: Offset) -> RecordFields | None:
        """Return a record, or None if it was deleted or lost."""
        if offset not in self._offsets:
            await end_of_iteration(self._host)
            await self._load(offset)
        return self._records.get(offset - self._offsets.start)

    async def _load(self, offset: Offset) -> None:
        log = self._log
        self._offsets = range(0)
        self._records = {}
        index = log.find(offset)
        if offset < log.start or index >= log.count or log.entry(index).base_offset > offset:
            return
        entry = log.entry(index)
        arrived: Future[Buffer | CorgiError] = Future()
        value = self._read(self._home, entry.slot, arrived.resolve)
        if value is None:
            value = await arrived
        if isinstance(value, CorgiError):
            if value.code == "record-lost":
                return
            raise CorgiError("unsettled", f"a job cannot be read at the moment: {value.message}")
        entry = entry.batch(value, offset)
        self._offsets = range(entry.base_offset, entry.end_offset)
        self._records = _records_in(entry.data(value))


class _TimerMessages:
    """Decodes the messages of timers. The parts of a split timer share a record, which is decoded once."""

    def __init__(self) -> None:
        self._record: RecordFields | None = None
        self._messages: list[RecordFields] = []

    def of(self, id_: bytes, record: RecordFields) -> list[RecordFields]:
        key, value, _, _ = record
        if record is not self._record:
            self._record = record
            self._messages = list(_records_in(message_of(value or b"")).values())
        if key == id_:
            return self._messages
        position = position_of(id_)
        return self._messages[position : position + 1]


class _Writer:
    """Collects the notices of one topic's jobs into commands."""

    def __init__(self, host: ServiceHost, topic: TopicId, reason: str) -> None:
        self.source = host.meta.topics.by_id[topic]
        self.total_bytes = 0
        self._target: Topic = host.meta.topics.by_name[self.source.settings.ended_topic]
        self._host = host
        self._reason = reason
        self._notices: list[RecordFields] = []
        self._flushed_bytes = 0

    async def add(self, job: RecordFields, job_id: str, *, running: bool = False, due_ms: int | None = None) -> None:
        bytes_max = self._target.settings.max_batch_bytes
        now_ms = self._host.wall_ms()
        notice = notice_of(
            job, job_id, self._reason, now_ms, bytes_max, topic_id=self.source.topic, running=running, due_ms=due_ms
        )
        self._notices.append(notice)
        self.total_bytes += dead_letters.size_of(notice)
        if len(self._notices) >= COMMAND_NOTICES_MAX or self.total_bytes - self._flushed_bytes >= COMMAND_BYTES:
            await self.flush()

    async def flush(self) -> None:
        if not self._notices:
            return
        target = self._target
        batches = dead_letters.encode_letters(self._notices, target.settings.max_batch_bytes)
        self._notices = []
        self._flushed_bytes = self.total_bytes
        body = encode_data([(target.topic, 0, batch) for batch in batches])
        home = target.group_of(0)
        outcome = await submit(self._host, home, CommandKind.DATA, body, timeout_s=SUBMIT_S, fence=Unfenced.COPY)
        error = outcome.error or next((append.error for append in outcome.appends if append.error), 0)
        if not error:
            return
        if BY_NUMBER[error].retryable and error != DISK_FULL:  # a purge must be able to free the disks
            raise error_from_number(error, outcome.detail)
        self._host.note("end-notices-refused", home, f"{target.name}: {BY_NUMBER[error].meaning}")


def _records_in(batch: Buffer) -> dict[int, RecordFields]:
    """Return the records of a batch by their distance from its first offset. A malformed batch has none."""
    try:
        header = parse_header(batch)
        sparse = header.record_count <= header.last_offset_delta  # compacted; otherwise the position decides
        records: dict[int, RecordFields] = {}
        for position, record in enumerate(iter_batch(batch, checked=True)):
            distance = record.offset - header.base_offset if sparse else position
            records[distance] = (record.key, record.value, record.headers, record.timestamp)
    except CorgiError:
        return {}
    return records
