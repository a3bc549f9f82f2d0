"""The Paxos groups that this node hosts, and the nodes that it shares them with."""

from __future__ import annotations

from collections.abc import Callable

from corgi.base.ids import Ballot, GroupId, NodeId
from corgi.broker.context import NodeContext
from corgi.broker.recovery.known_sets import KnownSets
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.replication.group import Group
from corgi.broker.storage.snapshots import Snapshotter


class LocalGroups:
    """``here``: the groups that lie on this node; ``absent``: the numbers of the others; ``neighbours``: the other
    nodes of the groups that lie here, or are about to."""

    def __init__(
        self,
        ctx: NodeContext,
        snapshots: Snapshotter,
        known_sets: KnownSets,
        peer_disks: PeerDisks,
        heartbeat_soon: Callable[[], None],
    ) -> None:
        self._ctx = ctx
        self._snapshots = snapshots
        self._known_sets = known_sets
        self._peer_disks = peer_disks
        self._heartbeat_soon = heartbeat_soon
        self.here = list(ctx.groups)
        self.absent: set[GroupId] = set()
        self.neighbours = frozenset(ctx.options.members) - {ctx.options.node}
        self._copy_of: dict[GroupId, Ballot] = {}  # under whose lead groups came, in this life

    def start(self) -> None:
        """The log is read."""
        for group in self._ctx.groups:
            self.added(group)
            if group.machine.replica_set.slot:
                self._ctx.spread = True
        self.neighbours = self._neighbours()

    def added(self, group: Group) -> None:
        """A group of which the disk knows nothing lies here if this node is one of its founders."""
        replica = group.replica
        unknown = not replica.prefix and not replica.acceptor.votes
        elsewhere = unknown and bool(group.founders) and not replica.votes and self._snapshots.possible
        self.set_absent(group, absent=group.absent or elsewhere)

    def set_absent(self, group: Group, *, absent: bool) -> None:
        group.absent = absent
        group.update_held()
        (self.absent.add if absent else self.absent.discard)(group.id)
        self.here = [one for one in self._ctx.groups if not one.absent]
        if absent:
            self._ctx.spread = True
            group.replica.acceptor.voting, group.replica.acceptor.lossy = False, 0

    def update_neighbours(self) -> None:
        before, self.neighbours = self.neighbours, self._neighbours()
        for peer in self.neighbours - before:
            self._peer_disks.forget_length(peer)

    def _neighbours(self) -> frozenset[NodeId]:
        ctx, found = self._ctx, set[NodeId]()
        for group in ctx.groups:
            if not group.absent or group.wanted:
                found.update(group.replica.members.nodes, self._known_sets.members(group.id).nodes)
                if group.announced is not None:
                    found.update(group.announced.learners)
        return frozenset(found.intersection(ctx.options.members) - {ctx.options.node})

    def may_differ(self, group: Group, ballot: Ballot) -> bool:
        """The members of a memory group may have gone on without what this learner has applied, after a loss of power.
        They would have done so in another ballot."""
        return group.replica.acceptor.lazy and self._copy_of.get(group.id) != ballot

    def unfit(self) -> list[GroupId]:
        """Groups of which this node has a copy that must not be taken in: it may differ, or go at any moment."""
        copies = [group for group in self.here if not group.replica.votes]
        return [g.id for g in copies if self.may_differ(g, g.replica.ballot) or self._may_go(g)]

    def _may_go(self, group: Group) -> bool:
        return group.announced is not None and self._ctx.options.node not in group.announced.learners

    def arrived(self, group: Group) -> None:
        """The snapshot is installed."""
        self._copy_of[group.id] = Ballot(group.machine.leader_ballot)
        self.set_absent(group, absent=False)
        self._ctx.note("group-comes", group.id)
        self._ctx.count("groups_taken_on")
        self._heartbeat_soon()
