"""Requests, responses and pushes of consumer groups. The protocol reference describes how they interact.

A **unit** is the item of assignment: one slice of a partition. A partition that is not shared by key has only slice 0.
"""

from __future__ import annotations

from typing import ClassVar

from corgi.base.ids import NodeId, Offset, TopicId
from corgi.base.trace_records import CommitDetail
from corgi.wire.messages import WireMessage

Ranges = tuple[tuple[int, int], ...]  # [start, end) of the completed ranges above a checkpoint
Unit = tuple[TopicId, int, int]  # topic, partition, slice


class GroupHeartbeat(WireMessage, frozen=True, array_like=True, gc=False):
    """Joins a group, keeps the membership alive, changes the subscription, or leaves.

    Attributes:
        member: Chosen by the client, and new each time it joins.
        epoch: The epoch of the client's current assignment, or 0.
        instance: A static id that outlives the process. A new member with the same instance replaces the old one.
        slices: The number of slices per partition, 1 to 256.
        owned: The held units with their owner epochs, or None if unchanged since the last heartbeat.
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


class Assigned(WireMessage, frozen=True, array_like=True, gc=False):
    """An assigned unit with the cursor to resume from. ``offset`` is -1 if there is no checkpoint yet."""

    name: str
    topic: TopicId
    partition: int
    slice: int
    owner_epoch: int
    version: int
    offset: Offset
    ranges: Ranges = ()
    metadata: str = ""


class GroupHeartbeatReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``assignment`` is None if unchanged since the client's epoch. ``missing`` lists topics that do not exist."""

    TYPE: ClassVar[int] = 143
    error: int
    message: str
    epoch: int = 0
    interval_ms: int = 0
    assignment: tuple[Assigned, ...] | None = None
    missing: tuple[str, ...] = ()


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


class Commit(WireMessage, frozen=True, array_like=True, gc=False):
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


class CommitReply(WireMessage, frozen=True, array_like=True, gc=False):
    """An error number per checkpoint, and (error, offset, timestamp ms) per result. Offset -1 marks a duplicate."""

    TYPE: ClassVar[int] = 144
    entries: tuple[int, ...]
    results: tuple[tuple[int, Offset, int], ...] = ()
    message: str = ""


class Cursors(WireMessage, frozen=True, array_like=True, gc=False):
    """Reads a group's cursors, linearizably. ``units`` None selects all."""

    TYPE: ClassVar[int] = 17
    group: str
    units: tuple[Unit, ...] | None = None
    timeout_ms: int = 10_000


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


class ListGroups(WireMessage, frozen=True, array_like=True, gc=False):
    """Lists all consumer groups, linearizably."""

    TYPE: ClassVar[int] = 18
    timeout_ms: int = 10_000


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


class DescribeGroup(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 19
    group: str
    timeout_ms: int = 10_000


class MemberInfo(WireMessage, frozen=True, array_like=True, gc=False):
    member: str
    instance: str
    client: str
    topics: tuple[str, ...]
    silent_ms: int  # since its last heartbeat


class SettledInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """A partition whose messages the group settles individually.

    All offsets before ``done_to`` are settled, and ``left`` later ones are not. ``workers`` may have messages in
    flight.
    """

    topic: TopicId
    partition: int
    done_to: Offset
    left: int
    start: Offset
    end: Offset
    workers: tuple[str, ...] = ()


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


class DeleteGroup(WireMessage, frozen=True, array_like=True, gc=False):
    """Deletes a group that has no members, along with its cursors."""

    TYPE: ClassVar[int] = 20
    group: str
    timeout_ms: int = 10_000


class DeleteGroupReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 148
    error: int
    message: str = ""


class ResetGroup(WireMessage, frozen=True, array_like=True, gc=False):
    """Sets the checkpoints of all slices of each (topic, partition) to an offset.

    Members lose those units first and get them back after the reset. A classic group must be empty, because its members
    would not notice.
    """

    TYPE: ClassVar[int] = 21
    group: str
    offsets: tuple[tuple[TopicId, int, Offset], ...]
    timeout_ms: int = 10_000


class ResetGroupReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 149
    error: int
    message: str = ""


class Sessions(WireMessage, frozen=True, array_like=True, gc=False):
    """Lists this node's delivery sessions for one consumer group, or all of them if ``group`` is empty."""

    TYPE: ClassVar[int] = 22
    group: str = ""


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
