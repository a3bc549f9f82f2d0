"""Which Paxos groups lie on this node: it takes one on, or gives it up, as the group's leader announces.

A group goes (rule 29, a group that was given up comes back like a lost disk): (1) its leader names this node neither
as a member nor as a learner, and the members hold all of it; (2) the state is dropped, and from here on nothing is
voted for, learned or told; (3) a record behind all that the group has written becomes durable; (4) an empty snapshot
says that the log before that record does not count. A crash before (4) finds the group as it was.

A group comes: (1) its leader names this node; (2) ``identity`` has it prepare a fresh ballot; (3) a snapshot from
behind that ballot's epoch record is installed; (4) the node follows the log, and fetches older values in the
background; (5) the leader takes it into the replica set.

Invariant: a group that is absent is neither voted for, nor learned, nor told of.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from corgi.base.ids import Ballot, GroupId, NodeId, Position
from corgi.paxos.messages import Learn

if TYPE_CHECKING:
    from corgi.broker.node import Node
    from corgi.broker.replication.group import Group

LOOK_S = 0.1


class Holdings:
    """``here``: the groups that lie on this node; ``absent``: the numbers of the others; ``neighbours``: the other
    nodes of the groups that lie here, or are about to."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.here = list(node.groups)
        self.absent: set[GroupId] = set()
        self.neighbours = frozenset(node.options.members) - {node.options.node}
        self.unmarked: set[GroupId] = set()  # given up, and what they wrote last may not be on the disk yet
        self._copy_of: dict[GroupId, Ballot] = {}  # under whose lead groups came, in this life
        self._look_at = 0.0

    def start(self) -> None:
        """The log is read."""
        for group in self._node.groups:
            self.added(group)
            if group.machine.replica_set.slot:
                self._node.announcements.spread = True
        self.neighbours = self._neighbours()

    def added(self, group: Group) -> None:
        """A group of which the disk knows nothing lies here if this node is one of its founders."""
        replica = group.replica
        unknown = not replica.prefix and not replica.acceptor.votes
        foreign = unknown and bool(group.founders) and not replica.votes and self._node.snapshots.possible
        self.set_absent(group, absent=group.absent or foreign)

    def set_absent(self, group: Group, *, absent: bool) -> None:
        group.absent = absent
        group.look_at_held()
        (self.absent.add if absent else self.absent.discard)(group.id)
        self.here = [one for one in self._node.groups if not one.absent]
        if absent:
            self._node.announcements.spread = True
            group.replica.acceptor.voting, group.replica.acceptor.lossy = False, 0

    def advance(self, now: float) -> None:
        """With the heartbeats, in a cluster whose groups do not all lie everywhere."""
        if now < self._look_at:
            return
        self._look_at = now + LOOK_S
        for group in self._node.groups:
            self.look_at(group)
        self.look_at_neighbours()

    def look_at(self, group: Group) -> None:
        """Do what the last announcement asks for."""
        if not group.absent:
            if not group.held and self._goes(group):
                self._give_up(group)
        elif group.wanted and not self.is_leaving(group.id):
            self._node.identity.arrive(group.id)
            self._ask_for_snapshot(group)

    def look_at_neighbours(self) -> None:
        before, self.neighbours = self.neighbours, self._neighbours()
        for peer in self.neighbours - before:
            self._node.identity.peer_marks.forget_length(peer)

    def _neighbours(self) -> frozenset[NodeId]:
        node, found = self._node, set[NodeId]()
        for group in node.groups:
            if not group.absent or group.wanted:
                found.update(group.replica.members.nodes, node.identity.members(group.id).nodes)
                if group.announced is not None:
                    found.update(group.announced.learners)
        return frozenset(found.intersection(node.options.members) - {node.options.node})

    # -- going ------------------------------------------------------------------------------------------------------

    def _goes(self, group: Group) -> bool:
        told, snapshots = group.announced, self._node.snapshots
        if told is None or not group.left_out or not snapshots.possible or snapshots.busy:
            return False
        if not group.wanted:
            return told.whole or not group.replica.prefix
        return not group.replica.prefix or self._may_differ(group, told.ballot)

    def _may_differ(self, group: Group, ballot: Ballot) -> bool:
        """The members of a memory group may have gone on without what this learner has applied, after a loss of power.
        They would have done so in another ballot."""
        return group.replica.acceptor.lazy and self._copy_of.get(group.id) != ballot

    def unfit(self) -> list[GroupId]:
        """Groups of which this node has a copy that must not be taken in: it may differ, or go at any moment."""
        copies = [group for group in self.here if not group.replica.votes]
        return [g.id for g in copies if self._may_differ(g, g.replica.ballot) or self._may_go(g)]

    def _may_go(self, group: Group) -> bool:
        return group.announced is not None and self._node.options.node not in group.announced.learners

    def _give_up(self, group: Group) -> None:
        node = self._node
        node.note("group-goes", group.id)
        node.count("groups_given_up")
        group.replica.give_up()
        self.set_absent(group, absent=True)
        self.unmarked.add(group.id)
        group.machine.leave()
        node.values.drop(group.id)
        node.snapshots.begin_from_nothing(group)
        node.repairs.drop(group.id)
        node.replay.overtaken(group)
        node.identity.left(group.id)
        node.state_replaced(group)
        node.announcements.follow(group)
        node.meta_sync.write_down(partial(self._marked, group.id))

    def _marked(self, number: GroupId, position: Position) -> None:
        self.unmarked.discard(number)
        self._node.snapshots.void_before[number] = position
        self._node.snapshots.demand(number)

    def is_leaving(self, number: GroupId) -> bool:
        """It was given up, and a restart would find it here again."""
        snapshots = self._node.snapshots
        return number in self.unmarked or (snapshots.void_before[number] > 0 and snapshots.durable[number] is None)

    # -- coming -----------------------------------------------------------------------------------------------------

    def _ask_for_snapshot(self, group: Group) -> None:
        node = self._node
        fresh, leader = node.identity.fresh_ballot(group.id), group.replica.route()
        if fresh is not None and leader:
            node.network.send(leader, Learn(group.id, fresh[1], fresh[1], arrives=True))

    def arrived(self, group: Group) -> None:
        """The snapshot is installed."""
        self._copy_of[group.id] = Ballot(group.machine.leader_ballot)
        self.set_absent(group, absent=False)
        self._node.note("group-comes", group.id)
        self._node.count("groups_taken_on")
        self._node.beat_soon()
