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


class Memory:
    """What this node remembers of one peer."""

    __slots__ = ("ballots", "durable_to", "incarnation", "mark_at", "marked_to", "slots")

    def __init__(self, groups: int) -> None:
        self.incarnation = b""
        self.ballots = [Ballot(0)] * groups
        self.slots = [Slot(0)] * groups
        self.durable_to = 0  # position in its log
        self.marked_to = 0  # the same, as written down
        self.mark_at = 0.0  # not again before

    def forgotten(self, told: Recall) -> str:
        """What its disk, which is the one that is known, should hold and does not."""
        reason = ""
        for group, ballot, slot in told.marks:
            if not 0 <= group < len(self.ballots):
                continue
            if self.ballots[group] > ballot:
                reason = f"group {group}: the disk has forgotten a promise"
            elif self.slots[group] > slot:
                reason = f"group {group}: the disk has forgotten a vote"
        if self.durable_to > told.durable_to:
            reason = reason or "the disk has forgotten what was synced"
        return reason


class PeerMarks:
    """Of all peers. ``of``: by peer."""

    def __init__(self, ctx: NodeContext) -> None:
        self._ctx = ctx
        options = ctx.options
        self.of = {peer: Memory(options.all_groups) for peer in options.members if peer != options.node}
        self._found: dict[NodeId, Memory] = {}  # in the log, of nodes that are not known yet

    def meet(self, peer: NodeId) -> None:
        """It is a node of the cluster."""
        if peer not in self.of:
            self.of[peer] = self._found.pop(peer, Memory(self._ctx.options.all_groups))

    def forget(self, peer: NodeId) -> None:
        """It was removed from the cluster."""
        self.of.pop(peer, None)

    def add_group(self) -> None:
        for memory in (*self.of.values(), *self._found.values()):
            memory.ballots.append(Ballot(0))
            memory.slots.append(Slot(0))

    def forget_group(self, group: int) -> None:
        """It lies here no more, so nothing is heard of who recovers in it."""
        for memory in self.of.values():
            memory.ballots[group], memory.slots[group] = Ballot(0), Slot(0)

    def forget_length(self, peer: NodeId) -> None:
        """Its log is another one, or a shorter one; or may have become so while it sent no heartbeats here."""
        memory = self.of[peer]
        memory.durable_to = 0
        if memory.marked_to:
            self.mark(peer, memory)

    def recover(self, told: NodeRecord) -> None:
        """A record on a peer, of the disk scan."""
        peer = NodeId(told.peer)
        memory = self.of.get(peer) or self._found.setdefault(peer, Memory(self._ctx.options.all_groups))
        memory.incarnation = told.incarnation
        if told.durable_to >= 0:
            memory.durable_to = memory.marked_to = told.durable_to

    def remember(self, peer: NodeId, incarnation: bytes) -> None:
        """This is its disk."""
        self.of[peer].incarnation = incarnation
        self._persist(NodeRecord(peer, incarnation))

    def take_disk(self, peer: NodeId, incarnation: bytes) -> None:
        """It is another one than this node knew, and the right one."""
        memory = self.of[peer]
        memory.ballots = [Ballot(0)] * len(memory.ballots)
        memory.slots = [Slot(0)] * len(memory.slots)
        memory.durable_to = memory.marked_to = 0
        self.remember(peer, incarnation)

    def beaten(self, peer: NodeId, durable_to: int) -> bool:
        """A heartbeat tells how far the log of a peer that votes is durable. Whether something is written down."""
        memory = self.of[peer]
        present = self._ctx.incarnations.get(peer, b"")
        taken = False
        if durable_to > 0 and memory.incarnation and present and present != memory.incarnation:
            self.take_disk(peer, present)  # this node was away, or had an old disk, when the peer's was replaced
            taken = True
        memory.durable_to = max(memory.durable_to, durable_to)
        if memory.durable_to > memory.marked_to and memory.incarnation and self._ctx.clock.now() >= memory.mark_at:
            self.mark(peer, memory)
            return True
        return taken

    def mark(self, peer: NodeId, memory: Memory) -> None:
        """Write down how far its log is durable."""
        memory.marked_to = memory.durable_to
        memory.mark_at = self._ctx.clock.now() + MARK_S
        self._persist(NodeRecord(peer, memory.incarnation, durable_to=memory.marked_to))

    def promised(self, sender: NodeId, message: Promise) -> None:
        memory = self.of[sender]
        memory.ballots[message.group] = max(memory.ballots[message.group], message.ballot)

    def accepted(self, sender: NodeId, message: Accepted) -> None:
        memory = self.of[sender]
        if message.slot > memory.slots[message.group]:
            memory.slots[message.group] = message.slot
        if message.ballot > memory.ballots[message.group]:
            memory.ballots[message.group] = message.ballot

    def records(self) -> list[NodeRecord]:
        """What the start of a segment has to tell."""
        return [
            NodeRecord(peer, memory.incarnation, durable_to=memory.marked_to or -1)
            for peer, memory in self.of.items()
            if memory.incarnation
        ]

    def _persist(self, told: NodeRecord) -> None:
        self._ctx.wal.append(log_record(told))
