"""Objects: old batches of one partition that are kept in object storage instead of on the replicas' disks (ADR 47).

An object has the format of a Paxos value that holds one chunk, and the index refers to it by a slot number that no
value can have. Every reader of values can therefore read it. The number consists of the leader epoch in which the
object was uploaded and a serial number. Each process starts its serial numbers at random, so that the uploads of a
cluster and of a copy of its disks have different names:

    CLUSTER/INCARNATION/GROUP/NUMBER    an object
    CLUSTER/INCARNATION/GROUP/owner     the ownership record of a Paxos group (ADR 48)
    CLUSTER/INCARNATION/nodes/NODE      an empty object, which shows that this node uses the same store
"""

import builtins
import re
import struct
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple, Protocol

from corgi.base.cluster.command import (
    COMMAND_HEADER,
    COMMAND_HEADER_BYTES,
    FORMAT_VERSION,
    VALUE_HEADER_BYTES,
    Buffer,
    CommandKind,
    check_value,
    encode_value_in_parts,
)
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, LeaderEpoch, NodeId, Slot, TopicId

FIRST_OBJECT = Slot(1 << 62)
LOCATION_PATTERN = "^((s3|gs|az)://[^/]+.*|/.*)?$"
_SERIAL_BITS = 32
SERIAL_RANGE = 1 << 30  # a process starts in the first half of such a range
FIRST_OWNED_SERIAL = 2 * SERIAL_RANGE  # from here on, an object was uploaded under an ownership record
_HEAD = struct.Struct(">IIQ")  # as in a CHUNKED command: topic, partition and an unused number
CHUNK_AT = VALUE_HEADER_BYTES + COMMAND_HEADER_BYTES + _HEAD.size
_NUMBER = re.compile(r"/([4-7][0-9a-f]{15})(\.[.\w]+)?\Z")  # the suffix is that of an interrupted write to a folder


class Span(NamedTuple):
    """The bytes of an object from ``start`` to before ``stop``."""

    start: int
    stop: int


class Listed(NamedTuple):
    """An object in a listing. ``modified_ms`` is a date by the store's clock."""

    name: str
    size: int
    modified_ms: int


class Reach(IntEnum):
    """What a node tells its peers about the object store."""

    UNTESTED = 0  # recently
    FAILING = 1
    CONFIRMED = 2


class ObjectStore(Protocol):
    """The port to a store. Each call ends with one call of ``done``, and receives a CorgiError if it failed."""

    def put(self, name: str, content: bytes, done: Callable[[CorgiError | None], None]) -> None:
        """Store an object completely and durably, or not at all. After an error it may still appear."""
        ...

    def get(self, name: str, span: Span | None, done: Callable[[bytes | CorgiError | None], None]) -> None:
        """Read an object, or what it has of a span. ``done`` receives None if it does not exist."""
        ...

    def replace(self, name: str, old: bytes | None, new: bytes, done: Callable[[bool | CorgiError], None]) -> None:
        """Like ``put``, but only if the object is ``old``, or absent for None. Not every store does that atomically."""
        ...

    def list(self, folder: str, done: Callable[[builtins.list[Listed] | CorgiError], None]) -> None: ...

    def delete(self, name: str, done: Callable[[CorgiError | None], None]) -> None: ...


OpenStore = Callable[[str], ObjectStore]  # by location; it neither blocks nor fails


def is_object(slot: int) -> bool:
    return slot >= FIRST_OBJECT


def object_slot(epoch: LeaderEpoch, serial: int) -> Slot:
    return Slot(FIRST_OBJECT | epoch << _SERIAL_BITS | serial)


def epoch_of(slot: Slot) -> LeaderEpoch:
    return LeaderEpoch(slot - FIRST_OBJECT >> _SERIAL_BITS)


def was_owned(slot: Slot) -> bool:
    """Return whether an object was uploaded under an ownership record."""
    return slot % (1 << _SERIAL_BITS) >= FIRST_OWNED_SERIAL


def folder_of(prefix: str, group: GroupId) -> str:
    return f"{prefix}/{group}"


def name_of(prefix: str, group: GroupId, slot: Slot) -> str:
    return f"{folder_of(prefix, group)}/{slot:016x}"


def slot_in(name: str) -> Slot | None:
    """Return the number of an object, or None if the name is not that of an object."""
    found = _NUMBER.search(name)
    return Slot(int(found[1], 16)) if found else None


def record_of(prefix: str, group: GroupId) -> str:
    return f"{folder_of(prefix, group)}/owner"


def marker_of(prefix: str, node: NodeId) -> str:
    return f"{prefix}/nodes/{node}"


def encode_object(
    group: GroupId, slot: Slot, topic: TopicId, partition: int, chunk: bytes, table: bytes = b""
) -> bytes:
    """Return an object. Its checksum covers its Paxos group and number, so it cannot be mistaken for another.

    ``table`` is that of its blocks (``base.batches.object_blocks``).
    """
    length = COMMAND_HEADER_BYTES + _HEAD.size + len(table) + len(chunk)
    header = COMMAND_HEADER.pack(FORMAT_VERSION, CommandKind.CHUNKED, 0, length, group, slot, 0)
    return encode_value_in_parts((header, _HEAD.pack(topic, partition, 0), table, chunk))


def is_intact(content: Buffer, group: GroupId, slot: Slot) -> bool:
    """Return whether these bytes are the object with this number."""
    try:
        check_value(content)
    except CorgiError:
        return False
    return len(content) > CHUNK_AT and COMMAND_HEADER.unpack_from(content, VALUE_HEADER_BYTES)[4:6] == (group, slot)
