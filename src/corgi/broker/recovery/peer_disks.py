"""A node's record of its peers' disks, used to detect that a restarted peer has lost data (``identity``).

For each peer: the incarnation of its disk, its highest promises and votes seen since this process started, and how far
its log was durable. The incarnation and that position are logged, the position about once a second.

Invariant: nothing is remembered about a disk that has been replaced.
"""

from corgi.base.ids import Ballot, NodeId, Slot
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.recovery.node_records import NodeRecord, log_record
from corgi.core.paxos.messages import Accepted, Promise, Recall

MARK_S = 1.0  # minimum interval between records of a peer's log position


class PeerDisk:
    """The known state of one peer's disk."""

    __slots__ = ("ballots", "durable_to", "incarnation", "mark_at", "marked_to", "slots")

    def __init__(self, groups: int) -> None:
        self.incarnation = b""
        self.ballots = [Ballot(0)] * groups
        self.slots = [Slot(0)] * groups
        self.durable_to = 0  # a position in its log
        self.marked_to = 0  # the last durable_to that was logged
        self.mark_at = 0.0  # earliest time for the next such record

    def forgotten(self, recall: Recall) -> str:
        """Describe any promise, vote or synced data that is missing from the peer's disk, or return ""."""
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
    """``of`` maps each peer to the known state of its disk."""

    def __init__(self, ctx: NodeContext) -> None:
        self._ctx = ctx
        options = ctx.options
        self.of = {peer: PeerDisk(options.all_groups) for peer in options.members if peer != options.node}
        self._found: dict[NodeId, PeerDisk] = {}  # from the log, for nodes that are not known as peers yet

    def add_peer(self, peer: NodeId) -> None:
        """Add a node of the cluster."""
        if peer not in self.of:
            self.of[peer] = self._found.pop(peer, PeerDisk(self._ctx.options.all_groups))

    def has_met(self, peer: NodeId) -> bool:
        """Return whether the peer has ever connected to this node."""
        return peer in self._ctx.incarnations or (peer in self.of and bool(self.of[peer].incarnation))

    def forget(self, peer: NodeId) -> None:
        """Drop a node that was removed from the cluster."""
        self.of.pop(peer, None)

    def add_group(self) -> None:
        for disk in (*self.of.values(), *self._found.values()):
            disk.ballots.append(Ballot(0))
            disk.slots.append(Slot(0))

    def forget_group(self, group: int) -> None:
        """Forget the votes in a group that is no longer hosted here, since recoveries in it would go unnoticed."""
        for disk in self.of.values():
            disk.ballots[group], disk.slots[group] = Ballot(0), Slot(0)

    def forget_length(self, peer: NodeId) -> None:
        """Forget a peer's log position: its log was replaced or shortened, or may have been while it sent no
        heartbeats.
        """
        disk = self.of[peer]
        disk.durable_to = 0
        if disk.marked_to:
            self.mark(peer, disk)

    def recover(self, record: NodeRecord) -> None:
        """Process a record about a peer from the startup scan."""
        peer = NodeId(record.peer)
        disk = self.of.get(peer) or self._found.setdefault(peer, PeerDisk(self._ctx.options.all_groups))
        disk.incarnation = record.incarnation
        if record.durable_to >= 0:
            disk.durable_to = disk.marked_to = record.durable_to

    def remember(self, peer: NodeId, incarnation: bytes) -> None:
        """Record the peer's disk."""
        self.of[peer].incarnation = incarnation
        self._persist(NodeRecord(peer, incarnation))

    def take_disk(self, peer: NodeId, incarnation: bytes) -> None:
        """Accept a new disk as the peer's current one, and forget the old one."""
        disk = self.of[peer]
        disk.ballots = [Ballot(0)] * len(disk.ballots)
        disk.slots = [Slot(0)] * len(disk.slots)
        disk.durable_to = disk.marked_to = 0
        self.remember(peer, incarnation)

    def on_heartbeat(self, peer: NodeId, durable_to: int) -> bool:
        """Record how far a voting peer's log is durable. Return whether a log record was written."""
        disk = self.of[peer]
        present = self._ctx.incarnations.get(peer, b"")
        taken = False
        if durable_to > 0 and disk.incarnation and present and present != disk.incarnation:
            self.take_disk(peer, present)  # this node was down, or had an old disk, when the peer's was replaced
            taken = True
        disk.durable_to = max(disk.durable_to, durable_to)
        if disk.durable_to > disk.marked_to and disk.incarnation and self._ctx.clock.now() >= disk.mark_at:
            self.mark(peer, disk)
            return True
        return taken

    def mark(self, peer: NodeId, disk: PeerDisk) -> None:
        """Log how far the peer's log is durable."""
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
        """Return the records that a new segment must repeat."""
        return [
            NodeRecord(peer, disk.incarnation, durable_to=disk.marked_to or -1)
            for peer, disk in self.of.items()
            if disk.incarnation
        ]

    def _persist(self, record: NodeRecord) -> None:
        self._ctx.wal.append(log_record(record))
