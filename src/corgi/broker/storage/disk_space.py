"""Disk space admission control. The last segment of a full disk is reserved for writes that free space.

A disk is reported full when the next segment cannot be created, while the current one is still nearly empty. User
messages are then rejected early. The rest of the segment is kept for topic settings, log starts, promises, epoch
records and values moved out of sparse segments. A cluster recovers like this:

1. Too few nodes have free space to form a majority.
2. Leaders stop proposing messages, and clients get "disk-full".
3. Values already in flight still get their votes.
4. Retention expires, or an operator shortens it.
5. Log starts advance, segments are deleted, and the next segment is created.

The state of other nodes' disks comes from their heartbeats. Safety does not depend on this module.

Invariant: everything that a node accepts while its disk is full fits in its current segment.
"""

from __future__ import annotations

from corgi.base.command import (
    COMMAND_HEADER_BYTES,
    Buffer,
    CommandKind,
    decode_data,
    iter_commands,
    iter_data,
    peek_command,
)
from corgi.base.ids import DELAY, FIRST_USER_TOPIC, GroupId, NodeId, TopicId
from corgi.broker.groups.context import NodeContext
from corgi.broker.groups.group import Group
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.state.mirrored import holds_batches

MESSAGES_SHARE = 1 / 2  # this part of the last segment is closed to new messages
FLIGHT_SHARE = 1 / 4  # closed even to in-flight messages of a restricted group, and to moved or learned values
FLOOR_SHARE = 1 / 16  # closed to everything except a candidate's promises and the state records of a restart
_COPIES = (CommandKind.MIRRORED, CommandKind.COPIED_JOBS)  # their bodies are a table, and then any batches
_WITH_MESSAGES = (CommandKind.CHUNKED, CommandKind.COMPACTED, CommandKind.SPOOLED)


class DiskSpace:
    """``full``: the next segment cannot be created. ``restricted``: groups without a majority that has free space."""

    __slots__ = ("_ctx", "_detector", "full", "restricted")

    def __init__(self, ctx: NodeContext, detector: FailureDetector) -> None:
        self._ctx = ctx
        self._detector = detector
        self.full = False
        self.restricted: set[GroupId] = set()

    def refresh(self) -> None:
        """Recompute ``restricted``. Only full disks restrict a group; disconnected members alone do not."""
        ctx, detector = self._ctx, self._detector
        full = {peer for peer in detector.full if detector.linked(peer)}
        if self.full:
            full.add(detector.me)
        self.restricted = {group.id for group in ctx.groups if self._restricts(group, full)} if full else set()

    def _restricts(self, group: Group, full: set[NodeId]) -> bool:
        if not group.is_serving:
            return group.announced is not None and group.announced.restricted
        members, detector = group.replica.members, self._detector
        with_space = sum(node not in full and (node == detector.me or detector.linked(node)) for node in members.nodes)
        return with_space < members.majority and not full.isdisjoint(members.nodes)

    @property
    def any(self) -> bool:
        """Whether anything can still be written."""
        return not self.full or self._left() > FLOOR_SHARE * self._ctx.wal.segment_bytes

    @property
    def for_messages(self) -> bool:
        """Whether this node may propose messages in groups that are not restricted."""
        return not self.full or self._left() > MESSAGES_SHARE * self._ctx.wal.segment_bytes

    def is_full(self, node: NodeId) -> bool:
        """Return whether the disk of a node is known to be full."""
        view = self._detector.peers.get(node)
        return self.full if node == self._ctx.options.node else view is not None and view.full

    def for_copies(self, length: int = 0) -> bool:
        """Return whether already chosen values may be written: moved or learned ones."""
        return not self.full or self._left() - length > FLIGHT_SHARE * self._ctx.wal.segment_bytes

    def takes(self, value: Buffer) -> bool:
        """Return whether a value from a peer may be written. Raises CorgiError if it is malformed."""
        if not self.full:
            return True
        left, segment = self._left() - len(value), self._ctx.wal.segment_bytes
        if left > (FLIGHT_SHARE if self.restricted else MESSAGES_SHARE) * segment:
            return True
        return left > FLOOR_SHARE * segment and not holds_messages(value)

    def _left(self) -> int:
        return self._ctx.wal.unused_bytes


def holds_messages(value: Buffer) -> bool:
    """Return whether a value holds user messages, including compacted batches, which use space before freeing any.

    Raises CorgiError if the value is malformed.
    """
    return any(
        command.kind in _WITH_MESSAGES
        or (command.kind in _COPIES and holds_batches(command.body))
        or (
            command.kind == CommandKind.DATA
            and any(_is_user_topic(append.topic) for append in decode_data(command.body, command.body_at).appends)
        )
        for command in iter_commands(value)
    )


def is_message(command: Buffer) -> bool:
    """Return whether an encoded command holds user messages, including compacted batches."""
    kind = peek_command(command)[0]
    if kind in _COPIES:
        return holds_batches(memoryview(command)[COMMAND_HEADER_BYTES:])
    if kind != CommandKind.DATA:
        return kind in _WITH_MESSAGES
    return any(_is_user_topic(topic) for topic, _, _ in iter_data(command))


def _is_user_topic(topic: TopicId) -> bool:
    """Return whether a topic holds user messages. Delayed messages count."""
    return topic >= FIRST_USER_TOPIC or topic == DELAY
