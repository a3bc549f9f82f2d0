"""Encoding and decoding of the records in a Kafka RecordBatch v2.

aiokafka's compiled codec does the byte-level work; this module adds compression, checksums and limits. A batch is
decoded only after its checksum, counts and decompressed size are verified, so hostile input costs no more than the
caller allows. Offsets in an encoded batch start at 0 and are patched on read (``base/batches/batch.py``).
"""

import struct
from array import array
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import cache
from itertools import islice
from typing import NamedTuple

lazy import crc32c

from corgi.base.batches.batch import (
    ATTRIBUTE_CODEC,
    ATTRIBUTE_LOG_APPEND_TIME,
    ATTRIBUTE_TRANSACTIONAL,
    ATTRIBUTES_AT,
    CRC_FROM,
    HEADER,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
    BatchHeader,
    parse_header,
)
from corgi.base.batches.compiled_codec import CorruptRecordError, DecodedRecord, decoder, encoder
from corgi.base.batches.compression import codec_number, compress, decompress
from corgi.base.batches.odd_records import has_impossible_length, with_valid_names
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.limits import BATCH_BYTES_MAX

Header = tuple[str, bytes | None]
RecordFields = tuple[bytes | None, bytes | None, Sequence[Header], int]  # key, value, headers, timestamp ms

DECODED_BYTES_MAX = 8 * BATCH_BYTES_MAX  # maximum decompressed size of one batch
_DECODING_ERRORS = (CorruptRecordError, ValueError, OverflowError, MemoryError)
RECORD_BYTES_MIN = 7  # the seven one-byte fields of an empty record
RECORD_OVERHEAD_MAX = 31  # framing of a record without headers: varints for length, time, offset, key and value sizes
TIMESTAMP_MAX = 2**62  # keeps timestamp deltas within the format's 64 bits

_NO_HEADERS: list[Header] = []
_UNBOUNDED = 2**31 - 1
_CRC_AT = CRC_FROM - 4
PRODUCER = struct.Struct(">qhi")  # producer id, epoch, base sequence
PRODUCER_AT = 43  # offset of those fields in the header


class Record(NamedTuple):
    """A decoded record. ``timestamp`` is in ms since the Unix epoch. Key and value may be None."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: tuple[Header, ...]


class BatchBuilder:
    """Accumulates one partition's records into a batch of at most ``bytes_max`` bytes before compression.

    The first record is accepted regardless of size, so the caller must reject oversized records. Keys and values are
    bytes-like or None. Timestamps are in ms since the Unix epoch.
    """

    __slots__ = ("_append", "_builder", "_codec", "count")

    def __init__(self, bytes_max: int, codec: str = "none") -> None:
        self._codec = codec_number(codec)
        self._builder = encoder(MAGIC, 0, 0, -1, -1, -1, bytes_max)
        self._append = self._builder.append
        self.count = 0

    @property
    def size(self) -> int:
        """The current size of the batch in bytes, before compression."""
        return self._builder.size()

    def append(self, key: bytes | None, value: bytes | None, headers: Sequence[Header], timestamp: int) -> bool:
        """Add a record, or return False if it does not fit. Raises "invalid-argument"."""
        append = self._append
        try:
            if append(self.count, timestamp, key, value, headers if type(headers) is list else list(headers)) is None:
                return False
        except (TypeError, ValueError, OverflowError) as error:
            raise _refusal(key, value, headers, timestamp) from error
        self.count += 1
        return True

    def extend(self, records: Iterable[RecordFields]) -> int:
        """Add records until one does not fit, and return the number added. Raises "invalid-argument"."""
        append = self._append
        first = count = self.count
        for key, value, headers, timestamp in records:
            try:
                fields = headers if type(headers) is list else list(headers)
                if append(count, timestamp, key, value, fields) is None:
                    break
            except (TypeError, ValueError, OverflowError) as error:
                self.count = count
                raise _refusal(key, value, headers, timestamp) from error
            count += 1
        self.count = count
        return count - first

    def extend_values(self, values: Sequence[bytes | None], start: int, timestamp: int) -> int:
        """Add ``values[start:]`` without keys or headers until one does not fit, and return the number added."""
        append = self._append
        first = count = self.count
        headers = _NO_HEADERS
        for at in range(start, len(values)):
            try:
                if append(count, timestamp, None, values[at], headers) is None:
                    break
            except (TypeError, ValueError, OverflowError) as error:
                self.count = count
                raise _refusal(None, values[at], headers, timestamp) from error
            count += 1
        self.count = count
        return count - first

    def build(self, producer_id: int = -1, producer_epoch: int = -1, base_sequence: int = -1) -> Buffer:
        """Return the encoded batch, compressed if that makes it smaller.

        No records may be added afterwards, but ``build`` may be called again with another producer identity.
        """
        self._builder.set_producer_state(producer_id, producer_epoch, base_sequence)
        batch = self._builder.build()
        if self._codec:
            return _compressed(batch, self._codec)
        return batch


def encode_batch(
    records: Sequence[RecordFields],
    *,
    codec: str = "none",
    producer_id: int = -1,
    producer_epoch: int = -1,
    base_sequence: int = -1,
) -> bytes:
    """Encode ``records``, each (key, value, headers, timestamp ms), as one batch. Raises "invalid-argument"."""
    if not records:
        raise CorgiError("invalid-argument", "a batch must contain at least one record")
    builder = BatchBuilder(_UNBOUNDED, codec)
    builder.extend(records)
    return bytes(builder.build(producer_id, producer_epoch, base_sequence))


def restamped(
    batch: Buffer, producer_id: int, producer_epoch: int, base_sequence: int, *, transactional: bool = False
) -> bytearray:
    """Return a copy of an encoded batch with a new producer identity, optionally marked as transactional."""
    out = bytearray(batch)
    if transactional:
        out[ATTRIBUTES_AT] |= ATTRIBUTE_TRANSACTIONAL
    PRODUCER.pack_into(out, PRODUCER_AT, producer_id, producer_epoch, base_sequence)
    sign(out)
    return out


def without_records(batch: Buffer, positions: Container[int]) -> bytes:
    """Return a copy of a producer's own batch without the records at these positions. At least one must remain."""
    header = parse_header(batch)
    records = enumerate(read_batch(batch, bytes_max=_UNBOUNDED, checked=True))
    kept = [(one.key, one.value, one.headers, one.timestamp) for at, one in records if at not in positions]
    plain = encode_batch(
        kept, producer_id=header.producer_id, producer_epoch=header.producer_epoch, base_sequence=header.base_sequence
    )
    codec = header.attributes & ATTRIBUTE_CODEC
    return bytes(_compressed(bytearray(plain), codec)) if codec else plain


def set_append_time(batch: memoryview, time_ms: int) -> None:
    """Give all records of a writable batch this timestamp, as Kafka's LogAppendTime does. A placeholder is kept."""
    if len(batch) > HEADER_BYTES:
        header = parse_header(batch)
        attributes = header.attributes | ATTRIBUTE_LOG_APPEND_TIME
        HEADER.pack_into(batch, 0, *header._replace(attributes=attributes, max_timestamp=time_ms))
        sign(batch)


def encode_placeholder(header: BatchHeader) -> bytes:
    """Encode a batch header without records. It advances the producer's sequence for records stored elsewhere."""
    placeholder = header._replace(length=HEADER_BYTES - LENGTH_OVERHEAD, attributes=0, record_count=0)
    out = bytearray(HEADER.pack(*placeholder))
    sign(out)
    return bytes(out)


def decode_batch(batch: Buffer, *, bytes_max: int = DECODED_BYTES_MAX) -> list[Record]:
    """Decode the records of one batch, with offsets based on its header.

    Raises CorgiError "corrupt-batch" for a bad checksum, inconsistent counts, malformed records, or more than
    ``bytes_max`` bytes after decompression.
    """
    return [
        Record(record.offset, record.timestamp, record.key, record.value, tuple(record.headers))
        for record in read_batch(batch, bytes_max=bytes_max)
    ]


def decode_internal_batch(batch: Buffer, topic: str) -> list[Record]:
    """Decode a batch of an internal topic. Raises CorgiError "corrupt-batch" if it is compressed or damaged."""
    if parse_header(batch).attributes & ATTRIBUTE_CODEC:
        raise CorgiError("corrupt-batch", f"batches of {topic} must not be compressed")
    try:
        return decode_batch(batch)
    except CorgiError:
        raise CorgiError("corrupt-batch", f"a batch of {topic} does not decode") from None


def read_batch(
    batch: Buffer, *, bytes_max: int = DECODED_BYTES_MAX, checked: bool = False, lenient: bool = False
) -> list[DecodedRecord]:
    """Like ``decode_batch``, but return the codec's record objects. ``checked`` skips checksum verification.

    ``lenient`` also reads header names that are not UTF-8, which a plain topic may have. Apply rules never pass it.
    """
    plain = _uncompressed(batch, bytes_max, checked)
    try:
        return list(decoder(plain))
    except _DECODING_ERRORS as error:
        if lenient and isinstance(error, UnicodeDecodeError):
            return list(_decoded(with_valid_names(plain)))
        raise _damaged(error, plain) from None


def may_hold(batch: Buffer, some: bytes) -> bool:
    """Return whether a record may contain ``some``, without decoding. Always True for a compressed batch."""
    return bool(batch[ATTRIBUTES_AT] & ATTRIBUTE_CODEC) or some in bytes(batch)


def iter_batch(
    batch: Buffer, *, bytes_max: int = DECODED_BYTES_MAX, checked: bool = False, lenient: bool = False
) -> Iterator[DecodedRecord]:
    """Like ``read_batch``, but lazy: slower in total, and errors are raised during iteration."""
    yield from (_decoded_leniently if lenient else _decoded)(_uncompressed(batch, bytes_max, checked))


def _decoded(plain: Buffer) -> Iterator[DecodedRecord]:
    try:
        yield from decoder(plain)
    except _DECODING_ERRORS as error:
        raise _damaged(error, plain) from None


def _decoded_leniently(plain: Buffer) -> Iterator[DecodedRecord]:
    count = 0
    try:
        for record in decoder(plain):
            yield record
            count += 1
    except UnicodeDecodeError:
        yield from islice(_decoded(with_valid_names(plain)), count, None)
    except _DECODING_ERRORS as error:
        raise _damaged(error, plain) from None


def _damaged(error: Exception, plain: Buffer) -> Exception:
    """Return the error for a failure of the codec. A true lack of memory says nothing about the batch."""
    if isinstance(error, MemoryError):
        if not has_impossible_length(plain):
            return error
        error = ValueError("a record states a length that exceeds the batch")
    return CorgiError("corrupt-batch", f"the records of a batch are damaged: {error}")


class OpenBatch:
    """A stored batch, verified and decompressed once, whose records can be inspected and then filtered."""

    __slots__ = ("_codec", "_ends", "_plain", "header")

    def __init__(self, batch: Buffer, *, bytes_max: int = DECODED_BYTES_MAX) -> None:
        """Raises CorgiError "corrupt-batch" in the same cases as ``decode_batch``."""
        self._plain = _uncompressed(batch, bytes_max, checked=False)
        self.header = parse_header(self._plain)
        self._codec = parse_header(batch).attributes & ATTRIBUTE_CODEC
        self._ends: array[int] | None = None

    @property
    def length(self) -> int:
        """The uncompressed size in bytes."""
        return len(self._plain)

    def __iter__(self) -> Iterator[DecodedRecord]:
        """Iterate over the codec's record objects, with offsets based on the header. Raises "corrupt-batch"."""
        return _decoded(self._plain)

    def lenient(self) -> Iterator[DecodedRecord]:
        """Iterate likewise, but also read header names that are not UTF-8."""
        return _decoded_leniently(self._plain)

    def only(self, kept: Sequence[bool]) -> bytes:
        """Return a batch of the records whose flag in ``kept`` is true.

        Record bytes are copied unchanged. The base offset, last offset delta, timestamps and producer are preserved, so
        the batch covers the same offsets as before, as with Kafka's log cleaner (KIP-98).
        """
        return self.pick([place for place, keep in enumerate(kept) if keep])

    def pick(self, places: Sequence[int]) -> bytes:
        """Like ``only``, but select the records by index, in ascending order."""
        plain = self._plain
        ends = self._ends or self._find_ends()
        if places and places[-1] - places[0] + 1 == len(places):
            parts = [plain[ends[places[0]] : ends[places[-1] + 1]]]
        else:
            parts = [plain[ends[place] : ends[place + 1]] for place in places]
        size = HEADER_BYTES + sum(map(len, parts))
        header = self.header._replace(length=size - LENGTH_OVERHEAD, record_count=len(places))
        out = bytearray(b"".join((HEADER.pack(*header), *parts)))
        sign(out)
        return bytes(_compressed(out, self._codec) if self._codec else out)

    def _find_ends(self) -> array[int]:
        """Return the record boundaries: the end of the header, then the end of each record."""
        plain, records, sizes = bytes(self._plain), range(self.header.record_count), _short_record_sizes()
        at = HEADER_BYTES
        found = [at]
        for _ in records:
            try:
                at += sizes[plain[at]][plain[at + 1]]
            except IndexError:
                at = _record_end(plain, at)
            found.append(at)
        ends = self._ends = array("I", found)
        return ends


@cache
def _short_record_sizes() -> list[Sequence[int]]:
    """Return the sizes of records by their first two bytes, for those whose length needs no further byte."""
    one_byte = [bytes([1 + (first >> 1)]) * 256 for first in range(0x80)]
    two_bytes = [array("H", range(2 + (first >> 1), 2 + (0x80 << 6), 1 << 6)) for first in range(0x80)]
    return [*one_byte, *two_bytes]


def _record_end(plain: bytes, at: int) -> int:
    """Return the end of the record at ``at``, which starts with its length as a non-negative zigzag varint."""
    length = shift = 0
    while True:
        byte = plain[at]
        at += 1
        length |= (byte & 0x7F) << shift
        if byte < 0x80:
            return at + (length >> 1)
        shift += 7


def _compressed(batch: bytearray, codec: int) -> Buffer:
    view = memoryview(batch)
    data = compress(codec, view[HEADER_BYTES:])
    if len(data) >= len(batch) - HEADER_BYTES:
        return batch
    fields = list(parse_header(batch))
    fields[1] = HEADER_BYTES - LENGTH_OVERHEAD + len(data)
    fields[5] |= codec
    out = bytearray(HEADER.pack(*fields))
    out += data
    sign(out)
    return out


def sign(batch: bytearray | memoryview) -> None:
    """Compute the checksum of a batch and write it into the header."""
    crc = crc32c.crc32c(memoryview(batch)[CRC_FROM:])
    batch[_CRC_AT:CRC_FROM] = crc.to_bytes(4, "big")


def _uncompressed(batch: Buffer, bytes_max: int, checked: bool) -> Buffer:
    """Verify the batch and return it with its records decompressed."""
    size = len(batch)
    if size < HEADER_BYTES:
        raise CorgiError("corrupt-batch", f"the batch has {size} bytes; the minimum is {HEADER_BYTES}")
    header = parse_header(batch)
    if header.magic != MAGIC or header.length + LENGTH_OVERHEAD != size:
        raise CorgiError("corrupt-batch", f"{size} bytes do not hold exactly one batch of format {MAGIC}")
    view = memoryview(batch)
    if not checked and crc32c.crc32c(view[CRC_FROM:]) != header.crc:
        raise CorgiError("corrupt-batch", "the checksum does not match")
    codec = header.attributes & ATTRIBUTE_CODEC
    records: Buffer = view[HEADER_BYTES:]
    if codec:
        records = decompress(codec, records, bytes_max)
    elif len(records) > bytes_max:
        raise CorgiError("corrupt-batch", f"a batch holds more than {bytes_max} bytes")
    if not 0 <= header.record_count * RECORD_BYTES_MIN <= len(records):
        raise CorgiError("corrupt-batch", f"{header.record_count} records cannot fit in {len(records)} bytes")
    if not codec:
        return batch
    plain = header._replace(attributes=header.attributes & ~ATTRIBUTE_CODEC)
    return b"".join((HEADER.pack(*plain), records))


def _refusal(key: object, value: object, headers: object, timestamp: object) -> CorgiError:
    """Return the error that explains why the codec rejected a record."""
    for name, field in (("key", key), ("value", value)):
        if field is not None and not isinstance(field, (bytes, bytearray, memoryview)):
            return CorgiError("invalid-argument", f"a {name} must be bytes, not {type(field).__name__}")
    if not isinstance(timestamp, int) or not 0 <= timestamp < TIMESTAMP_MAX:
        return CorgiError("invalid-argument", f"a timestamp must be in milliseconds since 1970, not {timestamp!r}")
    return CorgiError("invalid-argument", f"headers must be pairs of str and bytes or None, not {headers!r}")


__all__ = [
    "DECODED_BYTES_MAX",
    "BatchBuilder",
    "Header",
    "OpenBatch",
    "Record",
    "RecordFields",
    "decode_batch",
    "encode_batch",
    "encode_placeholder",
    "iter_batch",
    "read_batch",
    "restamped",
    "set_append_time",
    "sign",
]
