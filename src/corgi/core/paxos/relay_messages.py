"""The messages with which a node reads a Paxos group that it does not host (feature level 11).

The rules of ``core/paxos/messages`` apply to them too.
"""

from typing import ClassVar

import msgspec

from corgi.base.ids import Offset, TopicId
from corgi.core.paxos.messages import PeerMessage


class RelayFetch(PeerMessage, frozen=True, array_like=True, gc=False):
    """A long poll for stored batches. ``partitions`` has the topic, partition, offset and byte limit of each."""

    TYPE: ClassVar[int] = 101
    number: int
    partitions: tuple[tuple[TopicId, int, Offset, int], ...]
    committed: bool
    wait_ms: int
    bytes_min: int
    bytes_max: int


class RelayLookup(PeerMessage, frozen=True, array_like=True, gc=False):
    """Requests a partition's current offsets, and its first record from ``time_ms`` on unless that is negative."""

    TYPE: ClassVar[int] = 102
    number: int
    topic: TopicId
    partition: int
    time_ms: int
    wait_ms: int


class RelayedPartition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result for one partition.

    Attributes:
        offset: The next offset to fetch, or that of the record that a lookup has found.
        time_ms: The timestamp of that record.
        lengths: The sizes of its batches in the payload.
        aborted: The producer ID and first offset of each aborted transaction among them.
    """

    error: int
    start: Offset = Offset(-1)
    stable: Offset = Offset(-1)
    end: Offset = Offset(-1)
    offset: Offset = Offset(-1)
    time_ms: int = -1
    lengths: tuple[int, ...] = ()
    aborted: tuple[tuple[int, int], ...] = ()


class Relayed(PeerMessage, frozen=True, array_like=True, gc=False):
    """The response to either request, with a result for each partition. The payload has their batches."""

    TYPE: ClassVar[int] = 103
    number: int
    partitions: tuple[RelayedPartition, ...]
