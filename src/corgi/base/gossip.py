"""What nodes tell each other by gossip. Each bound stands at its field and is checked by the decoder."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from corgi.base.ids import NodeId

RUMOURS_MAX = 100  # in one packet
INCARNATION_MAX = 2**53
NOBODY = NodeId(0)

_Node = Annotated[NodeId, Meta(ge=0, le=2**16 - 1)]
_Incarnation = Annotated[int, Meta(ge=0, le=INCARNATION_MAX)]


class Status(IntEnum):
    """What is said of a member in one incarnation; the higher one holds."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2


class Rumour(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """``by`` says this of ``node``. ``incarnation`` is SWIM's: a counter that the node raises to deny what is said."""

    node: _Node
    incarnation: _Incarnation
    status: Status
    by: _Node


class Kind(IntEnum):
    """What a packet is for, besides its rumours."""

    NEWS = 0  # nothing
    PING = 1  # asks for an ACK of its number
    ACK = 2
    PING_FOR = 3  # SWIM's ping-req: ping ``target``, and pass its ACK on under this number


class Packet(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One message of gossip, which may be lost. Its sender lives in ``incarnation``."""

    kind: Kind
    incarnation: _Incarnation
    number: Annotated[int, Meta(ge=0, le=2**32 - 1)] = 0
    target: _Node = NOBODY
    rumours: Annotated[tuple[Rumour, ...], Meta(max_length=RUMOURS_MAX)] = ()
