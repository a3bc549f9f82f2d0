"""Reads the committed messages of one key from a partition, through its key index."""

from bisect import bisect_left

from corgi.base.batches.batch import ATTRIBUTE_TRANSACTIONAL, parse_header
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.base.limits import MIB
from corgi.base.records import read_batch
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.indexer import RECORD_COST
from corgi.broker.service.tasks import WAIT, Steps, Task
from corgi.core.delivery.values import Values
from corgi.core.state.partitions.index import Entry, PartitionLog
from corgi.wire.lookup_messages import KeyRecord

REPLY_BYTES_MAX = MIB  # unless a single message is larger
POSTINGS_STEP = 4_096
FIRST_WINDOW = 4_096  # offsets at the end of the log in which the newest message is searched first
LOOKUP_COST = 8_192

# The records by offset of the batch that was decoded last. One batch often answers many waiting requests.
LastBatch = dict[tuple[PartitionLog, Entry], dict[int, DecodedRecord]]


def check_complete(index: KeyIndex) -> None:
    """Raise "record-lost" instead of reporting that a key is absent, if it may be in a lost batch."""
    if index.has_unreadable():
        text = f"the key was not found, but some messages of partition {index.log.partition} are lost"
        raise CorgiError("record-lost", text)


class KeySearch:
    """One search. Its steps may raise ``UnreadableRun`` or CorgiError.

    The index may still list messages that compaction has removed, so every posting is checked against the log.
    """

    def __init__(
        self, index: KeyIndex, group: GroupId, values: Values, last: LastBatch, task: Task, key: bytes
    ) -> None:
        self.more = False  # the size limit ended the search
        self.has_open = False  # the search has passed over a message of an open transaction
        self.index = index
        self._log = index.log
        self._group = group
        self._values = values
        self._last = last
        self._task = task
        self._key = key
        self._names = index.names_of_key(key)

    def newest(self, first: int, end: int) -> Steps[list[KeyRecord]]:
        """Return the last message from ``first`` to before ``end``, unless it is a tombstone."""
        last = yield from self.last(first, end)
        if last is None:
            check_complete(self.index)
            yield LOOKUP_COST
        return [] if last is None or last.value is None else [last]

    def last(self, first: int, end: int) -> Steps[KeyRecord | None]:
        """Return the last readable message from ``first`` to before ``end``, also a tombstone."""
        window = FIRST_WINDOW
        while end > (first := max(first, self._log.start)):
            start = position = max(first, end - window)
            offsets: list[int] = []
            while position < end:
                found, position = self._find(position, end, POSTINGS_STEP)
                offsets += found
                if len(offsets) > POSTINGS_STEP:
                    del offsets[:-POSTINGS_STEP]
                    start = offsets[0]
                yield LOOKUP_COST + len(found) * RECORD_COST
            while offsets:
                if records := (yield from self._read([offsets.pop()])):
                    return records[0]
            end, window = start, window * 64
        return None

    def oldest(self, first: int, end: int, limit: int) -> Steps[list[KeyRecord]]:
        """Return up to ``limit`` messages from ``first`` to before ``end``, including tombstones."""
        records: list[KeyRecord] = []
        size = 0
        while (first := max(first, self._log.start)) < end and len(records) < limit:
            offsets, first = self._find(first, end, min(limit - len(records), POSTINGS_STEP))
            yield LOOKUP_COST + len(offsets) * RECORD_COST
            while offsets:
                for record in (yield from self._read(offsets)):
                    if size >= REPLY_BYTES_MAX:
                        self.more = True
                        return records
                    size += len(record.value or b"") + sum([len(a) + len(b or b"") + 8 for a, b in record.headers])
                    records.append(record)
        return records

    def _find(self, first: int, end: int, limit: int) -> tuple[list[int], int]:
        """Like ``KeyIndex.find``, for all names of the key. It has one for each priority."""
        results = [self.index.find(name, first, end, limit) for name in self._names]
        stop = min([position for _, position in results])
        found = sorted([offset for offsets, _ in results for offset in offsets if offset < stop])
        return found[:limit], found[limit] if len(found) > limit else stop

    def _entry_of(self, offset: int) -> Entry | None:
        log = self._log
        i = log.find(Offset(offset))
        stored = log.open and offset >= log.start and i < log.count and log.entry(i).base_offset <= offset
        return log.entry(i) if stored else None

    def _read(self, offsets: list[int]) -> Steps[list[KeyRecord]]:
        """Return the visible messages of the key in the batch of the first offset, and remove its offsets."""
        while True:
            entry = self._entry_of(offsets[0])  # the batch may move during a read
            if entry is None:
                del offsets[0]
                return []
            entry = self._values.part_of(self._group, self._log, entry, Offset(offsets[0]))
            value = self._values.get(self._group, entry.slot, self._task, urgent=False, pinned=False)
            if value is not None:
                break
            yield WAIT
        if isinstance(value, CorgiError):
            raise value
        entry = entry.batch(value, offsets[0])
        count = bisect_left(offsets, entry.end_offset)
        inside, offsets[:count] = offsets[:count], []
        batch = entry.data(value)
        header, transactions = parse_header(batch), self._log.transactions
        if header.attributes & ATTRIBUTE_TRANSACTIONAL and transactions is not None:
            is_open = transactions.open.get(header.producer_id, entry.end_offset) <= entry.base_offset
            self.has_open |= is_open
            if is_open or transactions.hides(header.producer_id, entry.base_offset):
                return []
        cost, records = LOOKUP_COST, self._last.get((self._log, entry))
        if records is None:
            shift = entry.base_offset - header.base_offset
            self._last.clear()
            records = self._last[self._log, entry] = {
                one.offset + shift: one for one in read_batch(batch, checked=True)
            }
            cost += entry.length + entry.records * RECORD_COST
        yield cost
        return [
            KeyRecord(offset, record.timestamp, record.value, tuple(record.headers))
            for offset in inside
            if (record := records.get(offset)) is not None and record.key == self._key and offset >= self._log.start
        ]
