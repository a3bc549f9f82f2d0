"""Header names that are not UTF-8. Kafka stores them, and its Java client reads them, but the compiled codec cannot."""

from contextlib import suppress

from corgi.base.batches.batch import HEADER_BYTES, parse_header
from corgi.base.cluster.command import Buffer


def with_valid_names(plain: Buffer) -> bytearray:
    """Return a copy of an uncompressed batch with "?" for each invalid byte of a header name.

    No length changes. The checksum is not renewed, and malformed records are left for the codec to report.
    """
    out, at = bytearray(plain), HEADER_BYTES
    with suppress(IndexError):
        for _ in range(parse_header(out).record_count):
            at = _read_size(out, at)[1] + 1  # the record's length and attributes
            for _ in ("timestamp", "offset"):
                at = _read_size(out, at)[1]
            for _ in ("key", "value"):
                at = sum(_read_size(out, at))
            headers, at = _read_size(out, at)
            for _ in range(headers):
                size, at = _read_size(out, at)
                out[at : at + size] = out[at : at + size].decode(errors="surrogateescape").encode(errors="replace")
                at = sum(_read_size(out, at + size))
    return out


def _read_size(data: bytearray, at: int) -> tuple[int, int]:
    """Return the zigzag varint at ``at``, or 0 if it is negative, and the position after it. Raises IndexError."""
    value = 0
    for count in range(10):
        value |= (data[at + count] & 0x7F) << 7 * count
        if data[at + count] < 0x80:
            return 0 if value & 1 else value >> 1, at + count + 1
    raise IndexError(at)
