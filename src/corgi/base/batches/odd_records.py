"""Records that the compiled codec cannot read, or cannot judge. They are rare, so Python walks their fields.

Kafka stores header names that are not UTF-8, and its Java client reads them. A length near 2**63 overflows the codec's
check of its bounds, so the codec tries to allocate that much.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from corgi.base.batches.batch import HEADER_BYTES, parse_header
from corgi.base.cluster.command import Buffer


def with_valid_names(plain: Buffer) -> bytearray:
    """Return a copy of an uncompressed batch with "?" for each invalid byte of a header name.

    No length changes. The checksum is not renewed, and malformed records are left for the codec to report.
    """
    out = bytearray(plain)
    for start, end, is_name in _fields(plain):
        if is_name:
            out[start:end] = out[start:end].decode(errors="surrogateescape").encode(errors="replace")
    return out


def has_impossible_length(plain: Buffer) -> bool:
    """Return whether a key, a value or a header of an uncompressed batch would end after the batch."""
    return any(field.end > len(plain) for field in _fields(plain))


class _Field(NamedTuple):
    start: int
    end: int
    is_name: bool = False


def _fields(plain: Buffer) -> Iterator[_Field]:
    """Yield the keys, values, header names and header values, up to the first malformed one."""
    at = HEADER_BYTES
    with suppress(IndexError):
        for _ in range(parse_header(plain).record_count):
            at = _read_size(plain, at)[1] + 1  # the record's length and attributes
            for _ in ("timestamp", "offset"):
                at = _read_size(plain, at)[1]
            for _ in ("key", "value"):
                yield (field := _read_field(plain, at))
                at = field.end
            headers, at = _read_size(plain, at)
            for number in range(2 * headers):
                yield (field := _read_field(plain, at, is_name=number % 2 == 0))
                at = field.end


def _read_field(data: Buffer, at: int, *, is_name: bool = False) -> _Field:
    size, start = _read_size(data, at)
    return _Field(start, start + size, is_name)


def _read_size(data: Buffer, at: int) -> tuple[int, int]:
    """Return the zigzag varint at ``at``, or 0 if it is negative, and the position after it. Raises IndexError."""
    value = 0
    for count in range(10):
        value |= (data[at + count] & 0x7F) << 7 * count
        if data[at + count] < 0x80:
            return 0 if value & 1 else value >> 1, at + count + 1
    raise IndexError(at)
