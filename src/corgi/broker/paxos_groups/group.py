"""One node's replica of a Paxos group, or what it knows of a group that is hosted elsewhere.

Every node has a ``Group`` for every Paxos group, so that it can route requests to any of them. The state of the
replica says what else the node does with it. In a move, the new node goes from ABSENT through LEFT_OUT to
SERVING, and the old node through NON_VOTING and LEFT_OUT to ABSENT. Announcements count as well as the log, because a
removed replica may never receive the slot that removes it.
"""

from enum import Enum, auto

from corgi.base import levels
from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.ids import GroupId, LeaderEpoch, NodeId, Slot
from corgi.base.levels import Level
from corgi.broker.paxos_groups.backlog import Backlog
from corgi.broker.paxos_groups.forwarded import ForwardedCommands
from corgi.broker.paxos_groups.proposals import Proposals
from corgi.broker.paxos_groups.remote_outcomes import RemoteOutcomes
from corgi.broker.paxos_groups.stopwatch import Stopwatch
from corgi.broker.paxos_groups.values import Values
from corgi.core.log.slots import SlotTable
from corgi.core.paxos.node_messages import Announcement
from corgi.core.paxos.quorum import NOBODY, Members
from corgi.core.paxos.replica import Replica
from corgi.core.state.machine import Machine


class ReplicaState(Enum):
    """What this node does with a Paxos group. If several descriptions apply, the first one counts.

    Attributes:
        ABSENT: It has no copy. Its state machine is empty, and it casts no votes.
        STOPPED: Applying the slot ``Group.stopped_at`` has failed. It still votes, but applies and serves nothing.
        LEFT_OUT: It has a copy, and the latest replica set that a leader has announced does not include it. It is
            either catching up to become a member, or waiting until the copy is safe to drop.
        NON_VOTING: It has a copy, but is no voter in the latest replica set that it has applied.
        SERVING: It is a voter, and serves clients from its copy. Only in this state may services read ``machine``.
    """

    ABSENT = auto()
    STOPPED = auto()
    LEFT_OUT = auto()
    NON_VOTING = auto()
    SERVING = auto()


class Group:
    """The consensus state, state machine and command queues of one group.

    Attributes:
        state: Only the methods of this class change it.
        is_absent: Whether ``state`` is ABSENT. It is stored, because every message of the group checks it.
        is_serving: Whether ``state`` is SERVING. It is stored, because every request checks it.
        stopped_at: The slot whose application failed, or 0.
        founders: The voters until the log names another replica set. May be unknown for a group added later.
        announced: The latest announcement from the group's leaders.
    """

    __slots__ = (
        "announced",
        "awaited_to",
        "backlog",
        "forwarded",
        "founders",
        "id",
        "is_absent",
        "is_serving",
        "machine",
        "paused_until",
        "proposals",
        "remote",
        "replica",
        "slots",
        "state",
        "stopped_at",
        "stopwatch",
        "values",
        "written_bytes",
    )  # fmt: skip

    def __init__(
        self, group: GroupId, replica: Replica, machine: Machine, proposals: Proposals, values: Values
    ) -> None:
        self.id = group
        self.state = ReplicaState.SERVING if replica.votes else ReplicaState.NON_VOTING
        self.is_absent = False
        self.is_serving = replica.votes
        self.stopped_at = Slot(0)
        self.founders: tuple[NodeId, ...] = ()
        self.announced: Announcement | None = None
        self.replica = replica
        self.machine = machine
        self.stopwatch = Stopwatch()
        self.proposals = proposals
        self.backlog = Backlog(proposals)
        self.values = values
        self.slots: SlotTable = values.tables[group]
        self.forwarded = ForwardedCommands()
        self.remote = RemoteOutcomes()
        self.paused_until = 0.0  # the leader proposes no commands before this time, because of a backup's cut
        self.written_bytes = 0  # of the values that this process has applied as the leader
        self.awaited_to = Slot(0)  # other nodes wait for outcomes in the slots up to here

    @property
    def reached_level(self) -> Level:
        """The feature level of the group's log, as applied here or as announced by the leader."""
        if self.is_serving or self.stopped_at or self.announced is None:
            return self.machine.level
        return self.announced.level

    @property
    def level(self) -> Level:
        """See ``PaxosGroup``."""
        return max(self.reached_level, levels.SERVED)

    @property
    def is_gated(self) -> bool:
        return self.reached_level < levels.SERVED

    @property
    def epoch(self) -> LeaderEpoch:
        announced = self.announced
        return self.machine.epoch if self.is_serving or announced is None else max(announced.epoch, self.machine.epoch)

    @property
    def has_every_write(self) -> bool:
        """See ``PaxosGroup``. A follower can acknowledge a forwarded command before the leader applies it."""
        has_earlier_ballots = self.replica.leading and self.machine.leader_ballot == self.replica.ballot
        return has_earlier_ballots and not self.forwarded and not self.proposals.abandoned_to

    @property
    def newest_set(self) -> ReplicaSet:
        """The latest replica set that this node has applied or heard of."""
        own, announced = self.machine.replica_set, self.announced
        return announced.members if announced is not None and announced.members.slot >= own.slot else own

    @property
    def is_left_out(self) -> bool:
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
        if self.is_absent:
            self.update_replica_set()
        self._update_state()

    def update_replica_set(self) -> None:
        """Update the voters after the state was changed or replaced in a way that may affect the replica set."""
        nodes = (self.newest_set if self.is_absent else self.machine.replica_set).nodes
        members = Members(nodes, nodes[0]) if nodes else Members(self.founders or (NOBODY,))
        self.replica.set_decided(members, self.machine.applied)
        self._update_state()

    def set_absent(self, *, absent: bool) -> None:
        self.is_absent = absent
        self._update_state()

    def stop(self, slot: Slot) -> None:
        """Stop serving, because applying ``slot`` has failed."""
        self.stopped_at = slot
        self._update_state()

    def resume(self) -> None:
        self.stopped_at = Slot(0)
        self._update_state()

    def _current_state(self) -> ReplicaState:
        if self.is_absent:
            return ReplicaState.ABSENT
        if self.stopped_at:
            return ReplicaState.STOPPED
        if self.is_left_out:
            return ReplicaState.LEFT_OUT
        if not self.replica.votes:
            return ReplicaState.NON_VOTING
        return ReplicaState.SERVING

    def _update_state(self) -> None:
        self.state = self._current_state()
        self.is_serving = self.state is ReplicaState.SERVING
        self.replica.host.active.add(self.id)

    @property
    def busy(self) -> bool:
        """Whether slots or commands are pending. A stalled memory group does not count: it may stall for days."""
        replica = self.replica
        stands = replica.acceptor.lazy and not replica.acceptor.voting
        return bool(replica.open_slots and not stands) or self.proposals.queued
