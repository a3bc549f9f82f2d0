"""What a node remembers of the disks of the others: who asks it after a start is told what is missing (``identity``).

Of each peer: the incarnation of its disk, the highest promises and votes that were heard since this process began, and
how far its log was durable. Incarnation and length are written down, the length about once a second.

Invariant: nothing is remembered of a disk that another one has replaced.
"""

from __future__ import annotations

from corgi.base.ids import Ballot, NodeId, Slot
from corgi.broker.context import NodeContext
from corgi.broker.recovery.node_records import NodeRecord, log_record
from corgi.paxos.messages import Accepted, Promise, Recall

MARK_S = 1.0  # how often at most the length of a peer's log is written down


class PeerDisk:
    """What this node remembers of one peer."""

    __slots__ = ("ballots", "durable_to", "incarnation", "mark_at", "marked_to", "slots")

    def __init__(self, groups: int) -> None:
        self.incarnation = b""
        self.ballots = [Ballot(0)] * groups
        self.slots = [Slot(0)] * groups
        self.durable_to = 0  # position in its log
        self.marked_to = 0  # the same, as written down
        self.mark_at = 0.0  # not again before

    def forgotten(self, recall: Recall) -> str:
        """What its disk, which is the one that is known, should hold and does not."""
        reason = ""
        for group, ballot, slot in recall.marks:
            if not 0 <= group < len(self.ballots):
                continue
            if self.ballots[group] > ballot:
                reason = f"group {group}: the disk has forgotten a promise"
            elif self.slots[group] > slot:
                reason = f"group {group}: the disk has forgotten a vote"
        if self.durable_to > recall.durable_to:
            reason = reason or "the disk has forgotten what was synced"
        return reason


class PeerDisks:
    """Of all peers. ``of``: by peer."""

    def __init__(self, ctx: NodeContext) -> None:
        self._ctx = ctx
        options = ctx.options
        self.of = {peer: PeerDisk(options.all_groups) for peer in options.members if peer != options.node}
        self._found: dict[NodeId, PeerDisk] = {}  # in the log, of nodes that are not known yet

    def meet(self, peer: NodeId) -> None:
        """It is a node of the cluster."""
        if peer not in self.of:
            self.of[peer] = self._found.pop(peer, PeerDisk(self._ctx.options.all_groups))

    def forget(self, peer: NodeId) -> None:
        """It was removed from the cluster."""
        self.of.pop(peer, None)

    def add_group(self) -> None:
        for disk in (*self.of.values(), *self._found.values()):
            disk.ballots.append(Ballot(0))
            disk.slots.append(Slot(0))

    def forget_group(self, group: int) -> None:
        """It lies here no more, so nothing is heard of who recovers in it."""
        for disk in self.of.values():
            disk.ballots[group], disk.slots[group] = Ballot(0), Slot(0)

    def forget_length(self, peer: NodeId) -> None:
        """Its log is another one, or a shorter one; or may have become so while it sent no heartbeats here."""
        disk = self.of[peer]
        disk.durable_to = 0
        if disk.marked_to:
            self.mark(peer, disk)

    def recover(self, record: NodeRecord) -> None:
        """A record on a peer, of the disk scan."""
        peer = NodeId(record.peer)
        disk = self.of.get(peer) or self._found.setdefault(peer, PeerDisk(self._ctx.options.all_groups))
        disk.incarnation = record.incarnation
        if record.durable_to >= 0:
            disk.durable_to = disk.marked_to = record.durable_to

    def remember(self, peer: NodeId, incarnation: bytes) -> None:
        """This is its disk."""
        self.of[peer].incarnation = incarnation
        self._persist(NodeRecord(peer, incarnation))

    def take_disk(self, peer: NodeId, incarnation: bytes) -> None:
        """It is another one than this node knew, and the right one."""
        disk = self.of[peer]
        disk.ballots = [Ballot(0)] * len(disk.ballots)
        disk.slots = [Slot(0)] * len(disk.slots)
        disk.durable_to = disk.marked_to = 0
        self.remember(peer, incarnation)

    def on_heartbeat(self, peer: NodeId, durable_to: int) -> bool:
        """A heartbeat tells how far the log of a peer that votes is durable. Whether something is written down."""
        disk = self.of[peer]
        present = self._ctx.incarnations.get(peer, b"")
        taken = False
        if durable_to > 0 and disk.incarnation and present and present != disk.incarnation:
            self.take_disk(peer, present)  # this node was away, or had an old disk, when the peer's was replaced
            taken = True
        disk.durable_to = max(disk.durable_to, durable_to)
        if disk.durable_to > disk.marked_to and disk.incarnation and self._ctx.clock.now() >= disk.mark_at:
            self.mark(peer, disk)
            return True
        return taken

    def mark(self, peer: NodeId, disk: PeerDisk) -> None:
        """Write down how far its log is durable."""
        disk.marked_to = disk.durable_to
        disk.mark_at = self._ctx.clock.now() + MARK_S
        self._persist(NodeRecord(peer, disk.incarnation, durable_to=disk.marked_to))

    def promised(self, sender: NodeId, message: Promise) -> None:
        disk = self.of[sender]
        disk.ballots[message.group] = max(disk.ballots[message.group], message.ballot)

    def accepted(self, sender: NodeId, message: Accepted) -> None:
        disk = self.of[sender]
        if message.slot > disk.slots[message.group]:
            disk.slots[message.group] = message.slot
        if message.ballot > disk.ballots[message.group]:
            disk.ballots[message.group] = message.ballot

    def records(self) -> list[NodeRecord]:
        """What the start of a segment has to tell."""
        return [
            NodeRecord(peer, disk.incarnation, durable_to=disk.marked_to or -1)
            for peer, disk in self.of.items()
            if disk.incarnation
        ]

    def _persist(self, record: NodeRecord) -> None:
        self._ctx.wal.append(log_record(record))
