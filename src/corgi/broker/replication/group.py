"""What one node holds of one Paxos group, or knows of it."""

from __future__ import annotations

from corgi.base import levels
from corgi.base.ids import GroupId, LeaderEpoch, NodeId, Slot
from corgi.base.levels import Level
from corgi.base.replica_sets import ReplicaSet
from corgi.broker.replication.forwarded import ForwardedCommands
from corgi.broker.replication.proposals import Proposals
from corgi.broker.replication.remote_outcomes import RemoteOutcomes
from corgi.broker.storage.values import Values
from corgi.log.slots import SlotTable
from corgi.paxos.messages import Announcement
from corgi.paxos.quorum import NOBODY, Members
from corgi.paxos.replica import Replica
from corgi.state.machine import Machine


class Group:
    """Consensus, state, own commands, and the commands that others forwarded to this leader.

    ``absent``: nothing of it lies here. ``held``: it lies here and this node is a member, so that clients are served
    from its state; a learner's copy is neither. ``founders`` vote as long as its log tells of no other replica set; of
    a group that was made later they may not be known yet. ``announced`` is the last word of its leaders.
    """

    __slots__ = (
        "absent",
        "announced",
        "awaited_to",
        "forwarded",
        "founders",
        "held",
        "id",
        "machine",
        "proposals",
        "remote",
        "replica",
        "slots",
        "values",
    )  # fmt: skip

    def __init__(
        self, group: GroupId, replica: Replica, machine: Machine, proposals: Proposals, values: Values
    ) -> None:
        self.id = group
        self.absent = False
        self.held = replica.votes
        self.founders: tuple[NodeId, ...] = ()
        self.announced: Announcement | None = None
        self.replica = replica
        self.machine = machine
        self.proposals = proposals
        self.values = values
        self.slots: SlotTable = values.tables[group]
        self.forwarded = ForwardedCommands(proposals.large_bytes)
        self.remote = RemoteOutcomes()
        self.awaited_to = Slot(0)  # up to this slot other nodes wait for outcomes

    @property
    def level(self) -> Level:
        if self.held:
            return self.machine.level
        return max(levels.REPLICA_SETS, self.announced.level if self.announced else levels.FIRST)

    @property
    def epoch(self) -> LeaderEpoch:
        announced = self.announced
        return self.machine.epoch if self.held or announced is None else max(announced.epoch, self.machine.epoch)

    @property
    def newest_set(self) -> ReplicaSet:
        """The last replica set that this node has applied or heard of."""
        own, announced = self.machine.replica_set, self.announced
        return announced.members if announced is not None and announced.members.slot >= own.slot else own

    @property
    def left_out(self) -> bool:
        """This node is none of the last replica set, by the word of a leader."""
        announced = self.announced
        return (
            announced is not None
            and self.newest_set is announced.members
            and self.replica.me not in announced.members.nodes
        )

    @property
    def wanted(self) -> bool:
        """Its leader names this node as a member or a learner."""
        announced, me = self.announced, self.replica.me
        return announced is not None and (me in announced.members.nodes or me in announced.learners)

    def announce(self, announced: Announcement) -> None:
        self.announced = announced
        if self.absent:
            self.update_replica_set()
        self.update_held()

    def update_replica_set(self) -> None:
        """The state was changed, or replaced, in a way that may tell of another replica set."""
        nodes = (self.newest_set if self.absent else self.machine.replica_set).nodes
        members = Members(nodes, nodes[0]) if nodes else Members(self.founders or (NOBODY,))
        self.replica.set_decided(members, self.machine.applied)
        self.update_held()

    def update_held(self) -> None:
        self.held = not self.absent and self.replica.votes and not self.left_out

    @property
    def busy(self) -> bool:
        """Something waits for the next message. A memory group that stands still may do so for days."""
        replica = self.replica
        stands = replica.acceptor.lazy and not replica.acceptor.voting
        return bool(replica.open_slots and not stands) or self.proposals.queued
