"""Gossip packet types. The decoder enforces the bounds annotated on each field."""

from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from corgi.base.ids import NodeId

RUMOURS_MAX = 100  # per packet
INCARNATION_MAX = 2**53
NOBODY = NodeId(0)

_Node = Annotated[NodeId, Meta(ge=0, le=2**16 - 1)]
_Incarnation = Annotated[int, Meta(ge=0, le=INCARNATION_MAX)]


class Status(IntEnum):
    """A member's status within one incarnation. The higher value takes precedence."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2


class Rumour(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A statement by member ``by`` about ``node``. A node refutes one by raising its ``incarnation`` (SWIM)."""

    node: _Node
    incarnation: _Incarnation
    status: Status
    by: _Node


class Kind(IntEnum):
    """The purpose of a packet, apart from carrying rumours."""

    NEWS = 0  # rumours only
    PING = 1  # requests an ACK with the same number
    ACK = 2
    PING_FOR = 3  # SWIM's ping-req: ping ``target`` and relay its ACK under this number


class Packet(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One gossip message, which may be lost. ``incarnation`` is the sender's."""

    kind: Kind
    incarnation: _Incarnation
    number: Annotated[int, Meta(ge=0, le=2**32 - 1)] = 0
    target: _Node = NOBODY
    rumours: Annotated[tuple[Rumour, ...], Meta(max_length=RUMOURS_MAX)] = ()
