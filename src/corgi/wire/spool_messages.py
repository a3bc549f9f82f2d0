"""Publishing to topics with ``availability=available`` when no majority answers."""

from __future__ import annotations

from typing import ClassVar

from corgi.base.ids import Offset, TopicId
from corgi.wire.messages import WireMessage


class Spool(WireMessage, frozen=True, array_like=True, gc=False):
    """Keep these batches on this node's disk until their partitions have them. They are of idempotent producers and of
    one Paxos group; entries and ``placed`` are those of a Produce."""

    TYPE: ClassVar[int] = 47
    batches: tuple[tuple[TopicId, int, int], ...]
    placed: bool = False


class SpoolReply(WireMessage, frozen=True, array_like=True, gc=False):
    """Per batch: error number (0 ok), base offset, timestamp ms. Offset -1: spooled; otherwise it is in its partition,
    as is all that this node took before it. ``draining``: a majority takes what this node has spooled for the group."""

    TYPE: ClassVar[int] = 175
    results: tuple[tuple[int, Offset, int], ...]
    message: str = ""
    draining: bool = False
