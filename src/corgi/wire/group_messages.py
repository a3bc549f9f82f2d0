"""Requests, responses and pushes of consumer groups. The protocol reference describes how they interact.

A **unit** is the item of assignment: one slice of a partition. A partition that is not shared by key has only slice 0.
"""

from typing import ClassVar, override

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.base.jobs.trace_records import CommitDetail
from corgi.base.limits import PARTITIONS_MAX
from corgi.wire.group_bounds import (
    ENTRIES_MAX,
    METADATA_CHARS_MAX,
    NAME_CHARS_MAX,
    RANGES_MAX,
    RESULTS_MAX,
    SESSION_MS_MAX,
    SESSION_MS_MIN,
    SLICES_MAX,
    TOPICS_MAX,
    UNITS_MAX,
)
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import (
    I64,
    TIMEOUT_MS_MAX,
    check_batches,
    check_count,
    check_name,
    check_partition,
    check_range,
    check_text,
)
from corgi.wire.trace_bounds import check_commit_detail

Ranges = tuple[tuple[int, int], ...]  # [start, end) of the completed ranges above a checkpoint
Unit = tuple[TopicId, int, int]  # topic, partition, slice


class GroupHeartbeat(WireRequest, frozen=True, array_like=True, gc=False):
    """Joins a group, keeps the membership alive, changes the subscription, or leaves.

    Attributes:
        member: Chosen by the client, and new each time it joins.
        epoch: The epoch of the client's current assignment, or 0.
        instance: A static id that outlives the process. A new member with the same instance replaces the old one.
        slices: The number of slices per partition, 1 to 256.
        owned: The held units with their owner epochs, or None if unchanged since the last heartbeat.
        skips_queues: Assign no topic with queues, as when a topic of this name has been created again.
        out_of_order: It may finish messages out of order, so Kafka's consumers cannot share its topics.
    """

    TYPE: ClassVar[int] = 15
    group: str
    member: str
    epoch: int
    topics: tuple[str, ...]
    instance: str = ""
    client: str = ""
    slices: int = 1
    session_ms: int = 10_000
    rebalance_ms: int = 30_000
    owned: tuple[tuple[TopicId, int, int, int], ...] | None = None
    leave: bool = False
    skips_queues: bool = False
    out_of_order: bool = False

    @override
    def check(self) -> None:
        _check_group(self.group)
        check_name("member", self.member)
        check_count("topics", len(self.topics), TOPICS_MAX)
        for text in (*self.topics, self.client):
            check_text("a name", text)
        if len(self.instance) > NAME_CHARS_MAX:
            raise CorgiError("invalid-argument", f"an instance id may have at most {NAME_CHARS_MAX} characters")
        check_range("epoch", self.epoch, 0, I64)
        check_range("slices", self.slices, 1, SLICES_MAX)
        check_range("session_ms", self.session_ms, SESSION_MS_MIN, SESSION_MS_MAX)
        check_range("rebalance_ms", self.rebalance_ms, 0, SESSION_MS_MAX)
        check_count("units", len(self.owned or ()), UNITS_MAX)
        for topic, partition, number, epoch in self.owned or ():
            _check_unit(topic, partition, number)
            check_range("owner epoch", epoch, 0, I64)


class Assigned(WireMessage, frozen=True, array_like=True, gc=False):
    """An assigned unit with the cursor to resume from. ``offset`` is -1 if there is no checkpoint yet.

    ``is_added`` says that it has none, and that its partition was added after the consumer group started the topic.
    ``is_orphaned`` says that its previous owner has died.
    """

    name: str
    topic: TopicId
    partition: int
    slice: int
    owner_epoch: int
    version: int
    offset: Offset
    ranges: Ranges = ()
    metadata: str = ""
    is_added: bool = False
    is_orphaned: bool = False


class GroupHeartbeatReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``assignment`` is None if unchanged since the client's epoch. ``missing`` lists topics that do not exist.

    ``level`` is the cluster's feature level. ``retry_topics`` are the group's existing retry topics of the member's
    topics, unless it has subscribed to them.
    """

    TYPE: ClassVar[int] = 143
    error: int
    message: str
    epoch: int = 0
    interval_ms: int = 0
    assignment: tuple[Assigned, ...] | None = None
    missing: tuple[str, ...] = ()
    level: int = 0
    retry_topics: tuple[str, ...] = ()


class CommitEntry(WireMessage, frozen=True, array_like=True, gc=False):
    """One checkpoint. ``version`` is the expected cursor version, or -1 for any. ``reset`` allows moving back."""

    topic: TopicId
    partition: int
    slice: int
    owner_epoch: int
    version: int
    offset: Offset
    ranges: Ranges = ()
    metadata: str = ""
    reset: bool = False
    detail: CommitDetail | None = None  # for traces


class Commit(WireRequest, frozen=True, array_like=True, gc=False):
    """Commits checkpoints, optionally together with result batches.

    Without results, each checkpoint succeeds or fails independently. With results (topic, partition, batch length in
    the payload) the commit is atomic: everything must be in one Paxos group, and each checkpoint must name its version.
    """

    TYPE: ClassVar[int] = 16
    group: str
    member: str
    timeout_ms: int
    entries: tuple[CommitEntry, ...]
    results: tuple[tuple[TopicId, int, int], ...] = ()

    @override
    def check(self) -> None:
        _check_group(self.group)
        if len(self.member) > NAME_CHARS_MAX:
            raise CorgiError("invalid-argument", f"a member id may have at most {NAME_CHARS_MAX} characters")
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        if not self.entries:
            raise CorgiError("invalid-argument", "a Commit must have at least one checkpoint")
        check_count("checkpoints", len(self.entries), ENTRIES_MAX)
        check_count("results", len(self.results), RESULTS_MAX)
        for entry in self.entries:
            _check_unit(entry.topic, entry.partition, entry.slice)
            check_range("owner epoch", entry.owner_epoch, 0, I64)
            check_range("version", entry.version, 0 if self.results else -1, I64)
            check_range("offset", entry.offset, 0, I64)
            check_count("ranges", len(entry.ranges), RANGES_MAX)
            below: int = entry.offset
            for first, end in entry.ranges:
                if not below < first < end <= I64:
                    raise CorgiError("invalid-argument", "ranges must be sorted, disjoint and above the offset")
                below = end
            if len(entry.metadata) > METADATA_CHARS_MAX:
                raise CorgiError("invalid-argument", f"metadata may have at most {METADATA_CHARS_MAX} characters")
            if entry.detail is not None:
                check_commit_detail(entry.detail)

    @override
    def check_payload(self, payload: memoryview) -> None:
        for topic, partition, _ in self.results:
            check_partition(topic, partition)
        check_batches([length for _, _, length in self.results], payload)


class CommitReply(WireMessage, frozen=True, array_like=True, gc=False):
    """An error number per checkpoint, and (error, offset, timestamp ms) per result. Offset -1 marks a duplicate."""

    TYPE: ClassVar[int] = 144
    entries: tuple[int, ...]
    results: tuple[tuple[int, Offset, int], ...] = ()
    message: str = ""


class Cursors(WireRequest, frozen=True, array_like=True, gc=False):
    """Reads a group's cursors, linearizably. ``units`` None selects all."""

    TYPE: ClassVar[int] = 17
    group: str
    units: tuple[Unit, ...] | None = None
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_group(self.group)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        check_count("units", len(self.units or ()), UNITS_MAX)
        for unit in self.units or ():
            _check_unit(*unit)


class CursorInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """One cursor. ``start`` and ``end`` are the partition's offsets."""

    topic: TopicId
    partition: int
    slice: int
    owner_epoch: int
    member: str
    version: int
    offset: Offset
    ranges: Ranges
    metadata: str
    log_time_ms: int
    start: Offset
    end: Offset


class CursorsReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 145
    error: int
    message: str = ""
    cursors: tuple[CursorInfo, ...] = ()
    restored: bool = False


class ListGroups(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists all consumer groups, linearizably."""

    TYPE: ClassVar[int] = 18
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)


class GroupSummary(WireMessage, frozen=True, array_like=True, gc=False):
    """``coordinator`` is 0 if there is none at the moment. ``kind`` is "native", or "classic" for Kafka clients."""

    name: str
    members: int
    topics: tuple[str, ...]
    slices: int
    coordinator: NodeId
    kind: str = "native"


class ListGroupsReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 146
    error: int
    message: str = ""
    groups: tuple[GroupSummary, ...] = ()
    resetting: tuple[str, ...] = ()  # the consumer groups whose reset is decided, and not complete


class DescribeGroup(WireRequest, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 19
    group: str
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_group_request(self)


class MemberInfo(WireMessage, frozen=True, array_like=True, gc=False):
    member: str
    instance: str
    client: str
    topics: tuple[str, ...]
    silent_ms: int  # since its last heartbeat


class SettledInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """A partition whose messages the group settles individually.

    All offsets before ``done_to`` are settled, and ``left`` later ones are not. ``workers`` may have messages in
    flight. ``waiting`` of those left are postponed and not due, and so are all before ``backlog_from``.
    """

    topic: TopicId
    partition: int
    done_to: Offset
    left: int
    start: Offset
    end: Offset
    workers: tuple[str, ...] = ()
    waiting: int = 0
    backlog_from: Offset = Offset(0)


class DescribeGroupReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``state`` is "empty", "stable", or "rebalancing" while a unit is moving. ``kind`` is as in GroupSummary."""

    TYPE: ClassVar[int] = 147
    error: int
    message: str = ""
    state: str = ""
    epoch: int = 0
    slices: int = 1
    members: tuple[MemberInfo, ...] = ()
    cursors: tuple[CursorInfo, ...] = ()
    kind: str = "native"
    settled: tuple[SettledInfo, ...] = ()


class DeleteGroup(WireRequest, frozen=True, array_like=True, gc=False):
    """Deletes a group that has no members, along with its cursors."""

    TYPE: ClassVar[int] = 20
    group: str
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_group_request(self)


class DeleteGroupReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 148
    error: int
    message: str = ""


class ListIdleGroups(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists the consumer groups that have had no members and no commits for at least ``idle_ms``."""

    TYPE: ClassVar[int] = 370
    idle_ms: int
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("idle_ms", self.idle_ms, 1, I64)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)


class IdleGroupInfo(WireMessage, frozen=True, array_like=True, gc=False):
    name: str
    idle_ms: int


class ListIdleGroupsReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 498
    error: int
    message: str = ""
    groups: tuple[IdleGroupInfo, ...] = ()


class DeleteIdleGroup(WireRequest, frozen=True, array_like=True, gc=False):
    """Like DeleteGroup, but refused with "group-not-empty" unless the group has been idle for at least ``idle_ms``."""

    TYPE: ClassVar[int] = 371
    group: str
    idle_ms: int
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_group_request(self)
        check_range("idle_ms", self.idle_ms, 1, I64)


class DeleteIdleGroupReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 499
    error: int
    message: str = ""


class ResetGroup(WireRequest, frozen=True, array_like=True, gc=False):
    """Sets the checkpoints of all slices of each (topic, partition) to an offset.

    Members lose those units first and get them back after the reset. A classic group must be empty, because its members
    would not notice. Requests with the same ``token`` reset each partition only once.
    """

    TYPE: ClassVar[int] = 21
    group: str
    offsets: tuple[tuple[TopicId, int, Offset], ...]
    timeout_ms: int = 10_000
    token: str = ""

    @override
    def check(self) -> None:
        _check_group_request(self)
        check_text("token", self.token)
        check_count("offsets", len(self.offsets), PARTITIONS_MAX)
        for topic, partition, offset in self.offsets:
            check_partition(topic, partition)
            check_range("offset", offset, 0, I64)


class ResetGroupReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 149
    error: int
    message: str = ""


class Sessions(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists this node's delivery sessions for one consumer group, or all of them if ``group`` is empty."""

    TYPE: ClassVar[int] = 22
    group: str = ""

    @override
    def check(self) -> None:
        check_text("group", self.group)


class SessionInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """``mode`` is "push" at the tail and "pull" while catching up. ``behind`` is in offsets, sizes in bytes."""

    group: str
    member: str
    topic: TopicId
    partition: int
    mode: str
    offset: Offset
    behind: int
    credit: int
    batches: int
    bytes: int
    switches: int


class SessionsReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 150
    node: NodeId
    sessions: tuple[SessionInfo, ...]


class GroupChanged(WireMessage, frozen=True, array_like=True, gc=False):
    """Notifies a member that its assignment has changed. It sends a heartbeat to get the new one."""

    TYPE: ClassVar[int] = 244
    group: str
    member: str


def _check_group_request(message: DescribeGroup | DeleteGroup | DeleteIdleGroup | ResetGroup) -> None:
    _check_group(message.group)
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)


def _check_group(name: str) -> None:
    check_name("group", name)


def _check_unit(topic: int, partition: int, number: int) -> None:
    check_partition(topic, partition)
    check_range("slice", number, 0, SLICES_MAX - 1)
