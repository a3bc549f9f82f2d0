"""How much this node may still write down, and what for: the last segment of a full disk is kept to make room with.

A full disk tells itself when the next segment cannot be made, with the present one nearly empty before it. Users'
messages are then refused early, and what is left of that segment is for what makes room: settings and log starts of
topics, promises, epoch records, values moved out of sparse segments. As a story: (1) too few nodes have room for a
majority; (2) leaders propose no messages any more and clients are told "disk-full"; (3) what was in flight is still
voted for; (4) retention passes, or is shortened; (5) log starts move, segments are freed, the next one is made.

It knows the disk by its port and the others by their heartbeats, and decides nothing that safety depends on. Invariant:
what this node takes while its disk is full fits the segment that it has.
"""

from __future__ import annotations

from corgi.base.command import Buffer, CommandKind, decode_data, iter_commands, iter_data, peek_command
from corgi.base.ids import DELAY, FIRST_USER_TOPIC, GroupId, NodeId, TopicId
from corgi.broker.context import NodeContext
from corgi.broker.election.failure_detector import FailureDetector
from corgi.broker.replication.group import Group

MESSAGES_SHARE = 1 / 2  # of the last segment are not for messages, …
FLIGHT_SHARE = 1 / 4  # … but for those in flight when too few nodes have room, for values that are moved or learned
FLOOR_SHARE = 1 / 16  # nothing is taken below; promises of a candidate and the states of a restart go on
_WITH_MESSAGES = (CommandKind.COMPACTED, CommandKind.SPOOLED)


class DiskSpace:
    """``full``: no room for the node's next segment. ``restricted``: the groups in which too few members have room
    to choose messages."""

    __slots__ = ("_ctx", "_detector", "full", "restricted")

    def __init__(self, ctx: NodeContext, detector: FailureDetector) -> None:
        self._ctx = ctx
        self._detector = detector
        self.full = False
        self.restricted: set[GroupId] = set()

    def refresh(self) -> None:
        """See anew in which groups a majority has room. Only full disks restrict: what is not linked is no reason."""
        ctx, detector = self._ctx, self._detector
        full = {peer for peer in detector.full if detector.linked(peer)}
        if self.full:
            full.add(detector.me)
        self.restricted = {group.id for group in ctx.groups if self._restricts(group, full)} if full else set()

    def _restricts(self, group: Group, full: set[NodeId]) -> bool:
        if not group.held:
            return group.announced is not None and group.announced.restricted
        members, detector = group.replica.members, self._detector
        with_space = sum(node not in full and (node == detector.me or detector.linked(node)) for node in members.nodes)
        return with_space < members.majority and not full.isdisjoint(members.nodes)

    @property
    def any(self) -> bool:
        """Something can still be written down."""
        return not self.full or self._left() > FLOOR_SHARE * self._ctx.wal.segment_bytes

    @property
    def for_messages(self) -> bool:
        """Messages may be proposed here, in groups that are not restricted."""
        return not self.full or self._left() > MESSAGES_SHARE * self._ctx.wal.segment_bytes

    def is_full(self, node: NodeId) -> bool:
        """Whether the disk of this node or another one is full, as far as is known here."""
        view = self._detector.peers.get(node)
        return self.full if node == self._ctx.options.node else view is not None and view.full

    def for_copies(self, length: int = 0) -> bool:
        """Values may be written down that are chosen already: moved, learned, or missing."""
        return not self.full or self._left() - length > FLIGHT_SHARE * self._ctx.wal.segment_bytes

    def takes(self, value: Buffer) -> bool:
        """A value of others may be written down. Raises CorgiError if it makes no sense."""
        if not self.full:
            return True
        left, segment = self._left() - len(value), self._ctx.wal.segment_bytes
        if left > (FLIGHT_SHARE if self.restricted else MESSAGES_SHARE) * segment:
            return True
        return left > FLOOR_SHARE * segment and not holds_messages(value)

    def _left(self) -> int:
        return self._ctx.wal.room


def holds_messages(value: Buffer) -> bool:
    """Whether a value appends to a user's topic, or holds what compaction leaves of one: that takes room first. Raises
    CorgiError if it makes no sense."""
    return any(
        command.kind in _WITH_MESSAGES
        or (
            command.kind == CommandKind.DATA
            and any(_is_users(append.topic) for append in decode_data(command.body, command.body_at).appends)
        )
        for command in iter_commands(value)
    )


def is_message(command: Buffer) -> bool:
    """Whether an encoded command appends to a user's topic, or holds what compaction leaves of one."""
    kind = peek_command(command)[0]
    if kind != CommandKind.DATA:
        return kind in _WITH_MESSAGES
    return any(_is_users(topic) for topic, _, _ in iter_data(command))


def _is_users(topic: TopicId) -> bool:
    """Users' messages, also those that are to be published later."""
    return topic >= FIRST_USER_TOPIC or topic == DELAY
