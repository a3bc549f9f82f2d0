"""The SDK's public value types: messages, receipts, and descriptions of topics and nodes. All are msgspec structs."""

from datetime import datetime

import msgspec

from corgi.base.jobs.job_headers import expiry_of, priority_of
from corgi.base.records import Header
from corgi.client.arguments import as_datetime


class Message[V](msgspec.Struct, gc=False):
    """A message.

    ``publish_many`` also accepts messages, and uses their key, value, headers, timestamp and partition. It ignores the
    partition of a message that was consumed (one with an offset), since that refers to the source topic.

    Attributes:
        topic: The topic.
        partition: The partition. When publishing, -1 selects it by key.
        offset: The offset within the partition, or -1 if not stored.
        timestamp: Milliseconds since the Unix epoch, set by the producer. When publishing, -1 means now.
        key: The key, or None.
        value: The value. None is a tombstone, which deletes the key in a compacted topic.
        headers: (name, value) pairs, in order.
    """

    topic: str = ""
    partition: int = -1
    offset: int = -1
    timestamp: int = -1
    key: bytes | None = None
    value: V | None = None
    headers: tuple[Header, ...] = ()

    @property
    def time(self) -> datetime:
        """``timestamp`` as an aware datetime."""
        return as_datetime(self.timestamp)

    @property
    def priority(self) -> int:
        """The priority with which the message was published. The default is 0."""
        return priority_of(self.headers)

    @property
    def expires(self) -> datetime | None:
        """The time from which a topic with queues no longer delivers the message, or None."""
        expires_ms = expiry_of(self.headers)
        return None if expires_ms is None else as_datetime(expires_ms)

    def header(self, name: str) -> bytes | None:
        """Return the value of the last header called ``name``, or None."""
        for key, value in reversed(self.headers):
            if key == name:
                return value
        return None


class Receipt(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, repr_omit_defaults=True):
    """The cluster's acknowledgement of a published message.

    Attributes:
        topic: The topic.
        partition: The partition.
        offset: The offset, or -1 if it is not reported (``acks`` "none" or "leader", or a spooled message).
        timestamp: The log time of the write in ms since the Unix epoch, or -1 if the offset is not reported.
        spooled_on: 0, or the node that accepted the message without a quorum (availability "available"). Until a quorum
            returns, the message is only on that node's disk and has no offset.
        duplicate: Nothing was stored, because an earlier publish had the same `dedup_id`. The other fields are those of
            the earlier message.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    spooled_on: int = 0
    duplicate: bool = False

    @property
    def time(self) -> datetime:
        """``timestamp`` as an aware datetime."""
        return as_datetime(self.timestamp)


class PartitionDescription(msgspec.Struct, frozen=True):
    """One partition of a topic.

    Attributes:
        partition: The partition number.
        group: Its Paxos group.
        leader: The leading node, or 0 if currently unknown.
        replicas: The nodes that host it.
        start: The first offset, or -1 if offsets were not requested.
        end: The end offset, or -1 if offsets were not requested.
        compacted_to: The offset below which only the latest record of each key remains, as seen by the responding node.
            -1 if the topic is not compacted.
        dirty_ratio: The share of bytes after ``compacted_to``, from 0 to 1. -1 if the topic is not compacted.
    """

    partition: int
    group: int
    leader: int
    replicas: tuple[int, ...]
    start: int = -1
    end: int = -1
    compacted_to: int = -1
    dirty_ratio: float = -1.0


class TopicDescription(msgspec.Struct, frozen=True):
    """A topic and its partitions. ``config`` holds the settings that differ from the defaults, as text."""

    name: str
    id: int
    partitions: tuple[PartitionDescription, ...]
    config: dict[str, str]


class NodeDescription(msgspec.Struct, frozen=True):
    """A node of the cluster. ``connected`` is whether this client has a connection to it."""

    node: int
    host: str
    port: int
    label: str
    connected: bool


def size_of(message: Message[bytes]) -> int:
    """Return what a message counts for in a page."""
    headers = sum([len(name) + len(value or b"") for name, value in message.headers])
    return len(message.key or b"") + len(message.value or b"") + headers
