"""Replica set changes, recorded in a Paxos group's own log as a value with a single RECONFIGURE command.

Each change adds or removes one node and names the slot of the set that it replaces, so a stale change has no effect.
The consensus layer only asks whether a value may change the set. The resulting set is part of the group's state.
"""

from collections.abc import Sequence
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from corgi.base.cluster.command import COMMAND_HEADER, VALUE_HEADER, VALUE_HEADER_BYTES, Buffer, CommandKind
from corgi.base.ids import NodeId, Slot
from corgi.base.support.decoding import decode_or_none

REPLICAS_MAX = 9  # one more is allowed while a node replaces another

_KIND_AT = VALUE_HEADER_BYTES + 1  # offset of the first command's kind
_RECONFIGURE = int(CommandKind.RECONFIGURE)

_Node = Annotated[int, Meta(ge=1, le=65535)]


class ReplicaSet(NamedTuple):
    """The nodes that vote in the slots after ``slot``, preferred leader first. Empty means the founding nodes."""

    slot: Slot = Slot(0)
    nodes: tuple[NodeId, ...] = ()


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The body of RECONFIGURE: replace ``before``, which was decided in slot ``replaces``, with ``nodes``."""

    replaces: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    before: Annotated[list[_Node], Meta(min_length=1, max_length=REPLICAS_MAX + 1)]
    nodes: Annotated[list[_Node], Meta(min_length=1, max_length=REPLICAS_MAX + 1)]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Change).decode


def may_change_set(value: Buffer) -> bool:
    """Return whether the value is a replica set change. Nothing may be proposed after one until it is chosen."""
    return len(value) > _KIND_AT and value[_KIND_AT] == _RECONFIGURE


def encode_change(present: ReplicaSet, before: Sequence[NodeId], nodes: Sequence[NodeId]) -> bytes:
    """Encode the body of the command that changes ``present``, whose members are ``before``, to ``nodes``."""
    return _encode(Change(present.slot, list(before), list(nodes)))


def changed(present: ReplicaSet, slot: Slot, value: Buffer) -> ReplicaSet:
    """Return the replica set after applying ``value`` in ``slot``, or ``present`` if the change is invalid."""
    commands = VALUE_HEADER.unpack_from(value)[3]
    length = COMMAND_HEADER.unpack_from(value, VALUE_HEADER_BYTES)[3]
    if commands != 1 or length != len(value) - VALUE_HEADER_BYTES:
        return present
    if (change := decode_or_none(_decode, memoryview(value)[VALUE_HEADER_BYTES + COMMAND_HEADER.size :])) is None:
        return present
    before, nodes = set(change.before), set(change.nodes)
    whole = len(before) == len(change.before) and len(nodes) == len(change.nodes)
    if change.replaces != present.slot or len(before ^ nodes) != 1 or not whole:
        return present
    return ReplicaSet(slot, tuple(map(NodeId, change.nodes)))
