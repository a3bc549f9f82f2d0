"""Scrubbing: verifies the checksums of a sealed segment incrementally.

``scrub_segment`` is a coroutine without I/O: it yields the byte range that it needs and is sent the bytes. It reports
corruption as a recovery scan would, and the node decides what to do. An intact segment is read one window at a time.
After a corrupt record header it reads the rest of the batch at once, and after a corrupt batch header the rest of the
segment. Invariant: every batch, record and payload is either verified or inside a reported hole.
"""

import re
from collections.abc import Callable, Generator

import crc32c

from corgi.base.errors import CorgiError
from corgi.base.ids import Position
from corgi.base.limits import KIB
from corgi.base.ports import FaultyRecord, Hole, LogRecord
from corgi.core.log.record import (
    ALIGNMENT,
    BATCH_HEADER_BYTES,
    BATCH_MAGIC,
    DATA_FROM,
    FLAG_SEALS,
    RECORD_HEADER_BYTES,
    Damage,
    LogIdentity,
    RecordHeader,
    decode_batch_header,
    decode_record_header,
    decode_segment_header,
    padded,
    segment_seed,
)
from corgi.core.log.salvage import salvage_range

WINDOW_BYTES = 64 * KIB  # bytes per read; small enough to verify without blocking the event loop
_MAGIC = re.compile(re.escape(BATCH_MAGIC))

Wanted = tuple[int, int]  # offset, length
Found = Callable[[LogRecord | Hole], None]
Intact = Callable[[RecordHeader, Position, bytes], None]  # a record, its payload's position, and its first bytes
Scrub = Generator[Wanted, bytes]


def scrub_segment(
    number: int, segment_bytes: int, identity: LogIdentity, found: Found, intact: Intact = lambda *_: None
) -> Scrub:
    """Verify a sealed segment, calling ``found`` with each FaultyRecord and Hole, and ``intact`` with other records.

    Raises CorgiError "unsupported-version" or "wrong-cluster" for a file that does not belong to this log.
    """
    page = yield 0, DATA_FROM
    try:
        header = decode_segment_header(page, identity)
    except Damage as damage:
        found(Hole(number, 0, segment_bytes, str(damage)))
        return
    yield from _Segment(number, segment_bytes, segment_seed(number, header.salt), found, intact).batches()


class _Segment:
    """A segment being scrubbed, and the current read window."""

    def __init__(self, number: int, segment_bytes: int, seed: int, found: Found, intact: Intact) -> None:
        self._number = number
        self._size = segment_bytes
        self._seed = seed
        self._found = found
        self._intact = intact
        self._window = b""
        self._start = 0  # offset of the window

    def batches(self) -> Scrub:
        at = DATA_FROM
        while at + BATCH_HEADER_BYTES <= self._size:
            data = yield from self._bytes(at, BATCH_HEADER_BYTES)
            try:
                batch = decode_batch_header(data, 0, self._seed)
            except Damage as damage:
                at = yield from self._search(at, str(damage))
                continue
            place = at + BATCH_HEADER_BYTES
            end = min(place + batch.records_bytes, self._size)
            while place < end:
                place = yield from self._record(place, end)
            if batch.flags & FLAG_SEALS:
                return
            at = end

    def _record(self, place: int, end: int) -> Generator[Wanted, bytes, int]:
        """Verify one record and return the offset of the next."""
        data = yield from self._bytes(place, min(RECORD_HEADER_BYTES, end - place))
        try:
            header = decode_record_header(data, 0, end - place, self._seed)
        except Damage:
            return (yield from self._resync(place, end))
        at, left, crc = place + RECORD_HEADER_BYTES, header.length, self._seed
        start = b""
        while left:
            piece = yield from self._bytes(at, min(left, WINDOW_BYTES))
            start = start or piece
            crc = crc32c.crc32c(piece, crc)
            at += len(piece)
            left -= len(piece)
        if crc != header.crc:
            self._found(self._faulty(place, header))
        else:
            self._intact(header, self._position(place), start)
        return place + padded(RECORD_HEADER_BYTES + header.length)

    def _faulty(self, place: int, header: RecordHeader) -> FaultyRecord:
        length, _, kind, group, ballot, slot, commit = header
        record = FaultyRecord(kind, group, ballot, slot, commit, length)
        record.position = self._position(place)
        return record

    def _position(self, place: int) -> Position:
        """Return the position of the payload of the record at this offset."""
        return Position(self._number * self._size + place + RECORD_HEADER_BYTES)

    def _resync(self, place: int, end: int) -> Generator[Wanted, bytes, int]:
        """Salvage the rest of a batch after a corrupt record header."""
        data = yield place, end - place
        base = self._number * self._size + place
        salvaged = salvage_range(memoryview(data), 0, len(data), self._seed, self._number, base)
        for item in salvaged.items:
            if isinstance(item, Hole):
                self._found(Hole(self._number, item.start + place, item.end + place, item.what))
            elif isinstance(item, FaultyRecord):
                self._found(item)
        return end

    def _search(self, at: int, what: str) -> Generator[Wanted, bytes, int]:
        """Report a hole after a corrupt batch header. Return the offset of the next batch, or the segment's end."""
        data = yield at, self._size - at
        for match in _MAGIC.finditer(data, ALIGNMENT):
            if match.start() % ALIGNMENT == 0:
                try:
                    decode_batch_header(data, match.start(), self._seed)
                except Damage, CorgiError:
                    continue
                self._found(Hole(self._number, at, at + match.start(), what))
                return at + match.start()
        self._found(Hole(self._number, at, self._size, what))
        return self._size

    def _bytes(self, at: int, length: int) -> Generator[Wanted, bytes, bytes]:
        """Return bytes from the window, moving it if necessary."""
        if at < self._start or at + length > self._start + len(self._window):
            self._window = yield at, min(max(length, WINDOW_BYTES), self._size - at)
            self._start = at
        return self._window[at - self._start : at - self._start + length]
