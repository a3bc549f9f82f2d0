"""A record batch codec in plain Python, which ``compiled_codec`` falls back on.

It has the interface of the compiled codec, and writes the same bytes (Kafka RecordBatch v2, KIP-98). It handles only
uncompressed batches, and verifies no checksum: ``base/records`` does both.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from dataclasses import dataclass

import crc32c

from corgi.base.batch import (
    ATTRIBUTE_LOG_APPEND_TIME,
    ATTRIBUTE_TRANSACTIONAL,
    CRC_FROM,
    HEADER,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    parse_header,
)
from corgi.base.command import Buffer

_VARINT_BITS_MAX = 64


class CorruptRecordException(ValueError):
    """The records of a batch are malformed."""


@dataclass(slots=True)
class Record:
    """A decoded record."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]


class DefaultRecordBatch:
    """Decodes the records of a batch during iteration. Raises ``CorruptRecordException``."""

    def __init__(self, buffer: Buffer) -> None:
        self._data = bytes(buffer)
        self._at = HEADER_BYTES
        if len(self._data) < HEADER_BYTES:
            raise CorruptRecordException("the header is incomplete")

    def __iter__(self) -> Iterator[Record]:
        header = parse_header(self._data)
        for _ in range(header.record_count):
            end = self._number() + self._at
            self._number()  # attributes, unused
            timestamp, offset = header.base_timestamp + self._number(), header.base_offset + self._number()
            if header.attributes & ATTRIBUTE_LOG_APPEND_TIME:
                timestamp = header.max_timestamp
            key, value, count = self._field(), self._field(), self._number()
            headers = [(self._name(), self._field()) for _ in range(count)]
            if count < 0 or self._at != end:
                raise CorruptRecordException("a record's fields do not match its length")
            yield Record(offset, timestamp, key, value, headers)
        if self._at != len(self._data):
            raise CorruptRecordException("there are bytes after the last record")

    def _number(self) -> int:
        """Read a zigzag varint."""
        number = shift = 0
        while self._at < len(self._data) and shift < _VARINT_BITS_MAX:
            byte = self._data[self._at]
            self._at += 1
            number |= (byte & 0x7F) << shift
            if byte < 0x80:
                return (number >> 1) ^ -(number & 1)
            shift += 7
        raise CorruptRecordException("a number is incomplete or too long")

    def _field(self) -> bytes | None:
        length = self._number()
        if length < 0:
            return None
        self._at += length
        if self._at > len(self._data):
            raise CorruptRecordException("a field is longer than its batch")
        return self._data[self._at - length : self._at]

    def _name(self) -> str:
        name = self._field()
        if name is None:
            raise CorruptRecordException("a header has no name")
        return name.decode()


class DefaultRecordBatchBuilder:
    """Builds one batch. The record with offset 0 is accepted regardless of ``batch_size``."""

    def __init__(
        self,
        magic: int,
        compression_type: int,
        is_transactional: int,
        producer_id: int,
        producer_epoch: int,
        base_sequence: int,
        batch_size: int,
    ) -> None:
        assert not compression_type
        self._magic = magic
        self._attributes = ATTRIBUTE_TRANSACTIONAL if is_transactional else 0
        self._producer = producer_id, producer_epoch, base_sequence
        self._bytes_max = batch_size
        self._out = bytearray(HEADER_BYTES)
        self._count = self._last_offset = 0
        self._first_ms = self._newest_ms = -1

    def append(
        self,
        offset: int,
        timestamp: int,
        key: Buffer | None,
        value: Buffer | None,
        headers: list[tuple[str, bytes | None]],
    ) -> bool | None:
        """Add a record, or return None if it does not fit. Raises TypeError, ValueError or OverflowError."""
        _varint(timestamp)  # checks the type and range
        first_ms = self._first_ms if self._count else timestamp
        parts = [b"\0", _varint(timestamp - first_ms), _varint(offset), _field(key), _field(value)]
        parts.append(_varint(len(headers)))
        for name, header_value in headers:
            parts += _field(str.encode(name)), _field(header_value)
        record = _field(b"".join(parts))
        if offset and len(self._out) + len(record) >= self._bytes_max:
            return None
        self._out += record
        self._newest_ms = max(self._newest_ms, timestamp) if self._count else timestamp
        self._first_ms, self._last_offset = first_ms, offset
        self._count += 1
        return True

    def set_producer_state(self, producer_id: int, producer_epoch: int, base_sequence: int) -> None:
        self._producer = producer_id, producer_epoch, base_sequence

    def size(self) -> int:
        return len(self._out)

    def build(self) -> bytearray:
        out = self._out
        HEADER.pack_into(
            out, 0, 0, len(out) - LENGTH_OVERHEAD, -1, self._magic, 0, self._attributes, self._last_offset,
            self._first_ms, self._newest_ms, *self._producer, self._count,
        )  # fmt: skip
        out[CRC_FROM - 4 : CRC_FROM] = crc32c.crc32c(bytes(out[CRC_FROM:])).to_bytes(4, "big")
        return out


def _varint(number: int) -> bytes:
    rest = (operator.index(number) << 1) ^ (number >> 63)
    if rest >> _VARINT_BITS_MAX:
        raise OverflowError(f"{number} needs more than 64 bits")
    out = bytearray()
    while rest >= 0x80:
        out.append(rest & 0x7F | 0x80)
        rest >>= 7
    out.append(rest)
    return bytes(out)


def _field(data: Buffer | None) -> bytes:
    return b"\x01" if data is None else _varint(memoryview(data).nbytes) + data
