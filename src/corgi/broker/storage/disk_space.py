"""Disk space admission control. The last two segments of a full disk are a reserve, for draining and deleting data.

A disk is reported full when a segment cannot be created, while the current one is still nearly empty and the next one,
the spare, is unused. New messages are then rejected early. A cluster recovers like this:

1. Too few nodes have free space to form a majority.
2. Leaders stop proposing messages, and clients get "disk-full".
3. Values already in flight still get their votes.
4. Workers settle their jobs, retention expires, or an operator deletes data.
5. Log starts advance, segments are deleted, and new ones are created.

The reserve renews itself. Leases and settlements are dead once a snapshot covers them, so when they have filled the
current segment, the log continues in the spare and the filled segment becomes the next spare (``segment_rewriting``).
Data that stays, such as results, may therefore take only a part of the reserve, and never the space of the spare.

A disk may have no spare: it is too small, or it was already full under an earlier release. So each use (``space_use``)
also ends at its own mark in the very last segment, and cannot take the space of a more important one.

A value that the acceptors refuse blocks every later slot. So each node reports in its heartbeats what it still admits,
a command is proposed only while a majority admits it, and acceptors take it beyond that mark. Safety does not depend on
this module.

Invariant: everything that a node accepts while its disk is full fits in its existing segments.
"""

from corgi.base.cluster.command import Body, Buffer, CommandKind, command_body, iter_commands, peek_command
from corgi.base.ids import GroupId, NodeId
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.storage.space_use import SpaceUse, use_of

# Each share is the end of the last segment that is closed to something.
TIMERS_SHARE = 13 / 16  # to due timers, which must leave space for the results of workers that return
RESULTS_SHARE = 5 / 8  # to new results
MESSAGES_SHARE = 1 / 2  # to the messages of groups that have a majority elsewhere
ORDINARY_SHARE = 3 / 8  # to new ordinary commands; the rest lets a deletion empty a sparse segment
FLIGHT_SHARE = 1 / 4  # to in-flight messages of a restricted group, and to learned values
FREEING_SHARE = 1 / 8  # to in-flight results, and to plans to empty a segment
MOVES_SHARE = 3 / 32  # to the values of a segment that is being emptied
FLOOR_SHARE = 1 / 16  # to everything except a candidate's promises and the state records of a restart
SPARE_SHARE_MIN = 5 / 4  # of a segment: a full disk with more free or reclaimable space has a spare
RESULT_SHARE_MAX = 1 / 8  # a larger command with results counts as a message
HISTORY_SHARE = 1 / 32  # for the newest settlements of all Paxos groups, once the older ones are deleted
PENDING_SHARE_MAX = 1 / 16  # of a node's commands in restricted groups, which no heartbeat reflects yet

assert RESULTS_SHARE - RESULT_SHARE_MAX > ORDINARY_SHARE > FLIGHT_SHARE > FREEING_SHARE > MOVES_SHARE > FLOOR_SHARE
assert 1 + RESULTS_SHARE - RESULT_SHARE_MAX > SPARE_SHARE_MIN


class DiskSpace:
    """``full``: a segment cannot be created. ``restricted``: groups without a majority that has free space."""

    __slots__ = ("_ctx", "_detector", "_reserve_bytes", "full", "moving_bytes", "restricted", "withheld_bytes")

    def __init__(self, ctx: NodeContext, detector: FailureDetector) -> None:
        self._ctx = ctx
        self._detector = detector
        self._reserve_bytes: int | None = None  # its size; None until the segments of a full disk are surveyed
        self.full = False
        self.restricted: set[GroupId] = set()
        self.moving_bytes = 0  # set aside for the rest of the segment that is being emptied
        self.withheld_bytes = 0  # unused space that the spare needs, beyond the dead space that can replace it

    def set_full(self, full: bool) -> None:
        self.full = full
        self._reserve_bytes = None
        wal = self._ctx.wal
        may_have_spare = full and len(wal.segments()) > 2
        self.withheld_bytes = wal.segment_bytes if may_have_spare else 0
        self.refresh()

    def set_reclaimable(self, length: int, filled_segments: int) -> None:
        """Record how much space the next rewriting will free. It can replace that much of the spare.

        A disk without a spare gains a part of one as its data dies.
        """
        wal = self._ctx.wal
        free_bytes = wal.unused_bytes + length
        if self._reserve_bytes is None:
            self._reserve_bytes = 2 * wal.segment_bytes if self._has_spare(free_bytes, filled_segments) else 0
        self._reserve_bytes = max(self._reserve_bytes, free_bytes)
        spare_bytes = min(wal.segment_bytes, self._reserve_bytes - wal.segment_bytes)
        self.withheld_bytes = max(0, spare_bytes - length)

    def _has_spare(self, free_bytes: int, filled_segments: int) -> bool:
        """Return whether the disk had a spare when it became full, which may have been before a restart.

        The spare is unused, or the log has continued in it and another segment is about to replace it. Results leave
        more than SPARE_SHARE_MIN free, so no restart changes the answer, and they never get their part again.
        """
        wal = self._ctx.wal
        is_renewing = filled_segments > 1 and free_bytes > SPARE_SHARE_MIN * wal.segment_bytes
        return wal.unused_bytes > wal.segment_bytes or is_renewing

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
    def admitted(self) -> SpaceUse:
        """The highest use for which this node has space."""
        if not self.full:
            return SpaceUse.MESSAGE
        set_aside = max(self.moving_bytes, self.withheld_bytes)
        if self._leaves(TIMERS_SHARE, set_aside):
            return SpaceUse.TIMER
        if self._leaves(RESULTS_SHARE, set_aside):
            return SpaceUse.RESULT
        return SpaceUse.ORDINARY if self._leaves(ORDINARY_SHARE, self.moving_bytes) else SpaceUse.FREEING

    def spent(self, use: SpaceUse) -> bool:
        """Return whether full disks refuse this use in a Paxos group that this node leads."""
        groups = [self._ctx.groups[number] for number in self.restricted]
        return any(group.replica.leading and self.admitted_in(group) < use for group in groups)

    def history_limits(self) -> dict[GroupId, int]:
        """Return the bytes of settlements that each Paxos group may keep, for those whose reserve is low."""
        if not self.restricted:
            return {}
        groups = self._ctx.groups
        limit = int(HISTORY_SHARE * self._ctx.wal.segment_bytes / len(groups))
        return {number: limit for number in self.restricted if self.admitted_in(groups[number]) < SpaceUse.TIMER}

    def admitted_in(self, group: Group) -> int:
        """Return the highest use for which a majority of a group's replicas has space, including a local leader."""
        if group.id not in self.restricted:
            return SpaceUse.MESSAGE
        if not group.is_serving:
            return group.announced.admitted if group.announced else SpaceUse.FREEING
        members, detector = group.replica.members, self._detector
        linked = [node for node in members.nodes if node == detector.me or detector.linked(node)]
        best = sorted(map(self._admitted_by, linked), reverse=True)[: members.majority]
        if group.replica.leading:
            best.append(self.admitted)
        return min([SpaceUse.TIMER, *best])

    def _admitted_by(self, node: NodeId) -> int:
        if node == self._detector.me:
            return self.admitted
        view = self._detector.peers[node]
        return view.admitted if view.full else SpaceUse.MESSAGE

    def admits(self, group: Group, kind: CommandKind, body: Body, *, frees_space: bool) -> bool:
        """Return whether this node may submit a command to a restricted group."""
        if frees_space:
            return self._leaves(FLOOR_SHARE, len(body))
        if kind is CommandKind.RECLAIM:  # it copies batches
            return False
        pending_bytes = sum(self._ctx.groups[number].proposals.pending_bytes for number in self.restricted)
        if pending_bytes > PENDING_SHARE_MAX * self._ctx.wal.segment_bytes:
            return False
        return self._use_of(kind, bytes(body)) <= self.admitted_in(group)

    def refuses(self, group: Group, command: Buffer) -> bool:
        """Return whether a queued command has messages or results for which there is no longer space."""
        admitted = self.admitted_in(group) if group.id in self.restricted else self.admitted
        return self._use_of(peek_command(command)[0], command_body(command)) > max(admitted, SpaceUse.ORDINARY)

    def _use_of(self, kind: int, body: Buffer) -> SpaceUse:
        use = use_of(kind, body, self._ctx.meta)
        if use >= SpaceUse.RESULT and len(body) > RESULT_SHARE_MAX * self._ctx.wal.segment_bytes:
            return SpaceUse.MESSAGE
        return use

    @property
    def any(self) -> bool:
        """Whether anything can still be written."""
        return self._leaves(FLOOR_SHARE)

    @property
    def for_messages(self) -> bool:
        """Whether this node may propose messages in groups that are not restricted."""
        return self._leaves(MESSAGES_SHARE, self.withheld_bytes)

    def is_full(self, node: NodeId) -> bool:
        """Return whether the disk of a node is known to be full."""
        view = self._detector.peers.get(node)
        return self.full if node == self._ctx.options.node else view is not None and view.full

    def for_copies(self) -> bool:
        """Return whether already chosen values may be written, without freeing a segment."""
        return self._leaves(FLIGHT_SHARE)

    def for_emptying(self, length: int, *, is_urgent: bool) -> bool:
        """Return whether there is space for all the live values of a segment. If urgent, ordinary commands may wait."""
        return self._leaves(FREEING_SHARE if is_urgent else ORDINARY_SHARE, length)

    def for_moves(self, length: int) -> bool:
        """Return whether more values may be moved out of the segment that is being emptied."""
        return self._leaves(MOVES_SHARE, length)

    def takes(self, value: Buffer) -> bool:
        """Return whether a value from a peer may be written. Raises CorgiError if it is malformed."""
        if not self.full or self._leaves(MESSAGES_SHARE, len(value) + self.withheld_bytes):
            return True
        if self.restricted and self._leaves(FLIGHT_SHARE, len(value)):
            return True
        uses = {self._use_of(command.kind, command.body) for command in iter_commands(value)}
        if SpaceUse.MESSAGE in uses:
            return False
        if SpaceUse.RESULT in uses or SpaceUse.TIMER in uses:
            return bool(self.restricted) and self._leaves(FREEING_SHARE, len(value))
        return self._leaves(FLOOR_SHARE, len(value))

    def _leaves(self, share: float, length: int = 0) -> bool:
        """Return whether the disk is not full, or has more than this share of a segment left after ``length`` bytes."""
        wal = self._ctx.wal
        return not self.full or wal.unused_bytes - length > share * wal.segment_bytes
