"""Searches for the last messages of a partition that match a key, a header and a time range."""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence

from corgi.base.batches.batch import ATTRIBUTE_CONTROL, ATTRIBUTES_AT
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.errors import OK
from corgi.base.ids import Offset
from corgi.base.limits import MIB
from corgi.broker.service.host import PaxosGroup
from corgi.broker.trace.filters import in_time, matches, may_match
from corgi.broker.trace.jobs import READ_BATCHES_MAX, RECORDS_PER_STEP, Job, StoredBatch, entry_of, pick, read_some
from corgi.core.state.partitions.index import Entry, PartitionLog
from corgi.wire.trace_messages import FindMessages, FindMessagesReply

# A request ends after this much work, and the client continues with another one. A batch counts for at least
# BATCH_COST bytes, and a decoded record for RECORD_COST more.
SCAN_BYTES_MAX = 256 * MIB
BATCH_COST = 16_384
RECORD_COST = 512


class Scan:
    """Reads the batches of a time range backwards, within the work limit of one request."""

    def __init__(self, group: PaxosGroup, log: PartitionLog, request: FindMessages) -> None:
        self._group = group
        self._log = log
        self._request_before = request.before
        self.cost = 0
        self.start: int = _base_offset(log, log.find_time(request.since_ms) if request.since_ms else 0)
        self.before: int = log.end if request.before < 0 else min(request.before, log.end)
        if request.until_ms >= 0 and request.before < 0:
            self.before = _base_offset(log, log.find_time(request.until_ms) + 1)

    @property
    def resume(self) -> int:
        """Where the next request continues, or -1 if the range is exhausted."""
        return self.before if self.before > max(self.start, self._log.start) else -1

    def earlier(self) -> list[Entry]:
        """Return the next batches to read, last first."""
        log = self._log
        last = log.find(Offset(self.before - 1))
        if last == log.count or log.entry(last).base_offset >= self.before:
            last -= 1
        first = max(log.find(Offset(self.start)), last + 1 - READ_BATCHES_MAX)
        return [log.entry(i) for i in range(last, first - 1, -1)]

    def read(self, entries: list[Entry]) -> Job[Iterable[StoredBatch]]:
        """Read the first of ``entries``, and move past them. Batches that are lost or deleted are left out."""
        if not entries:
            self.before = self.start
            return []
        batches = yield from read_some(self._group, self._log, entries)
        end, self.before = self.before, entries[len(batches) - 1].base_offset
        self.cost += sum(max(entry.length, BATCH_COST) for entry in entries[: len(batches)])
        return self._single_batches(zip(entries, batches, strict=False), end)

    def _single_batches(self, read: Iterable[tuple[Entry, StoredBatch | None]], end: int) -> Iterator[StoredBatch]:
        for entry, stored in read:
            if stored is not None and stored.value is not None:
                stop = min(end, entry.end_offset)
                for batch in stored.backwards(max(entry.base_offset, self._log.start), stop):
                    self.cost += RECORD_COST * (batch is not stored)
                    if batch.entry.base_offset < stop:
                        yield batch

    def select(self, batch: StoredBatch, wanted: Callable[[DecodedRecord], bool], limit: int) -> Job[list[Found]]:
        """Return the last ``limit`` records of ``batch`` that are wanted, last first."""
        found: deque[Found] = deque(maxlen=limit)
        self.cost += batch.entry.records * RECORD_COST
        end = self._request_before if self._request_before >= 0 else self._log.end  # it may be inside the batch
        for count, (offset, record) in enumerate(batch.records(), 1):
            if self._log.start <= offset < end and wanted(record):
                found.append((offset, record))
            if not count % RECORDS_PER_STEP:
                yield None
        if batch.entry.records >= RECORDS_PER_STEP // 20:
            yield None
        return list(reversed(found))

    @property
    def exhausted(self) -> bool:
        return self.resume < 0 or self.cost >= SCAN_BYTES_MAX


Found = tuple[int, DecodedRecord]


def find_messages(group: PaxosGroup, log: PartitionLog, request: FindMessages) -> Job[FindMessagesReply]:
    """Search the partition backwards until ``limit`` messages are found."""
    scan = Scan(group, log, request)
    found: list[tuple[Offset, int]] = []

    def wanted(record: DecodedRecord) -> bool:
        return matches(request, record) and in_time(request, record.timestamp)

    while not scan.exhausted:
        for count, batch in enumerate((yield from scan.read(scan.earlier())), 1):
            if not count % (2 * READ_BATCHES_MAX):
                yield None
            if batch.data[ATTRIBUTES_AT] & ATTRIBUTE_CONTROL or not may_match(request, batch.data):
                continue
            records = yield from scan.select(batch, wanted, request.limit - len(found))
            found += [(Offset(offset), record.timestamp) for offset, record in records]
            if len(found) == request.limit:
                return FindMessagesReply(OK, found=tuple(found))
    return FindMessagesReply(OK, found=tuple(found), resume=scan.resume)


def find_among(
    group: PaxosGroup, log: PartitionLog, request: FindMessages, candidates: Sequence[Offset], *, exhaustive: bool
) -> Job[FindMessagesReply]:
    """Check the ascending offsets that the key index returned, last first. The index compares only hashes.

    Unless they are ``exhaustive``, the search continues before the first of them.
    """
    scan = Scan(group, log, request)
    remaining = [offset for offset in candidates if scan.start <= offset < scan.before]
    found: list[tuple[Offset, int]] = []
    while remaining and len(found) < request.limit:
        last = remaining[-READ_BATCHES_MAX:]
        entries = list(dict.fromkeys(filter(None, [entry_of(log, offset) for offset in reversed(last)])))
        if not entries:
            del remaining[-READ_BATCHES_MAX:]
            continue
        for entry, batch in zip(entries, (yield from read_some(group, log, entries)), strict=False):
            first = bisect_left(remaining, entry.base_offset)
            offsets, remaining[first:] = remaining[first:], []
            records = {} if batch is None or batch.value is None else (yield from pick(batch, offsets))
            for offset, record in reversed(records.items()):
                if matches(request, record) and in_time(request, record.timestamp):
                    found.append((Offset(offset), record.timestamp))
    if exhaustive or len(found) >= request.limit:
        return FindMessagesReply(OK, found=tuple(found[: request.limit]))
    scan.before = min(scan.before, candidates[0])
    return FindMessagesReply(OK, found=tuple(found), resume=scan.resume)


def _base_offset(log: PartitionLog, i: int) -> Offset:
    return log.entry(i).base_offset if i < log.count else log.end
