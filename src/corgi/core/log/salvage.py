"""Salvages the readable records from a corrupt range of the log.

Records are located by their headers: each starts at a multiple of eight and has a checksum that a payload cannot
imitate, because it is seeded with the segment's salt. ``log.recovery`` interprets the result. Invariant: every byte of
the range belongs to a returned record or a reported hole.
"""

import re
from typing import NamedTuple

from corgi.base.ports import FaultyRecord, Hole, LogRecord, RecordKind
from corgi.core.log.record import (
    ALIGNMENT,
    FORMAT_VERSION,
    RECORD_HEADER_BYTES,
    Damage,
    decode_intact,
    decode_record,
    decode_record_header,
)

_KIND_AT = 8  # offset in a record header; the version follows
_KIND_AND_VERSION = re.compile(b"(?=[\\x01-\\x1f]" + re.escape(bytes((FORMAT_VERSION,))) + b")")
_WITH_VALUE = (RecordKind.ACCEPT, RecordKind.LEARNED, RecordKind.STORE)
_ZEROS = bytes(1 << 16)


class SalvagedRange(NamedTuple):
    """The ``items`` of a range in order, without CLOSE records. ``sound``: no corruption. ``known``: no holes."""

    items: list[LogRecord | Hole]
    records: int
    sound: bool
    known: bool


def salvage_range(
    view: memoryview, start: int, end: int, seed: int, segment: int, base: int, *, zeros_from: int | None = None
) -> SalvagedRange:
    """Read all records in [start, end) of a segment. They may end early, if only zeros follow ``zeros_from``.

    ``base`` is the log position of the segment's first byte. Raises CorgiError "unsupported-version".
    """
    found, place = decode_intact(view, start, end, seed, base)
    items: list[LogRecord | Hole] = [record for record in found if record.kind is not RecordKind.CLOSE]
    records, sound, known = len(found), True, True
    stop = end if zeros_from is None else zeros_from
    while place < stop:
        try:
            record, after = decode_record(view, place, end, seed, base)
        except Damage as damage:
            sound = known = False
            after = _next_record(view, place + ALIGNMENT, end, seed)
            items.append(Hole(segment, place, after, str(damage)))
        else:
            records += 1
            if isinstance(record, FaultyRecord):
                sound = False
                if record.kind in _WITH_VALUE:
                    items.append(record)
                else:
                    known = False
                    items.append(Hole(segment, place, after, f"a record of kind {record.kind.name} is damaged"))
            elif record.kind is not RecordKind.CLOSE:
                items.append(record)
        place = after
    return SalvagedRange(items, records, sound, known)


def content_end(view: memoryview, start: int, end: int) -> int:
    """Return the offset after the last nonzero byte in [start, end), or ``start`` if all are zero."""
    while end > start:
        begin = max(start, end - len(_ZEROS))
        chunk = bytes(view[begin:end])
        if chunk != _ZEROS[: end - begin]:
            return begin + len(chunk.rstrip(b"\0"))
        end = begin
    return start


def _next_record(view: memoryview, start: int, end: int, seed: int) -> int:
    """Return the offset of the next intact record header from ``start`` on, or ``end``."""
    for match in _KIND_AND_VERSION.finditer(view, min(start + _KIND_AT, end), end):
        at = match.start() - _KIND_AT
        if at % ALIGNMENT or at + RECORD_HEADER_BYTES > end:
            continue
        try:
            decode_record_header(view, at, end, seed)
        except Damage:
            continue
        return at
    return end
