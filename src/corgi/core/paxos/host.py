"""The interface through which a Paxos replica uses its node."""

from typing import Protocol

from corgi.base.cluster.command import Buffer
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.ports import LogRecord
from corgi.core.paxos.messages import Accept, PeerMessage
from corgi.core.paxos.window import Window


class Host(Protocol):
    """Implemented by the node. Only ``chosen`` may call back into the replica before it returns."""

    spares: set[NodeId]  # the followers whose votes were not needed last time, shared by all groups
    hedges: dict[GroupId, float]  # when each group needs ``Proposer.hedge``
    active: set[GroupId]  # a group adds itself whenever its ballot, prefix or timers change. Only these are ticked
    small_bytes: int  # a smaller value does not count in any window

    @property
    def spared_bytes(self) -> int:
        """A spare follower gets a value below this size only once it is chosen."""
        ...

    def now(self) -> float: ...

    def jitter(self) -> float:
        """Return a uniform random number in [0, 1)."""
        ...

    def round_s(self) -> float:
        """Return the current time for a vote to be requested, written and acknowledged, or 0.0 if negligible."""
        ...

    def send(self, peer: NodeId, message: PeerMessage, payload: Buffer = b"") -> None: ...

    def send_accept(self, peer: NodeId, accept: Accept, value: Buffer) -> None:
        """Like ``send``, and in order with it. An Accept for a chosen slot may wait for the next heartbeat."""
        ...

    def is_answered(self, peer: NodeId, sent_at: float) -> bool:
        """Return False while a message that was sent to the peer at this time, or its answer, may be on the way."""
        ...

    def has_arrived(self, peer: NodeId, at: float) -> bool:
        """Return False while something that the peer had to send at this time may be on the way."""
        ...

    def window(self, node: NodeId) -> Window:
        """Return the window of the values, of all groups, that await the vote of a peer or of this node."""
        ...

    def window_opened(self) -> None:
        """Report that a full window may have room again."""
        ...

    def is_lagging(self) -> bool:
        """Return whether this node needs so long for the values that it lacks that others should lead."""
        ...

    def persist(self, record: LogRecord) -> None:
        """Queue a record for the disk. Once it is durable, its release message is sent and ``Replica.durable`` runs."""
        ...

    def chosen(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        """Apply a chosen value. Slots arrive in order, exactly once."""
        ...

    def chosen_unread(self, group: GroupId, slot: Slot) -> None:
        """Report, during recovery, a chosen slot whose local value is corrupt.

        These calls are in slot order with ``chosen``. No later slot is applied until the value has been fetched.
        """
        ...

    def readable(self, group: GroupId) -> Slot:
        """Return the last slot before the first corrupt chosen value on this node, or -1 if none is corrupt."""
        ...

    def epoch_value(self, group: GroupId, ballot: Ballot) -> bytes:
        """Return the value that holds the epoch record of a new leader."""
        ...

    def noop_value(self) -> bytes: ...

    def in_memory(self, group: GroupId, slot: Slot) -> Buffer | None:
        """Return a chosen value if it is cached in memory."""
        ...

    def removed(self, peer: NodeId) -> bool:
        """Return whether the node has left the cluster for good."""
        ...

    def linked(self, peer: NodeId) -> bool:
        """Return whether the data connection is up and the peer was heard within the suspicion time."""
        ...

    def serves(self, leader: NodeId, group: GroupId, ballot: Ballot) -> bool:
        """Return whether the leader of ``ballot`` is linked and does not report a prolonged loss of its majority.

        After a one-way partition, a leader can be heard although it hears no one.
        """
        ...

    def prepares(self, group: GroupId, leader: NodeId, ballot: Ballot, *, forced: bool) -> None:
        """Record a leadership attempt.

        Unless it is ``forced``, also log why the leader of ``ballot`` (0 if unknown) is presumed dead.
        """
        ...

    def leader_lives(self, group: GroupId, ballot: Ballot) -> bool:
        """Return whether this node hears the leader of ``ballot``, which may be itself, and that leader is healthy.

        A healthy leader recently had a quorum and its disk makes progress.
        """
        ...

    def relays(self, peer: NodeId, group: GroupId, ballot: Ballot) -> bool:
        """Return whether the peer is linked and reports that it hears the leader of ``ballot``."""
        ...

    def has_all_heartbeats(self) -> bool:
        """Return whether every peer that has just connected has sent a heartbeat."""
        ...

    def loss_accepted(self, group: GroupId, first: Slot) -> None:
        """Report that the group continues from slot ``first`` although a majority has lost votes.

        All members have promised. Values chosen in or after ``first`` may be lost.
        """
        ...

    def may_copy(self) -> bool:
        """Return whether the log has space for learned values."""
        ...

    def writes_copies(self) -> bool:
        """Return whether so many learned values await the disk that no more should be requested yet."""
        ...

    def may_learn(self, value: Buffer) -> bool:
        """Return whether the log has space for this learned value."""
        ...

    def may_lead(self, group: GroupId) -> bool:
        """Return whether this node's clock, disk and state let it lead, and it has applied all known chosen slots."""
        ...

    def successors(self, group: GroupId) -> list[NodeId]:
        """Return the other reachable members that report they can lead the group, best first."""
        ...

    def wake_at(self, when: float) -> None:
        """Schedule ``Replica.tick`` for no later than ``when``."""
        ...

    def count(self, name: str, by: int = 1) -> None:
        """Increment a counter."""
        ...

    def note(self, name: str, group: GroupId, detail: str = "") -> None:
        """Record a timestamped leadership event."""
        ...
