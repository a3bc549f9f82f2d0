"""Requests, responses and pushes between a client and a node. Each is a msgpack array in the frame header.

Types 1-112 and 256-383 are requests, 128 + n is the response to request n, 240-254 are pushes, and 255 is an error.
Record batches follow the header as raw payload, in the order in which it lists them. New fields may only be appended
and need a default. A reader skips fields that it does not know.
"""

from typing import ClassVar, override

import msgspec

from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.cluster.impairments import Impairment
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.base.limits import FRAME_BYTES_MAX, PARTITIONS_MAX
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, U32, check_partition, check_range, check_text

NATIVE_VERSION = 4
NATIVE_VERSION_MIN = 4  # that of release 0.11.0
REPLY_OFFSET = 128  # between the types of a request and of its reply
USUAL_REPLY = 0
FOLLOWING_DELETIONS_MAX = 16
NO_REPLY = -1
CREDIT_MAX = 2**40  # bytes; far above any real window
CONFIG_KEYS_MAX = 64
ACKS_MAX = 2


class WireMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of all client messages."""

    TYPE: ClassVar[int] = 0


class WireRequest(WireMessage, frozen=True, array_like=True, gc=False):
    """Base class of requests. ``catalog`` finds them in the modules of ``wire`` whose names end in "messages".

    A node calls both checks before anything else sees the request, so the broker can trust its fields. It still checks
    whether topics and offsets exist and whether batches are intact.

    Attributes:
        REPLY_TYPE: The type of the reply, if that is not ``TYPE + REPLY_OFFSET``.
    """

    REPLY_TYPE: ClassVar[int] = USUAL_REPLY

    def check(self) -> None:
        """Raise CorgiError "invalid-argument", naming the field, if a field is out of bounds."""

    def check_payload(self, payload: memoryview) -> None:
        """Raise CorgiError "malformed-frame" unless the payload is what the fields announce: by default, empty."""
        if payload:
            name = type(self).__name__
            raise CorgiError("malformed-frame", f"a {name} must have no payload, but has {len(payload)} bytes")


class Hello(WireRequest, frozen=True, array_like=True, gc=False):
    """A client's first frame. ``cluster`` is the expected cluster id, or empty for any."""

    TYPE: ClassVar[int] = 1
    version_min: int
    version_max: int
    software: str = ""
    cluster: str = ""


class HelloReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 129
    version: int
    cluster: str  # 32 hex digits
    node: NodeId
    frame_bytes_max: int
    software: str = ""
    # The cluster's incarnation: "" if it has none, None while the node has not found its cluster.
    incarnation: str | None = ""


class Produce(WireRequest, frozen=True, array_like=True, gc=False):
    """Appends batches.

    Attributes:
        acks: 0 for no response, 1 for the leader's disk, 2 for a quorum.
        batches: (topic id, partition, length) of each batch in the payload.
        placed: The client partitioned keyed records with the topic's partitioner, so the node need not verify that.
        admitted: ``max_bytes`` does not apply to transactional batches, because their transaction has already written
            to the topic or consumes from it.
        results: The memory limit does not apply to transactional batches, because their transaction drains a backlog.
        grows: ``max_bytes`` also applies to tombstones and retries, because their transaction has other messages too.
    """

    TYPE: ClassVar[int] = 2
    acks: int
    timeout_ms: int
    batches: tuple[tuple[TopicId, int, int], ...]
    placed: bool = False
    admitted: bool = False
    results: bool = False
    grows: bool = False

    @override
    def check(self) -> None:
        if not 0 <= self.acks <= ACKS_MAX:
            check_range("acks", self.acks, 0, ACKS_MAX)
        if not 0 <= self.timeout_ms <= TIMEOUT_MS_MAX:
            check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)

    @override
    def check_payload(self, payload: memoryview) -> None:
        total = 0
        for topic, partition, length in self.batches:
            if not (0 <= topic <= U32 and 0 <= partition < PARTITIONS_MAX and length >= HEADER_BYTES):
                check_partition(topic, partition)
                raise CorgiError("malformed-frame", f"a batch has {length} bytes; the minimum is {HEADER_BYTES}")
            total += length
        if total != len(payload):
            raise CorgiError(
                "malformed-frame", f"the batch lengths total {total} bytes, but the payload has {len(payload)}"
            )
        if not total:
            raise CorgiError("invalid-argument", "a Produce must have at least one batch")


class ProduceReply(WireMessage, frozen=True, array_like=True, gc=False):
    """For each batch, in order: error number (0 for success), base offset (-1 if unknown) and log time in ms.

    ``full`` has the indexes of the batches that were refused because their topic has reached its ``max_bytes``.
    ``message`` describes the first rejection, and ``details`` has the index and the text of those that differ from it.
    """

    TYPE: ClassVar[int] = 130
    results: tuple[tuple[int, Offset, int], ...]
    message: str = ""
    full: tuple[int, ...] = ()
    details: tuple[tuple[int, str], ...] = ()


class Fetch(WireRequest, frozen=True, array_like=True, gc=False):
    """A long poll, answered when ``bytes_min`` are available or after ``wait_ms``.

    Each entry is (topic id, partition, offset, maximum bytes). ``committed`` selects read-committed isolation.
    """

    TYPE: ClassVar[int] = 3
    wait_ms: int
    bytes_min: int
    bytes_max: int
    partitions: tuple[tuple[TopicId, int, Offset, int], ...]
    committed: bool = True

    @override
    def check(self) -> None:
        check_range("wait_ms", self.wait_ms, 0, TIMEOUT_MS_MAX)
        check_range("bytes_min", self.bytes_min, 0, FRAME_BYTES_MAX)
        check_range("bytes_max", self.bytes_max, 0, TIMEOUT_MS_MAX)
        for topic, partition, offset, wanted in self.partitions:
            check_partition(topic, partition)
            check_range("offset", offset, 0, I64)
            check_range("bytes wanted", wanted, 0, TIMEOUT_MS_MAX)


class FetchReply(WireMessage, frozen=True, array_like=True, gc=False):
    """For each partition, in order: error number, end offset applied on this node, log start and batch lengths.

    ``onward`` has each partition's next offset to fetch, past any filtered batches. ``stable`` has its last stable
    offset.
    """

    TYPE: ClassVar[int] = 131
    partitions: tuple[tuple[int, Offset, Offset, tuple[int, ...]], ...]
    onward: tuple[Offset, ...] = ()
    stable: tuple[Offset, ...] = ()


class Subscribe(WireRequest, frozen=True, array_like=True, gc=False):
    """Starts pushing a partition from ``offset``, with ``credit`` bytes. The client chooses the ``subscription`` id."""

    TYPE: ClassVar[int] = 4
    subscription: int
    topic: TopicId
    partition: int
    offset: Offset
    credit: int
    group: str = ""  # consumer group and member, for monitoring only
    member: str = ""
    committed: bool = True  # read-committed isolation

    @override
    def check(self) -> None:
        check_range("subscription", self.subscription, 0, U32)
        check_partition(self.topic, self.partition)
        check_range("offset", self.offset, 0, I64)
        check_range("credit", self.credit, 0, CREDIT_MAX)


class SubscribeReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 132
    error: int
    end: Offset
    start: Offset
    message: str = ""


class Credit(WireRequest, frozen=True, array_like=True, gc=False):
    """Grants more bytes of credit, as (subscription, bytes). Has no response."""

    TYPE: ClassVar[int] = 5
    REPLY_TYPE: ClassVar[int] = NO_REPLY
    grants: tuple[tuple[int, int], ...]

    @override
    def check(self) -> None:
        for subscription, grant in self.grants:
            check_range("subscription", subscription, 0, U32)
            check_range("credit", grant, 0, CREDIT_MAX)


class Unsubscribe(WireRequest, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 6
    subscription: int

    @override
    def check(self) -> None:
        check_range("subscription", self.subscription, 0, U32)


class UnsubscribeReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 134


class Metadata(WireRequest, frozen=True, array_like=True, gc=False):
    """Requests cluster metadata.

    Attributes:
        topics: Topic names, or None for all.
        watch: Push LeaderChanged and TopicsChanged on this connection from now on.
        confirm: Read linearizably. Otherwise the node answers from its own, possibly stale, state.
    """

    TYPE: ClassVar[int] = 7
    topics: tuple[str, ...] | None = None
    watch: bool = False
    confirm: bool = False

    @override
    def check(self) -> None:
        for name in self.topics or ():
            check_text("topic name", name)


class NodeInfo(WireMessage, frozen=True, array_like=True, gc=False):
    node: NodeId
    host: str
    port: int
    alive: bool
    label: str = ""  # failure domain


class GroupInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """``leader`` is 0 if unknown. ``term`` is the ballot: if nodes disagree, the highest term wins."""

    leader: NodeId
    term: int
    replicas: tuple[NodeId, ...]  # in takeover order, starting with the preferred leader


class TopicInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """``groups[p]`` is the Paxos group of partition p. ``error`` is set if a requested topic is missing.

    ``family`` has the anchor, the number of Paxos groups and the first of them. Colocated topics have the same one.
    """

    name: str
    topic: TopicId
    groups: tuple[int, ...]
    config: dict[str, str]
    error: int = 0
    open: bool = True
    family: tuple[int, ...] = ()

    @property
    def settings(self) -> ParsedSettings:
        """``config``, parsed."""
        return ParsedSettings.of(self.config)


class MetadataReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 135
    cluster: str
    node: NodeId
    nodes: tuple[NodeInfo, ...]
    groups: tuple[GroupInfo, ...]
    topics: tuple[TopicInfo, ...]
    # Trailing groups, including any added later, that store no consumer group or transaction records.
    memory_groups: int = 0
    version: int = 0  # version of ``nodes``; if nodes disagree, the highest wins
    incarnation: str | None = None  # as in ``HelloReply``
    time_ms: int = 0  # the cluster's time; 0 if not reported
    level: int = 0  # the active feature level; 0 while the node does not serve yet


class CreateTopic(WireRequest, frozen=True, array_like=True, gc=False):
    """``config`` holds settings such as "retention_ms" and "cleanup", as text. Unknown keys are rejected."""

    TYPE: ClassVar[int] = 8
    name: str
    partitions: int
    config: dict[str, str] = msgspec.field(default_factory=dict)
    colocate_with: str = ""
    anchor: int = -1
    timeout_ms: int = 10_000
    kafka_texts: dict[str, str | None] = msgspec.field(default_factory=dict)  # see ``AlterTopic``

    @override
    def check(self) -> None:
        check_text("topic name", self.name)
        check_text("colocate_with", self.colocate_with)
        check_range("partitions", self.partitions, 1, PARTITIONS_MAX)
        check_range("anchor", self.anchor, -1, U32)
        check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)
        check_range("number of kafka_texts", len(self.kafka_texts), 0, 0)
        _check_config(self.config)


class AlterTopic(WireRequest, frozen=True, array_like=True, gc=False):
    """``partitions`` 0 keeps the count, which never shrinks. A config value of None restores the default.

    ``kafka_texts`` has the keys and values from which a node's own Kafka listener has derived ``config``.
    """

    TYPE: ClassVar[int] = 9
    REPLY_TYPE: ClassVar[int] = 136  # TopicReply
    name: str
    partitions: int = 0
    config: dict[str, str | None] = msgspec.field(default_factory=dict)
    timeout_ms: int = 10_000
    kafka_texts: dict[str, str | None] = msgspec.field(default_factory=dict)

    @override
    def check(self) -> None:
        check_text("topic name", self.name)
        check_range("partitions", self.partitions, 0, PARTITIONS_MAX)
        check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)
        check_range("number of kafka_texts", len(self.kafka_texts), 0, 0)
        _check_config(self.config)


class DeleteTopic(WireRequest, frozen=True, array_like=True, gc=False):
    """With ``copy``, only the topic with that id is deleted, and only while it follows a mirror.

    The caller must also have the right to delete the topics in ``followed_by``, which it will delete next.
    """

    TYPE: ClassVar[int] = 10
    REPLY_TYPE: ClassVar[int] = 136  # TopicReply
    name: str
    timeout_ms: int = 10_000
    copy: int = 0
    followed_by: tuple[str, ...] = ()

    @override
    def check(self) -> None:
        check_range("followed_by", len(self.followed_by), 0, FOLLOWING_DELETIONS_MAX)
        for name in (self.name, *self.followed_by):
            check_text("topic name", name)
        check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)


class TopicReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The response to CreateTopic, AlterTopic and DeleteTopic, an exception to the 128 + n rule."""

    TYPE: ClassVar[int] = 136
    error: int
    message: str
    topic: TopicInfo | None


class ListOffsets(WireRequest, frozen=True, array_like=True, gc=False):
    """Looks up an offset per partition: by time in ms, or -1 for the end, -2 the start, -3 the compaction point.

    The end is read linearizably.
    """

    TYPE: ClassVar[int] = 11
    partitions: tuple[tuple[TopicId, int, int], ...]
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)
        for topic, partition, timestamp in self.partitions:
            check_partition(topic, partition)
            check_range("time", timestamp, -3, I64)


class ListOffsetsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """For each partition: error number, offset and timestamp in ms (-1 unless the lookup was by time).

    A lookup by time returns the first record that is not older, or else the end offset and -1.
    """

    TYPE: ClassVar[int] = 139
    partitions: tuple[tuple[int, Offset, int], ...]


class DeleteRecords(WireRequest, frozen=True, array_like=True, gc=False):
    """Deletes the records before an offset. Each entry is (topic id, partition, offset); -1 means the end."""

    TYPE: ClassVar[int] = 31
    partitions: tuple[tuple[TopicId, int, int], ...]
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)
        for topic, partition, offset in self.partitions:
            check_partition(topic, partition)
            check_range("offset", offset, -1, I64)


class DeleteRecordsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """For each partition: error number and the new log start (-1 on error)."""

    TYPE: ClassVar[int] = 159
    partitions: tuple[tuple[int, Offset], ...]


class InitProducer(WireRequest, frozen=True, array_like=True, gc=False):
    """Requests a producer id. ``name`` is a human-readable name of the client."""

    TYPE: ClassVar[int] = 12
    name: str = ""


class InitProducerReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 140
    producer_id: int
    producer_epoch: int


class Status(WireRequest, frozen=True, array_like=True, gc=False):
    """Requests the node's status and metrics."""

    TYPE: ClassVar[int] = 13


class GroupStatus(WireMessage, frozen=True, array_like=True, gc=False):
    group: int
    leader: NodeId
    term: int
    role: str  # "leader", "follower", "candidate", "recovering", "learner" (copying the group, or stopped) or "absent"
    prefix: int  # the chosen prefix
    applied: int
    open_slots: int
    pending: int
    leadership_changes: int
    digest: int = 0  # hash of all applied values and their results; 0 if not reported
    replicas: tuple[NodeId, ...] = ()  # the voters; empty if not reported, meaning all nodes
    live_bytes: int = 0  # size of the group's live values on this node
    live_values: int = 0  # number of those values


class SetAside(WireMessage, frozen=True, array_like=True, gc=False):
    scope: str  # "request", "topic", "service" or "group"
    subject: str  # what has failed, for display
    cause: str  # the exception's type and location
    count: int


class TopicSize(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The bytes that count towards a topic's limit, and that limit."""

    topic: str
    bytes: int
    max_bytes: int


class DiskUsage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The bytes that a topic stores on one node."""

    topic: str
    bytes: int
    recent_bytes: int  # stored in the last hour
    finished_bytes: int  # of settled jobs, in a queue without cleanup=settled or with a lag_ms
    lag_ms: int = 0  # the min_compaction_lag_ms of a queue with cleanup=settled


class HeldJobs(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The jobs of one partition that wait for an open transaction, and the age of that transaction."""

    topic: str
    producer_id: int
    age_ms: int
    count: int


class LaggingGroup(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A consumer group in one partition, which keeps ``held`` finished jobs stored, or is idle.

    If it ``keeps_tombstones``, they expire once it has passed ``held`` more offsets.
    """

    topic: str
    group: str
    unsettled: int
    held: int
    keeps_tombstones: bool = False


class MisplacedKeys(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The batches of one Kafka client that a topic with queues has recently refused for keys in the wrong partition."""

    topic: str
    partitioner: str  # the topic's
    client_id: str
    batches: int
    matching: tuple[str, ...]  # the partitioners that would have chosen the same partitions as the client


class LimitUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The use of a limit that fills up, with the words of its row in the node's table."""

    name: str
    subject: str  # the fullest partition, consumer group and so on
    used: int
    maximum: int
    is_bytes: bool
    what: str
    effect: str
    remedy: str

    @property
    def ratio(self) -> float:
        return self.used / max(self.maximum, 1)


class StatusReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 141
    cluster: str
    node: NodeId
    software: str
    uptime_s: float
    voting: bool
    peers: tuple[tuple[NodeId, bool, float, float], ...]  # node, connected, silence in s, clock offset in ms
    groups: tuple[GroupStatus, ...]
    counters: dict[str, float]
    lost: tuple[tuple[TopicId, int, Offset, Offset], ...] = ()  # topic, partition, first and last offset
    impairments: tuple[Impairment, ...] = ()  # of this node, and of the neighbours that it hears
    set_aside: tuple[SetAside, ...] = ()  # after unexpected exceptions
    topic_sizes: tuple[TopicSize, ...] = ()  # of the topics that are full or nearly full
    disk_usage: tuple[DiskUsage, ...] = ()  # if the disk is full, or soon will be
    held_jobs: tuple[HeldJobs, ...] = ()  # in the partitions that this node leads
    transaction_names: dict[int, str] = {}  # of the oldest unfinished transactions, by producer ID
    misplaced_keys: tuple[MisplacedKeys, ...] = ()
    limits: tuple[LimitUse, ...] = ()  # those that are nearly reached, in the Paxos groups that this node leads
    lagging_groups: tuple[LaggingGroup, ...] = ()  # likewise


class RaiseLevel(WireRequest, frozen=True, array_like=True, gc=False):
    """Raises the feature level to the highest that all members support, ignoring the nodes in ``gone``."""

    TYPE: ClassVar[int] = 32
    gone: tuple[NodeId, ...] = ()


class RaiseLevelReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The node has recorded the level. Its groups switch to it once the other members have too."""

    TYPE: ClassVar[int] = 160
    level: int


class Ping(WireRequest, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 14


class Pong(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 142


class Deliver(WireMessage, frozen=True, array_like=True, gc=False):
    """Pushed batches of one subscription. ``lengths`` splits the payload; ``end`` is the partition's applied end.

    These are all the batches visible to the subscriber from offset ``start`` on. ``start`` is -1 if not reported.
    ``filter`` is that of the subscriber's consumer group, if it has one. The subscriber applies it.
    ``passed`` is the offset after the markers and aborted batches that follow these batches, or -1.
    """

    TYPE: ClassVar[int] = 240
    subscription: int
    end: Offset
    lengths: tuple[int, ...]
    start: Offset = Offset(-1)
    filter: str = ""
    passed: Offset = Offset(-1)


class SubscriptionEnded(WireMessage, frozen=True, array_like=True, gc=False):
    """Ends a subscription, because the topic was deleted, the offset is out of range or the node is stopping."""

    TYPE: ClassVar[int] = 241
    subscription: int
    error: int
    message: str = ""


class LeaderChanged(WireMessage, frozen=True, array_like=True, gc=False):
    """Pushed to watchers, with (group, leader, term) entries. The highest term wins.

    One without entries is a sign of life from a node that has stopped reading the connection.
    """

    TYPE: ClassVar[int] = 242
    leaders: tuple[tuple[int, NodeId, int], ...]


class TopicsChanged(WireMessage, frozen=True, array_like=True, gc=False):
    """Pushed to watchers when topics are created, altered or deleted. `__meta` stands for nodes and replica sets."""

    TYPE: ClassVar[int] = 243
    names: tuple[str, ...]


class ErrorReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The response to a request that failed as a whole. With correlation 0, the connection is then closed."""

    TYPE: ClassVar[int] = 255
    error: int
    message: str = ""


def _check_config(config: dict[str, str] | dict[str, str | None]) -> None:
    check_range("number of configuration keys", len(config), 0, CONFIG_KEYS_MAX)
    for key, value in config.items():
        check_text("configuration key", key)
        check_text("configuration value", value or "")
