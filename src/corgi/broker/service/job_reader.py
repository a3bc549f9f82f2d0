"""Reading stored and delayed jobs in a coroutine. Read them in the order of their offsets."""

from contextlib import suppress
from typing import NamedTuple

from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.records import RecordFields, iter_batch
from corgi.broker.service.batch_cache import FEW_RECORDS, BatchCache
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import end_of_iteration
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.delays.timer_parts import position_of
from corgi.core.state.delays.timers import head_of, message_of
from corgi.core.state.partitions.index import PartitionLog


class StoredTimer(NamedTuple):
    """A timer and the jobs that it will publish."""

    partition: int
    due_ms: int
    jobs: list[RecordFields]


class JobReader:
    """Reads the records of a partition. It keeps the last batch, and reads one in each event loop iteration.

    With the cache ``opened``, it decodes only single records of large batches. That suits a caller that reads a few.
    """

    def __init__(
        self, host: ServiceHost, read: ReadValue, home: GroupId, log: PartitionLog, opened: BatchCache | None = None
    ) -> None:
        self._opened = opened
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

    async def batch_from(self, offset: Offset) -> tuple[dict[int, RecordFields], int]:
        """Return the records of the next batch from this offset on, by their offsets, and the offset that follows."""
        await end_of_iteration(self._host)
        log = self._log
        index = log.find(Offset(max(offset, log.start)))
        if index >= log.count:
            return {}, max(log.end, offset)
        entry = log.entry(index)
        await self._load(first := Offset(max(offset, log.start, entry.base_offset)))
        start = self._offsets.start
        records = {start + at: record for at, record in self._records.items() if start + at >= first}
        return records, max(self._offsets.stop, first + 1) if self._offsets else entry.end_offset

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
        if self._opened is None or entry.records <= FEW_RECORDS:
            self._offsets = range(entry.base_offset, entry.end_offset)
            self._records = _records_in(entry.data(value))
            return
        self._offsets = range(offset, offset + 1)
        with suppress(CorgiError):  # a malformed batch has no records
            for record in self._opened.records(self._home, entry, value, [offset]).values():
                self._records = {0: (record.key, record.value, record.headers, record.timestamp)}


class TimerReader:
    """Reads the jobs of one topic's timers from ``log``, a partition of `__delay`."""

    def __init__(self, host: ServiceHost, read: ReadValue, home: GroupId, log: PartitionLog, topic: TopicId) -> None:
        self._reader = JobReader(host, read, home, log)
        self._topic = topic
        self._messages = _TimerMessages()

    async def timer_at(self, offset: Offset, id_: bytes) -> StoredTimer | None:
        """Return a timer by its offset in `__delay`, or None if it is lost or belongs to another topic."""
        record = await self._reader.record_at(offset)
        value = None if record is None else record[1]
        if record is None or value is None:
            return None
        due_ms, topic, partition = head_of(value)
        return StoredTimer(partition, due_ms, self._messages.of(id_, record)) if topic == self._topic else None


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
