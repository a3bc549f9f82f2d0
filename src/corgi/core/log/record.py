"""Binary format of the write-ahead log: segment headers, batch headers and records (ADR 1).

This module covers only layouts and checksums. ``log.writer`` decides when to write, and ``log.recovery`` interprets
corruption. All integers are big-endian. Every checksum after the segment header is seeded with the segment's number and
salt, so neither the old contents of a recycled file nor a payload that imitates the format can pass as a batch.
"""

import struct
from typing import NamedTuple

import crc32c

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Position, Slot
from corgi.base.ports import FaultyRecord, LogRecord, RecordKind

SEGMENT_MAGIC = b"CORGIWAL"
SEGMENT_HEADER = struct.Struct(">8sHHI16sQIQQI")
SEGMENT_HEADER_BYTES = SEGMENT_HEADER.size  # 64
DATA_FROM = 4096  # offset of a segment's first batch; the header is padded up to here
BATCH_MAGIC = b"CWSB"
BATCH_HEADER = struct.Struct(">4sBBHQQQIIII")
BATCH_HEADER_BYTES = BATCH_HEADER.size  # 48
RECORD_HEADER = struct.Struct(">IIBBHIQQQ")
RECORD_HEADER_BYTES = RECORD_HEADER.size  # 40
ALIGNMENT = 8
FORMAT_VERSION = 2  # of segments, batches and records
SECOND_HEADER_AT = 2048  # the segment header is stored twice in the first page, in distant sectors
NO_GROUP = GroupId(0xFFFF)  # group id of node-level records

FLAG_SEALS = 1  # batch header flag: the next batch is in the next segment

_CRC = struct.Struct(">I")
_RECORD_START = struct.Struct(">IIBBH")
_RECORD_REST = struct.Struct(">QQQ")
_SEED = struct.Struct(">QQ")
PADDING = tuple(bytes(-length % ALIGNMENT) for length in range(ALIGNMENT))
_KINDS = {int(kind): kind for kind in RecordKind}

assert SEGMENT_HEADER_BYTES == 64
assert BATCH_HEADER_BYTES == 48
assert RECORD_HEADER_BYTES == 40
assert _RECORD_START.size + _CRC.size + _RECORD_REST.size == RECORD_HEADER_BYTES
assert SEGMENT_HEADER_BYTES <= SECOND_HEADER_AT <= DATA_FROM - SEGMENT_HEADER_BYTES
assert DATA_FROM % ALIGNMENT == BATCH_HEADER_BYTES % ALIGNMENT == RECORD_HEADER_BYTES % ALIGNMENT == 0


class LogIdentity(NamedTuple):
    """The owner of a log: cluster id (16 bytes) and node id."""

    cluster: bytes
    node: NodeId


class SegmentHeader(NamedTuple):
    """A decoded segment header. ``salt`` is chosen at random when the segment is created."""

    number: int
    segment_bytes: int
    salt: int


class BatchHeader(NamedTuple):
    """``synced`` is the position below which everything was durable when the batch was written."""

    flags: int
    segment: int
    number: int
    synced: Position
    records_bytes: int
    records: int


class Damage(Exception):
    """The bytes violate the log format. The message gives the reason."""


def encode_segment_header(identity: LogIdentity, number: int, segment_bytes: int, salt: int) -> bytes:
    """Return the first 4096 bytes of a segment. The rest of a new segment is zeros."""
    version = FORMAT_VERSION
    fields = SEGMENT_HEADER.pack(
        SEGMENT_MAGIC, version, 0, identity.node, identity.cluster, number, segment_bytes, salt, 0, 0
    )[: -_CRC.size]
    header = fields + _CRC.pack(crc32c.crc32c(fields))
    return (header.ljust(SECOND_HEADER_AT, b"\0") + header).ljust(DATA_FROM, b"\0")


def decode_segment_header(buffer: Buffer, identity: LogIdentity) -> SegmentHeader:
    """Decode the header from a segment's first page, falling back to the second copy.

    Raises Damage if both copies are corrupt, or CorgiError "unsupported-version" or "wrong-cluster".
    """
    try:
        return _decode_segment_header(buffer, 0, identity)
    except Damage as damage:
        try:
            return _decode_segment_header(buffer, SECOND_HEADER_AT, identity)
        except Damage:
            raise damage from None


def _decode_segment_header(buffer: Buffer, at: int, identity: LogIdentity) -> SegmentHeader:
    if len(buffer) < at + SEGMENT_HEADER_BYTES:
        raise Damage("the file ends inside the segment header")
    magic, version, _, node, cluster, number, segment_bytes, salt, _, crc = SEGMENT_HEADER.unpack_from(buffer, at)
    if magic != SEGMENT_MAGIC:
        raise Damage("the segment header has the wrong magic")
    if crc32c.crc32c(buffer[at : at + SEGMENT_HEADER_BYTES - _CRC.size]) != crc:
        raise Damage("the segment header fails its checksum")
    if version != FORMAT_VERSION:
        raise CorgiError("unsupported-version", f"log segment {number} has format {version}, not {FORMAT_VERSION}")
    if cluster != identity.cluster:
        raise CorgiError(
            "wrong-cluster",
            f"log segment {number} belongs to cluster {cluster.hex()}, this node to {identity.cluster.hex()}",
        )
    if node != identity.node:
        raise CorgiError("wrong-cluster", f"log segment {number} belongs to node {node}, this is {identity.node}")
    return SegmentHeader(number, segment_bytes, salt)


def segment_seed(number: int, salt: int) -> int:
    """Return the seed of all checksums in the segment."""
    return crc32c.crc32c(_SEED.pack(number, salt))


def padded(length: int) -> int:
    """Round ``length`` up to the record alignment."""
    return length + (-length % ALIGNMENT)


def padding(length: int) -> bytes:
    """Return the zero padding that follows a record of ``length`` bytes."""
    return PADDING[length % ALIGNMENT]


def encode_batch_header(header: BatchHeader, seed: int) -> bytes:
    flags, segment, number, synced, records_bytes, records = header
    fields = BATCH_HEADER.pack(
        BATCH_MAGIC, FORMAT_VERSION, flags, 0, segment, number, synced, records_bytes, records, 0, 0
    )[: -_CRC.size]
    return fields + _CRC.pack(crc32c.crc32c(fields, seed))


def decode_batch_header(buffer: Buffer, at: int, seed: int) -> BatchHeader:
    """Decode the batch header at offset ``at``. Raises Damage."""
    if at + BATCH_HEADER_BYTES > len(buffer):
        raise Damage("the segment ends inside a batch header")
    magic, version, flags, _, segment, number, synced, records_bytes, records, _, crc = BATCH_HEADER.unpack_from(
        buffer, at
    )
    if magic != BATCH_MAGIC:
        raise Damage("no batch header was found")
    if crc32c.crc32c(buffer[at : at + BATCH_HEADER_BYTES - _CRC.size], seed) != crc:
        raise Damage("the batch header fails its checksum")
    if version != FORMAT_VERSION:
        raise CorgiError("unsupported-version", f"a batch in log segment {segment} has format {version}")
    return BatchHeader(flags, segment, number, Position(synced), records_bytes, records)


def encode_record_header(record: LogRecord, seed: int) -> bytes:
    """Encode the 40-byte header of a record.

    The header has its own checksum, so group, slot, ballot and length stay trustworthy if the payload is corrupt.
    """
    payload = record.payload
    crc = crc32c.crc32c(payload, seed) if payload else seed
    start = _RECORD_START.pack(RECORD_HEADER_BYTES + len(payload), crc, record.kind, FORMAT_VERSION, record.group)
    rest = _RECORD_REST.pack(record.ballot, record.slot, record.commit)
    return start + _CRC.pack(crc32c.crc32c(rest, crc32c.crc32c(start, seed))) + rest


class RecordHeader(NamedTuple):
    """A decoded record header. ``length`` and the seeded ``crc`` are those of the payload."""

    length: int
    crc: int
    kind: RecordKind
    group: GroupId
    ballot: Ballot
    slot: Slot
    commit: Slot


def decode_record_header(buffer: Buffer, at: int, end: int, seed: int) -> RecordHeader:
    """Decode the header at ``at`` of a record that must end by ``end``.

    Raises Damage, or CorgiError "unsupported-version".
    """
    if at + RECORD_HEADER_BYTES > end:
        raise Damage("a batch ends inside a record header")
    length, crc, kind, version, group, header_crc, ballot, slot, commit = RECORD_HEADER.unpack_from(buffer, at)
    rest_at = at + _RECORD_START.size + _CRC.size
    start_crc = crc32c.crc32c(buffer[at : at + _RECORD_START.size], seed)
    if crc32c.crc32c(buffer[rest_at : at + RECORD_HEADER_BYTES], start_crc) != header_crc:
        raise Damage("a record header fails its checksum")
    if version != FORMAT_VERSION:
        raise CorgiError("unsupported-version", f"a log record of kind {kind} has format {version}")
    try:
        known = RecordKind(kind)
    except ValueError:
        raise CorgiError("unsupported-version", f"log record kind {kind} is not supported by this release") from None
    if length < RECORD_HEADER_BYTES or at + padded(length) > end:
        raise Damage(f"a record declares {length} bytes, but {end - at} remain in its batch")
    header = (length - RECORD_HEADER_BYTES, crc, known, GroupId(group), Ballot(ballot), Slot(slot), Slot(commit))
    return RecordHeader(*header)


def payload_is_intact(payload: Buffer, header: RecordHeader, seed: int) -> bool:
    """Return whether ``payload`` matches the length and checksum in ``header``."""
    return len(payload) == header.length and (crc32c.crc32c(payload, seed) if payload else seed) == header.crc


def check_in_place(page: Buffer, found: Buffer, payload: Buffer, identity: LogIdentity, number: int) -> None:
    """Check that ``payload`` may be rewritten in place. Raises Damage if not, or CorgiError like the decoders.

    ``page`` is the first page of segment ``number``, and ``found`` is the record header on disk before the payload.
    """
    seed = segment_seed(number, decode_segment_header(page, identity).salt)
    if len(found) < RECORD_HEADER_BYTES:
        raise Damage("the file is truncated")
    header = decode_record_header(found, 0, RECORD_HEADER_BYTES + padded(len(payload)), seed)
    if not payload_is_intact(payload, header, seed):
        raise Damage("the payload does not match the record header")


def decode_intact(buffer: Buffer, at: int, end: int, seed: int, base: int) -> tuple[list[LogRecord], int]:
    """Decode records from ``at`` up to the first corrupt or unknown one. Return them and the offset reached.

    This takes a third of the time of repeated ``decode_record`` calls, and a restart reads millions of records.
    """
    found: list[LogRecord] = []
    crc_of, unpack, rest_at = crc32c.crc32c, RECORD_HEADER.unpack_from, _RECORD_START.size + _CRC.size
    while at + RECORD_HEADER_BYTES <= end:
        length, crc, kind, version, group, header_crc, ballot, slot, commit = unpack(buffer, at)
        payload_at, after = at + RECORD_HEADER_BYTES, at + length + (-length % ALIGNMENT)
        start_crc = crc_of(buffer[at : at + _RECORD_START.size], seed)
        if (
            crc_of(buffer[at + rest_at : payload_at], start_crc) != header_crc
            or version != FORMAT_VERSION
            or kind not in _KINDS
            or length < RECORD_HEADER_BYTES
            or after > end
        ):
            break
        payload = bytes(buffer[payload_at : at + length])
        if (crc_of(payload, seed) if payload else seed) != crc:
            break
        record = LogRecord(_KINDS[kind], group, ballot, slot, commit, payload)
        record.position = Position(base + payload_at)
        found.append(record)
        at = after
    return found, at


def decode_record(buffer: Buffer, at: int, end: int, seed: int, base: int) -> tuple[LogRecord, int]:
    """Decode the record at ``at`` in a batch that ends at ``end``. Return it and the offset of the next record.

    The payload is copied from ``buffer``. A corrupt payload gives a FaultyRecord, and a corrupt header raises Damage.
    ``base`` is the log position of the buffer's first byte.
    """
    header = decode_record_header(buffer, at, end, seed)
    length, _, kind, group, ballot, slot, commit = header
    payload_at = at + RECORD_HEADER_BYTES
    payload = bytes(buffer[payload_at : payload_at + length])
    if payload_is_intact(payload, header, seed):
        record = LogRecord(kind, group, ballot, slot, commit, payload)
    else:
        record = FaultyRecord(kind, group, ballot, slot, commit, length)
    record.position = Position(base + payload_at)
    return record, at + padded(RECORD_HEADER_BYTES + length)
