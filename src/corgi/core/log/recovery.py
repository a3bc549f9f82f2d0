"""Log recovery: reads all records in order, finds the end of the log, and reports unreadable ranges.

A ``Scan`` reads one segment at a time. A batch is written only after the previous one is synced (ADR 1), so only the
last batch can be torn. A torn batch is discarded entirely, because none of it was acknowledged. Bad bytes that are
followed by valid log data were once durable and count as corruption. So does a segment that is missing, truncated or
without a header. The scan continues after corruption (ADR 5). It yields, in log order, a FaultyRecord for a record with
an intact header and a Hole for unknown content.

A batch of lazy records (log.writer) need not be synced before the next is written, so power loss can destroy any of the
unsynced batches at the end. A bad range that a later batch does not declare synced is a lazy Hole, which casts doubt
only on lazy records. The batches after it remain valid.

Bad ranges are held back until it is known whether valid data follows, and are then yielded or discarded. An
inconsistency that corruption cannot explain, such as an intact header that contradicts the log, raises CorgiError
"log-damaged".
"""

import re
from collections.abc import Iterable, Iterator

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Position
from corgi.base.limits import SEGMENT_BYTES
from corgi.base.ports import Hole, LogRecord
from corgi.core.log.record import (
    ALIGNMENT,
    BATCH_HEADER_BYTES,
    BATCH_MAGIC,
    DATA_FROM,
    FLAG_SEALS,
    BatchHeader,
    Damage,
    LogIdentity,
    SegmentHeader,
    decode_batch_header,
    decode_segment_header,
    segment_seed,
)
from corgi.core.log.salvage import SalvagedRange, content_end, salvage_range
from corgi.core.log.writer import LogEnd

_MAGIC = re.compile(re.escape(BATCH_MAGIC))
assert BATCH_MAGIC[-1], "the search for batches ends at the last nonzero byte"


class Scan:
    """One pass over a log. ``records`` yields its contents, after which ``end`` is available."""

    def __init__(self, identity: LogIdentity, *, segment_bytes: int = SEGMENT_BYTES, first_segment: int = 1) -> None:
        """``first_segment`` is the oldest required segment. Unless it is segment 1, it must contain data."""
        self._identity = identity
        self._segment_bytes = segment_bytes
        self._first = first_segment
        self._expected = first_segment
        self._any_batch = first_segment > 1  # earlier batches were recycled, so any first batch number is valid
        self._segment = 0  # segment of the last intact batch
        self._offset = 0
        self._batch = 0
        self._unsynced = 0
        self._batch_at = 0
        self._stated_max: Position | None = None  # ``synced`` of a torn batch that follows a lazy hole
        self._sealed = False  # the last intact batch seals its segment
        self._undecided: list[
            LogRecord | Hole
        ] = []  # items after it: corruption if a batch follows, else torn or unused
        self._undecided_batches = 0
        self._torn: tuple[int, int, int] | None = None
        self._lost_to = 0  # the last segment that was certainly in use and cannot be read to its end
        self._salts: dict[int, int] = {}
        self._finished = False

    @property
    def end(self) -> LogEnd:
        """Where the journal resumes. Available once ``records`` is exhausted."""
        if not self._finished:
            raise RuntimeError("the end of a log is unknown until all its records have been read")
        number = self._segment if self._segment in self._salts else self._segment + 1
        salts = []
        while number in self._salts:  # prepared segments that follow an unusable one are recreated
            salts.append((number, self._salts[number]))
            number += 1
        at = (self._segment, self._offset, self._batch, self._sealed, tuple(salts), self._unsynced, self._torn)
        return LogEnd(*at, self._stated_max)

    @property
    def batch_offset(self) -> int:
        """The offset within its segment of the last yielded record's batch, if that batch was intact."""
        return self._batch_at

    def records(self, segments: Iterable[tuple[int, Buffer]]) -> Iterator[LogRecord | Hole]:
        """Yield all records except CLOSE, with their positions set, and the holes between them, in log order.

        ``segments`` yields (number, content) in ascending order, including prepared but unused segments. Each is
        released before the next is requested. Raises CorgiError "log-damaged", "wrong-cluster" or
        "unsupported-version".
        """
        for number, content in segments:
            if number > self._expected:
                self._lose(self._expected, number - 1, "the segment is missing", used=False)
            self._expected = number + 1
            with memoryview(content) as view:
                try:
                    header = self._header(number, view)
                except Damage as damage:
                    page = min(len(view), DATA_FROM)
                    used = content_end(view, page, min(len(view), self._segment_bytes)) > page
                    self._lose(number, number, str(damage), used=used)
                    continue
                yield from self._batches(view, header)
        if self._sealed and self._expected == self._segment + 1:
            self._lose(self._expected, self._expected, "the segment is missing", used=True)
        if self._first > 1 and not self._segment and not self._lost_to:
            self._lose(self._first, self._first, "no part of the segment is readable", used=True)
        if self._lost_to:
            yield from self._resume_after_loss()
        self._finished = True

    def _header(self, number: int, view: memoryview) -> SegmentHeader:
        header = decode_segment_header(bytes(view[:DATA_FROM]), self._identity)
        if header.number != number:
            raise Damage(f"the header belongs to segment {header.number}")
        if header.segment_bytes != self._segment_bytes:
            raise _contradiction(number, 0, f"the segment was created with a size of {header.segment_bytes} bytes")
        return header

    def _batches(self, view: memoryview, header: SegmentHeader) -> Iterator[LogRecord | Hole]:
        """Yield the contents of one segment. Sets ``_sealed`` if the log continues in the next."""
        number = header.number
        seed = segment_seed(number, header.salt)
        base = number * self._segment_bytes
        limit = min(len(view), self._segment_bytes)
        short = len(view) < self._segment_bytes
        used = content_end(view, min(DATA_FROM, limit), limit)  # the zeros after it are not searched
        at = DATA_FROM
        while True:
            batch = self._batch_header(view, at, seed, header)
            body, after = min(at + BATCH_HEADER_BYTES, limit), limit
            if batch is not None:
                after = body + batch.records_bytes
            if batch is None or after > limit:
                later = self._later_batch(view, at + ALIGNMENT, used, seed, header)
                if later < 0:
                    self._hold(salvage_range(view, body, limit, seed, number, base, zeros_from=used))
                    self._end_of_batches(number, at, used, limit, short=short)
                    break
                self._hold(salvage_range(view, min(body, later), later, seed, number, base))
                at = later
                continue
            salvaged = salvage_range(view, body, after, seed, number, base)
            later = -1 if salvaged.sound else self._later_batch(view, after, used, seed, header)
            if not salvaged.sound and later < 0:
                self._hold(salvaged)
                self._end_of_batches(number, at, used, limit, short=short)
                break
            if self._undecided or self._undecided_batches or batch.number != self._batch + 1:
                yield from self._release_undecided(number, at, batch.number, batch.synced)
            self._clear_doubts()
            self._segment, self._offset, self._batch = number, after, batch.number
            self._batch_at = at
            self._unsynced = max(DATA_FROM, batch.synced - number * self._segment_bytes)
            self._sealed = bool(batch.flags & FLAG_SEALS)
            synced = 0 if salvaged.sound else decode_batch_header(view, later, seed).synced
            yield from salvaged.items if salvaged.known else self._mark_lazy_holes(salvaged.items, synced)
            if not salvaged.known:
                self._stated_max = Position(synced)
            if salvaged.records != batch.records and salvaged.known:
                raise _contradiction(
                    number, at, f"the batch declares {batch.records} records, but has {salvaged.records}"
                )
            if self._sealed:
                break
            at = after
        if not short:
            self._salts[number] = header.salt

    def _batch_header(self, view: memoryview, at: int, seed: int, header: SegmentHeader) -> BatchHeader | None:
        """Return the batch header at ``at``, or None if unreadable. One that contradicts the log is a fatal error."""
        try:
            batch = decode_batch_header(view, at, seed)
        except Damage:
            return None
        if batch.segment != header.number or (batch.number <= self._batch and not self._any_batch):
            what = f"batch {batch.number} of segment {batch.segment} follows batch {self._batch}"
            raise _contradiction(header.number, at, what)
        if batch.synced > header.number * self._segment_bytes + at:
            raise _contradiction(
                header.number, at, f"the batch declares position {batch.synced} as synced, which is after its own"
            )
        if at + BATCH_HEADER_BYTES + batch.records_bytes > self._segment_bytes:
            raise _contradiction(
                header.number, at, f"the batch declares {batch.records_bytes} bytes, which exceeds the segment"
            )
        return batch

    def _later_batch(self, view: memoryview, start: int, limit: int, seed: int, header: SegmentHeader) -> int:
        """Return the offset of the first valid batch whose magic bytes are in [start, limit), or -1."""
        for match in _MAGIC.finditer(view, start, limit):
            at = match.start()
            if at % ALIGNMENT:
                continue
            try:
                batch = decode_batch_header(view, at, seed)
            except Damage:
                continue
            if batch.segment == header.number and batch.number > self._batch:
                return at
        return -1

    def _hold(self, salvaged: SalvagedRange) -> None:
        """Hold back a partly unreadable batch until later data shows whether it is torn or corrupt."""
        self._undecided += salvaged.items
        self._undecided_batches += 1

    def _end_of_batches(self, number: int, at: int, used: int, limit: int, *, short: bool) -> None:
        """Handle the end of a segment's batches at ``at``: a torn tail, unused space, or a truncated file."""
        end = max(at, used)
        begun = self._segment == number
        if short:
            self._lose(number, number, f"the file has {limit} bytes instead of {self._segment_bytes}",
                       used=begun or end > at, start=at)  # fmt: skip
        elif end == at:
            self._undecided_batches -= 1  # unused space
        elif self._torn is not None or (not begun and self._segment and not self._sealed):
            what = "stray bytes after a segment that was never sealed"
            self._lose(number, number, what, used=True, start=at)
        else:
            # Includes the discarded bytes before ``at``.
            self._torn = (number, self._offset if begun else DATA_FROM, end)

    def _lose(self, first: int, last: int, what: str, *, used: bool, start: int = 0) -> None:
        """Record that segments ``first`` to ``last`` are unreadable from ``start`` on.

        Unless ``used`` is set, they may never have been written, except if the log certainly continues in ``first``.
        """
        if used or first == (self._segment + 1 if self._sealed else self._first) or self._lost_to:
            self._lost_to = last
        self._undecided.append(Hole(first, start, self._segment_bytes, what))
        self._undecided_batches += 2  # the number of lost batches is unknown

    def _release_undecided(self, segment: int, at: int, number: int, synced: int) -> Iterator[LogRecord | Hole]:
        """Yield the held items, which the intact batch after them shows to be corruption or lost lazy writes."""
        known = self._any_batch or number == self._batch + self._undecided_batches + 1
        if not known and not any(isinstance(item, Hole) for item in self._undecided):
            yield Hole(segment, at, at, f"batch {number} follows batch {self._batch}")
        yield from self._mark_lazy_holes(self._undecided, synced)
        self._undecided.clear()
        self._undecided_batches = 0

    def _clear_doubts(self) -> None:
        """Reset the doubts about earlier data, now resolved by an intact batch."""
        self._stated_max = None
        self._torn = None
        self._lost_to = 0
        self._any_batch = False

    def _mark_lazy_holes(self, items: Iterable[LogRecord | Hole], synced: int) -> Iterator[LogRecord | Hole]:
        """Yield the items before a batch that declares position ``synced``, marking the holes from there on as lazy.

        Only batches of lazy records can be unsynced when the next batch is written.
        """
        for item in items:
            if isinstance(item, Hole) and item.segment * self._segment_bytes + item.start >= synced:
                yield item._replace(lazy=True)
            else:
                yield item

    def _resume_after_loss(self) -> Iterator[LogRecord | Hole]:
        """Handle the loss of the newest part of the log: resume in the next segment, with unused batch numbers."""
        yield from self._undecided
        lost = self._lost_to - self._segment + 1
        self._batch += lost * (self._segment_bytes // BATCH_HEADER_BYTES)
        self._segment, self._offset, self._unsynced = self._lost_to, self._segment_bytes, self._segment_bytes
        self._batch_at = self._segment_bytes
        self._sealed = True
        self._stated_max = None
        if self._torn is not None and self._torn[0] <= self._lost_to:
            self._torn = None
        self._salts.pop(self._lost_to, None)


def _contradiction(segment: int, offset: int, what: str) -> CorgiError:
    return CorgiError("log-damaged", f"the log is damaged in segment {segment:016x} at offset {offset}: {what}")
