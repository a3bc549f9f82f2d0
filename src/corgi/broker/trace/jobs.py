"""Trace requests as generators that run in short steps and wait for disk reads.

A job yields None to end a step, a list of slots, to which it is sent their values, or a future to wait for it.
The log may change at every yield, so a job keeps offsets across it, never index positions.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from corgi.base.batches.chunks import Provenance
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset, Slot
from corgi.base.limits import MIB
from corgi.base.records import iter_batch
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup
from corgi.broker.service.steps import Steps
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.partitions.index import Entry, PartitionLog

READ_BYTES_MAX = MIB  # of the values that one job reads at a time, unless a single value is larger
READ_BATCHES_MAX = 64
RECORDS_PER_STEP = 1_000

Values = dict[Slot, Buffer | CorgiError]
type Job[T] = Generator[list[Slot] | Future[Any] | None, Values, T]


class StoredBatch(NamedTuple):
    """A batch or a chunk, and the Paxos value that holds it. ``value`` is None if every replica has lost it.

    ``provenance`` is set for a batch from a chunk.
    """

    entry: Entry
    value: Buffer | None
    provenance: Provenance | None = None

    @property
    def data(self) -> memoryview:
        assert self.value is not None
        return self.entry.data(self.value)

    def at(self, offset: int) -> StoredBatch:
        """Return the batch that contains ``offset``, or else the next one."""
        return next(self.backwards(offset, offset + 1)) if self.entry.chunk and self.value is not None else self

    def backwards(self, first: int, end: int) -> Iterator[StoredBatch]:
        """Yield the batches with the offsets from ``first`` to before ``end``, last first, and at least one."""
        if not self.entry.chunk or self.value is None:
            yield self
            return
        directory = self.entry.directory(self.value)
        last = min(directory.find(end - 1), directory.count - 1)
        for number in range(last, min(directory.find(first), last) - 1, -1):
            yield StoredBatch(
                self.entry.numbered(self.value, directory, number), self.value, directory.provenance(number)
            )

    def records(self) -> Iterator[tuple[int, DecodedRecord]]:
        """Yield the offset and content of each record of a batch. Compaction may have left gaps between the offsets."""
        data = self.data
        shift = self.entry.base_offset - int.from_bytes(data[:8], "big", signed=True)
        for record in iter_batch(data, checked=True, lenient=True):
            yield record.offset + shift, record


def run_job[T](steps: Steps, read: ReadValue, group: PaxosGroup, job: Job[T], check: Callable[[], None]) -> Future[T]:
    """Run a job for a coroutine. ``check`` is called before each step, and aborts the job by raising."""
    runner = _Runner(steps, read, group, job, check)
    runner.start()
    return runner.result


class _Runner[T]:
    def __init__(
        self, steps: Steps, read: ReadValue, group: PaxosGroup, job: Job[T], check: Callable[[], None]
    ) -> None:
        self.result: Future[T] = Future()
        self._steps = steps
        self._read = read
        self._group = group
        self._job = job
        self._check = check
        self._values: Values | None = None
        self._missing = 0

    def start(self) -> None:
        self._steps.run(self._run())

    def _run(self) -> Iterator[None]:
        while True:
            values = self._values
            self._values = None
            try:
                self._check()
                wanted = next(self._job) if values is None else self._job.send(values)
            except StopIteration as stop:
                self.result.resolve(stop.value)
                return
            except Exception as error:  # noqa: BLE001 - raised again in the coroutine
                self.result.fail(error)
                return
            if isinstance(wanted, Future):
                wanted.when_done(lambda _: self.start())
                return
            if wanted is not None and not self._fetch(wanted):
                return
            yield

    def _fetch(self, slots: list[Slot]) -> bool:
        """Start the reads, and return whether all values were in memory."""
        values: Values = {}
        self._values = values
        for slot in slots:
            value = self._read(self._group.id, slot, partial(self._arrived, values, slot))
            if value is None:
                self._missing += 1
            else:
                values[slot] = value
        return not self._missing

    def _arrived(self, values: Values, slot: Slot, value: Buffer | CorgiError) -> None:
        values[slot] = value
        self._missing -= 1
        if not self._missing:
            self.start()


def check_open(log: PartitionLog) -> None:
    """Raise CorgiError if the partition was deleted, or has moved away."""
    if not log.open:
        raise error_from_number(*log.why_ended)


def entry_of(log: PartitionLog, offset: int) -> Entry | None:
    """Return the batch whose offsets include ``offset``, or None if it was deleted."""
    i = log.find(Offset(offset))
    if i >= log.count or offset < log.start:
        return None
    entry = log.entry(i)
    return entry if entry.base_offset <= offset else None


def read_some(group: PaxosGroup, log: PartitionLog, entries: Sequence[Entry]) -> Job[list[StoredBatch | None]]:
    """Read the first of ``entries``: at least one, and as many as the read limits allow.

    The result has None for a batch that was deleted during the read.

    Raises:
        CorgiError: A value cannot be read at the moment.
    """
    slots: dict[Slot, None] = {}
    size = count = 0
    for entry in entries[:READ_BATCHES_MAX]:
        if entry.slot not in slots:
            size += max(group.slots.length(entry.slot), entry.length)  # the slot table has no objects
            if slots and size > READ_BYTES_MAX:
                break
            slots[entry.slot] = None
        count += 1
    values = yield list(slots)
    batches: list[StoredBatch | None] = []
    for entry in entries[:count]:
        value = values[entry.slot]
        if not isinstance(value, CorgiError):
            batches.append(StoredBatch(entry, value))
            continue
        current = entry_of(log, max(entry.base_offset, min(log.start, entry.base_offset + entry.records - 1)))
        if current is None:
            batches.append(None)
        elif current.slot != entry.slot:  # it has been rewritten or moved into a chunk
            batches += yield from read_some(group, log, [current])
        elif value.code == "record-lost":
            batches.append(StoredBatch(entry, None))
        else:
            raise value
    return batches


def read_one(group: PaxosGroup, log: PartitionLog, offset: int) -> Job[StoredBatch | None]:
    """Read the batch that includes ``offset``, or return None if it was deleted.

    Raises:
        CorgiError: The batch is lost, or cannot be read at the moment.
    """
    entry = entry_of(log, offset)
    if entry is None:
        return None
    [batch] = yield from read_some(group, log, [entry])
    if batch is not None and batch.value is None:
        raise CorgiError("record-lost", f"every replica has lost offset {offset} of partition {log.partition}")
    batch = None if batch is None else batch.at(offset)
    return batch if batch is not None and batch.entry.base_offset <= offset < batch.entry.end_offset else None


def pick(batch: StoredBatch, offsets: Sequence[int]) -> Job[dict[int, DecodedRecord]]:
    """Decode the records of a batch or a chunk that have these ascending offsets."""
    wanted = frozenset(offsets)
    found = {}
    for part in {part.entry: part for part in map(batch.at, offsets)}.values():
        for count, (offset, record) in enumerate(part.records(), 1):
            if offset in wanted:
                found[offset] = record
            if offset >= offsets[-1]:
                break
            if not count % RECORDS_PER_STEP:
                yield None
    return found
