"""One node's replica of a Paxos group, or what it knows of a group that is hosted elsewhere."""

from __future__ import annotations

from corgi.base import levels
from corgi.base.ids import GroupId, LeaderEpoch, NodeId, Slot
from corgi.base.levels import Level
from corgi.base.replica_sets import ReplicaSet
from corgi.broker.groups.forwarded import ForwardedCommands
from corgi.broker.groups.proposals import Proposals
from corgi.broker.groups.remote_outcomes import RemoteOutcomes
from corgi.broker.groups.stopwatch import Stopwatch
from corgi.broker.groups.values import Values
from corgi.log.slots import SlotTable
from corgi.paxos.node_messages import Announcement
from corgi.paxos.quorum import NOBODY, Members
from corgi.paxos.replica import Replica
from corgi.state.machine import Machine


class Group:
    """The consensus state, state machine and command queues of one group.

    Attributes:
        absent: This node has no copy of the group.
        held: This node is a member and serves clients from its copy. A learner is neither absent nor held.
        stopped_at: The slot whose application failed, or 0. A stopped group still votes, but is not held.
        founders: The voters until the log names another replica set. May be unknown for a group added later.
        announced: The latest announcement from the group's leaders.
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
        "paused_until",
        "proposals",
        "remote",
        "replica",
        "slots",
        "stopped_at",
        "stopwatch",
        "values",
        "written_bytes",
    )  # fmt: skip

    def __init__(
        self, group: GroupId, replica: Replica, machine: Machine, proposals: Proposals, values: Values
    ) -> None:
        self.id = group
        self.absent = False
        self.stopped_at = Slot(0)
        self.held = replica.votes
        self.founders: tuple[NodeId, ...] = ()
        self.announced: Announcement | None = None
        self.replica = replica
        self.machine = machine
        self.stopwatch = Stopwatch()
        self.proposals = proposals
        self.values = values
        self.slots: SlotTable = values.tables[group]
        self.forwarded = ForwardedCommands(proposals.large_bytes)
        self.remote = RemoteOutcomes()
        self.paused_until = 0.0  # the leader proposes no commands before this time, because of a backup's cut
        self.written_bytes = 0  # of the values that this process has applied as the leader
        self.awaited_to = Slot(0)  # other nodes wait for outcomes in the slots up to here

    @property
    def level(self) -> Level:
        if self.held or self.stopped_at:
            return self.machine.level
        return max(levels.REPLICA_SETS, self.announced.level if self.announced else levels.FIRST)

    @property
    def epoch(self) -> LeaderEpoch:
        announced = self.announced
        return self.machine.epoch if self.held or announced is None else max(announced.epoch, self.machine.epoch)

    @property
    def newest_set(self) -> ReplicaSet:
        """The latest replica set that this node has applied or heard of."""
        own, announced = self.machine.replica_set, self.announced
        return announced.members if announced is not None and announced.members.slot >= own.slot else own

    @property
    def left_out(self) -> bool:
        """Whether a leader has announced a latest replica set that excludes this node."""
        announced = self.announced
        return (
            announced is not None
            and self.newest_set is announced.members
            and self.replica.me not in announced.members.nodes
        )

    @property
    def wanted(self) -> bool:
        """Whether the leader names this node as a member or a learner."""
        announced, me = self.announced, self.replica.me
        return announced is not None and (me in announced.members.nodes or me in announced.learners)

    def announce(self, announced: Announcement) -> None:
        self.announced = announced
        if self.absent:
            self.update_replica_set()
        self.update_held()

    def update_replica_set(self) -> None:
        """Update the voters after the state was changed or replaced in a way that may affect the replica set."""
        nodes = (self.newest_set if self.absent else self.machine.replica_set).nodes
        members = Members(nodes, nodes[0]) if nodes else Members(self.founders or (NOBODY,))
        self.replica.set_decided(members, self.machine.applied)
        self.update_held()

    def update_held(self) -> None:
        self.held = not self.absent and self.replica.votes and not self.left_out and not self.stopped_at
        self.replica.host.active.add(self.id)

    @property
    def busy(self) -> bool:
        """Whether slots or commands are pending. A stalled memory group does not count: it may stall for days."""
        replica = self.replica
        stands = replica.acceptor.lazy and not replica.acceptor.voting
        return bool(replica.open_slots and not stands) or self.proposals.queued
