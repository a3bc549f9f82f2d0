"""Binary format of Paxos values and commands.

A value is the content of one slot: a list of commands. A command comes from one client request and is the unit of
atomicity, rejection and deduplication. Format version 1, all integers big-endian (ADR 1):

    value    version u8 | flags u8 | writer u16 | commands u32 | timestamp_ms i64 | crc32c u32 | passed_ms u32 |
             commands…
    command  version u8 | kind u8 | flags u16 | length u32 | origin u64 | counter u64 | resolved u64 | body
    DATA     guards u16 | records u16 | appends u32 | guards… | records… | (topic u32, partition u32, length u32)… |
             batches…
    fenced   a command with FLAG_FENCED ends with its leader's ballot u64, after the body (feature level 4)
    guard, record   kind u8 | version u8 | reserved u16 | length u32 | msgpack

The CRC covers the whole value except the CRC field. It protects the value end to end, from the proposing node to every
disk and back. A value without commands is a no-op.

``passed_ms`` is the leader's monotonic time since the previous value. It counts only while the values of the ballot
that ``writer`` names follow each other. Both are 0 below feature level 5.
"""

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

lazy import crc32c

from corgi.base.errors import CorgiError
from corgi.base.ids import Origin, TopicId
from corgi.base.support.tuples import new

Buffer = bytes | bytearray | memoryview

VALUE_HEADER = struct.Struct(">BBHIqII")
VALUE_HEADER_BYTES = VALUE_HEADER.size  # 24
_VALUE_START = struct.Struct(">BBHIq")  # the fields before the CRC
_VALUE_CRC = struct.Struct(">I")
_VALUE_PASSED = struct.Struct(">I")
PASSED_MS_MAX = 2**32 - 1
_WRITERS = 65_521  # a prime
NO_WRITER = 0  # the ``writer`` of a value that carries no time
ANY_WRITER = 65_535  # the ``writer`` of the value that begins a term
COMMAND_HEADER = struct.Struct(">BBHIQQQ")
COMMAND_HEADER_BYTES = COMMAND_HEADER.size  # 32
DATA_HEADER = struct.Struct(">HHI")
APPEND_ENTRY = struct.Struct(">III")
ITEM_HEADER = struct.Struct(">BBHI")
ITEM_HEADER_BYTES = ITEM_HEADER.size
_ONE_APPEND = struct.Struct(">HHIIII")  # DATA header and a table of one entry
FORMAT_VERSION = 1
FLAG_FENCED = 2  # command flag: refuse the command if a leader with a higher ballot has begun
FENCE = struct.Struct(">Q")


class CommandKind(IntEnum):
    """Command types. The numbers are stored on disk and never change. A type without an apply rule is rejected."""

    DATA = 1  # guards, records, appends
    EPOCH = 2  # a new leader's first command; increments the group's leader epoch
    TICK = 3  # records the time
    PARTITION_OPEN = 4
    PARTITION_CLOSE = 5
    OWNER = 6  # sets the owner of a partition in a consumer group
    TRANSACTION_OPEN = 7  # lets a producer append to these partitions in its transaction
    MARKER = 8  # commits or aborts a transaction
    RECONFIGURE = 9  # changes the replica set; the only command in its value (base.replica_sets)
    FEATURE_LEVEL = 10  # switches the apply rules to this feature level
    LOG_START = 11  # retention
    PRODUCERS_EXPIRED = 12  # producer ids below this one that have no state are expired
    BARRIER = 13  # no effect; orders a linearizable read in the log
    COMPACTED = 14  # replaces batches with their compacted versions
    LOG_TIME = 15  # resets log time after it ran ahead (feature levels 2 to 4)
    SPOOLED = 16  # batches that a node accepted without a quorum (feature level 2)
    TRIM_SETTLED = 17  # moves log starts over messages that all declared groups have settled (feature level 3)
    RECLAIM = 18  # drops, rewrites or moves batches of a topic with cleanup=settled (feature level 3)
    USERS = 19  # changes the user directory and appends to `__audit` (feature level 3)
    CUT = 21  # one of the two barriers of a backup's cut (feature level 3)
    RESUME = 22  # resumes retention and timers after a restore (feature level 3)
    MIRRORED = 25  # batches at given offsets and copied cursors, for mirrored topics (feature level 4)
    COORDINATOR = 26  # records a coordinator's term, which fences the transfers of earlier ones (feature level 5)
    CHUNKED = 30  # replaces consecutive batches of a partition with one chunk (feature level 5)
    COPIED_JOBS = 31  # the job state that mirrored partitions have in their primary (feature level 5)
    OFFLOADED = 32  # replaces consecutive batches of a partition with an object in object storage (feature level 5)
    OWNERSHIP = 33  # changes the object store's owner, its location or its declared losses (feature level 6)
    CURSOR_PAGE = 34  # adds a page to a consumer group's cursor (feature level 12)


class Command(NamedTuple):
    """A decoded command. ``body`` is a slice of the enclosing value."""

    kind: int
    origin: Origin
    counter: int
    resolved: int  # the origin has the results of all lower counters, so those can be discarded
    body: memoryview
    body_at: int  # offset of the body within the value


class Item(NamedTuple):
    """A guard or a record inside a DATA command."""

    kind: int
    version: int
    body: memoryview


class Append(NamedTuple):
    """One record batch for one partition, given as an offset into the value to avoid a copy."""

    topic: TopicId
    partition: int
    at: int
    length: int


class Data(NamedTuple):
    guards: Sequence[Item]
    records: Sequence[Item]
    appends: Sequence[Append]


class SplitBody:
    """The body of a command in pieces, which are joined only with its header. That saves a copy of large batches."""

    __slots__ = ("parts",)

    def __init__(self, parts: Sequence[Buffer]) -> None:
        self.parts = parts

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    def __bytes__(self) -> bytes:
        return b"".join(self.parts)


Body = Buffer | SplitBody


def same_bytes(one: Buffer, other: Buffer) -> bool:
    """Compare two buffers. ``==`` is 30 times slower if either is a memoryview: 33 ms for 7.5 MB."""
    if one is other:
        return True
    return len(one) == len(other) and (one if isinstance(one, bytes) else bytes(one)).startswith(other)


def encode_command(kind: int, origin: Origin, counter: int, resolved: int, body: Body, flags: int = 0) -> bytes:
    length = COMMAND_HEADER_BYTES + len(body)
    header = COMMAND_HEADER.pack(FORMAT_VERSION, kind, flags, length, origin, counter, resolved)
    if isinstance(body, SplitBody):
        return b"".join((header, *body.parts))
    return b"".join((header, body))


def encode_data(
    appends: Sequence[tuple[TopicId, int, Buffer]],
    guards: Sequence[tuple[int, bytes]] = (),
    records: Sequence[tuple[int, bytes]] = (),
) -> bytes:
    """Encode the body of a DATA command.

    Guards and records are (kind, msgpack bytes). Appends are (topic, partition, batch).
    """
    parts: list[Buffer] = [DATA_HEADER.pack(len(guards), len(records), len(appends))]
    for kind, body in (*guards, *records):
        parts.append(ITEM_HEADER.pack(kind, FORMAT_VERSION, 0, len(body)))
        parts.append(body)
    pack = APPEND_ENTRY.pack
    parts.extend([pack(topic, partition, len(batch)) for topic, partition, batch in appends])
    parts.extend([batch for _, _, batch in appends])
    return b"".join(parts)


def encode_append(topic: TopicId, partition: int, batch: Buffer) -> bytes:
    """Encode the body of a DATA command that holds a single batch, the common case."""
    return b"".join((_ONE_APPEND.pack(0, 0, 1, topic, partition, len(batch)), batch))


def split_appends(appends: Sequence[tuple[TopicId, int, Buffer]]) -> SplitBody:
    """Like ``encode_data`` for appends alone, without copying them. They must not change until it is submitted."""
    table = [APPEND_ENTRY.pack(topic, partition, len(batch)) for topic, partition, batch in appends]
    batches = [batch for _, _, batch in appends]
    return SplitBody([DATA_HEADER.pack(0, 0, len(appends)), *table, *batches])


def writer_of(ballot: int) -> int:
    """Return the ``writer`` of the values that a ballot's leader creates after its first."""
    return ballot % _WRITERS + 1


def encode_value(timestamp_ms: int, commands: Sequence[Buffer], passed_ms: int = 0, writer: int = 0) -> bytes:
    """Join encoded commands into the value of one slot."""
    start = _VALUE_START.pack(FORMAT_VERSION, 0, writer, len(commands), timestamp_ms)
    passed = _VALUE_PASSED.pack(passed_ms)
    crc = crc32c.crc32c(passed, crc32c.crc32c(start))
    for command in commands:
        crc = crc32c.crc32c(command, crc)
    return b"".join((start, _VALUE_CRC.pack(crc), passed, *commands))


def encode_value_in_parts(parts: Sequence[Buffer]) -> bytes:
    """Return a value without a time whose only command consists of these parts, which are copied only once."""
    start, passed = _VALUE_START.pack(FORMAT_VERSION, 0, NO_WRITER, 1, 0), _VALUE_PASSED.pack(0)
    crc = 0
    for part in (start, passed, *parts):
        crc = crc32c.crc32c(part, crc)
    return b"".join((start, _VALUE_CRC.pack(crc), passed, *parts))


def check_value(value: Buffer) -> None:
    """Verify a value's header and CRC. Raises CorgiError "record-damaged" or "unsupported-version"."""
    if len(value) < VALUE_HEADER_BYTES:
        raise CorgiError("record-damaged", f"a value of {len(value)} bytes is too short")
    version, _, _, _, _, crc, _ = VALUE_HEADER.unpack_from(value)
    view = memoryview(value)
    start_crc = crc32c.crc32c(view[: _VALUE_START.size])
    if crc32c.crc32c(view[_VALUE_START.size + _VALUE_CRC.size :], start_crc) != crc:
        raise CorgiError("record-damaged", "a value fails its checksum")
    if version != FORMAT_VERSION:
        raise CorgiError("unsupported-version", f"value format {version} is not supported by this release")


def value_crc(value: Buffer) -> int:
    """Return the CRC from the value's header. Equal CRCs suggest, but do not prove, that two values are equal."""
    return int(VALUE_HEADER.unpack_from(value)[5])


def iter_commands(value: Buffer) -> Iterator[Command]:
    """Yield the commands of a verified value, in order.

    Raises CorgiError "record-damaged" if the lengths are inconsistent, which indicates a proposer bug, not a disk
    fault.
    """
    view = memoryview(value)
    _, _, _, count, _, _, _ = VALUE_HEADER.unpack_from(view)
    at = VALUE_HEADER_BYTES
    end = len(view)
    for _ in range(count):
        if at + COMMAND_HEADER_BYTES > end:
            raise CorgiError("record-damaged", "a value ends inside a command header")
        version, kind, flags, length, origin, counter, resolved = COMMAND_HEADER.unpack_from(view, at)
        if version != FORMAT_VERSION:
            raise CorgiError("unsupported-version", f"command format {version} is not supported by this release")
        if length < COMMAND_HEADER_BYTES or at + length > end:
            raise CorgiError("record-damaged", "a value ends inside a command")
        body_at = at + COMMAND_HEADER_BYTES
        yield Command(
            kind, Origin(origin), counter, resolved, view[body_at : at + length - _fence_bytes(flags)], body_at
        )
        at += length
    if at != end:
        raise CorgiError("record-damaged", "a value has trailing bytes after its last command")


def decode_data(body: memoryview, body_at: int) -> Data:
    """Decode a DATA command whose body starts at ``body_at`` in the value.

    Batch offsets are relative to the start of the value. Raises CorgiError "record-damaged".
    """
    end = len(body)
    if end < DATA_HEADER.size:
        raise CorgiError("record-damaged", "a data command is too short")
    guard_count, record_count, append_count = DATA_HEADER.unpack_from(body)
    at = DATA_HEADER.size
    items: list[Item] = []
    for _ in range(guard_count + record_count):
        start = at + ITEM_HEADER_BYTES
        if start > end:
            raise CorgiError("record-damaged", "a data command ends inside an item")
        kind, version, _, length = ITEM_HEADER.unpack_from(body, at)
        at = start + length
        if at > end:
            raise CorgiError("record-damaged", "a data command ends inside an item")
        items.append(new(Item, (kind, version, body[start:at])))
    table_end = at + append_count * APPEND_ENTRY.size
    if table_end > end:
        raise CorgiError("record-damaged", "a data command ends inside its table")
    appends: list[Append] = []
    batch_at = body_at + table_end
    for topic, partition, length in APPEND_ENTRY.iter_unpack(body[at:table_end]):
        appends.append(new(Append, (topic, partition, batch_at, length)))
        batch_at += length
    if batch_at != body_at + end:
        raise CorgiError("record-damaged", "the batch lengths of a data command do not match its size")
    return Data(items[:guard_count], items[guard_count:], appends)


def peek_command(encoded: Buffer) -> tuple[int, Origin, int]:
    """Return (kind, origin, counter) of an encoded command."""
    _, kind, _, _, origin, counter, _ = COMMAND_HEADER.unpack_from(encoded)
    return kind, Origin(origin), counter


def command_body(encoded: Buffer) -> memoryview:
    """Return the body of an encoded command, without its fence."""
    view = memoryview(encoded)
    return view[COMMAND_HEADER_BYTES : len(view) - _fence_bytes(COMMAND_HEADER.unpack_from(view)[2])]


def split_commands(payload: Buffer) -> list[memoryview]:
    """Split concatenated commands (the payload of a Forward) into slices. Raises "malformed-frame"."""
    view = memoryview(payload)
    out: list[memoryview] = []
    at, end = 0, len(view)
    while at < end:
        if at + COMMAND_HEADER_BYTES > end:
            raise CorgiError("malformed-frame", "a forward ends inside a command")
        length = COMMAND_HEADER.unpack_from(view, at)[3]
        if length < COMMAND_HEADER_BYTES or at + length > end:
            raise CorgiError("malformed-frame", "a forward ends inside a command")
        out.append(view[at : at + length])
        at += length
    return out


def is_atomic(encoded: Buffer) -> bool:
    """Return whether an encoded DATA command is all-or-nothing, which it is if it has guards, records or its flag."""
    guards, records, _ = DATA_HEADER.unpack_from(encoded, COMMAND_HEADER_BYTES)
    return bool(guards or records or COMMAND_HEADER.unpack_from(encoded)[2] & ~FLAG_FENCED)


def iter_data(encoded: Buffer) -> Iterator[tuple[TopicId, int, memoryview]]:
    """Yield (topic, partition, batch) for each append in an encoded DATA command."""
    view = memoryview(encoded)
    end = len(view) - _fence_bytes(COMMAND_HEADER.unpack_from(view)[2])
    for topic, partition, at, length in decode_data(view[COMMAND_HEADER_BYTES:end], COMMAND_HEADER_BYTES).appends:
        yield topic, partition, view[at : at + length]


def _fence_bytes(flags: int) -> int:
    return FENCE.size if flags & FLAG_FENCED else 0
