"""The Paxos groups that this node hosts, and the nodes that it shares them with."""

from collections.abc import Callable

from corgi.base.ids import Ballot, GroupId, NodeId
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.known_sets import KnownSets


class LocalGroups:
    """The groups with a copy on this node.

    ``here`` lists them, and ``absent`` has the numbers of the others. ``neighbours`` are the other nodes of the groups
    that are hosted here or are being moved here.
    """

    def __init__(
        self,
        ctx: NodeContext,
        known_sets: KnownSets,
        new_neighbour: Callable[[NodeId], None],
        heartbeat_soon: Callable[[], None],
        *,
        has_snapshots: bool,
    ) -> None:
        self._ctx = ctx
        self._has_snapshots = has_snapshots
        self._known_sets = known_sets
        self._new_neighbour = new_neighbour
        self._heartbeat_soon = heartbeat_soon
        self.here = list(ctx.groups)
        self.absent: set[GroupId] = set()
        self.neighbours = frozenset(ctx.options.members) - {ctx.options.node}
        self._copy_of: dict[GroupId, Ballot] = {}  # the leader's ballot when this process installed each group

    def start(self) -> None:
        """Determine which groups are hosted here, after the startup scan."""
        for group in self._ctx.groups:
            self.added(group)
            if group.machine.replica_set.slot:
                self._ctx.spread = True
        self.neighbours = self._neighbours()

    def added(self, group: Group) -> None:
        """Decide whether a group is hosted here. If the disk has nothing of it, only its founders host it."""
        replica = group.replica
        unknown = not replica.prefix and not replica.acceptor.votes
        elsewhere = unknown and bool(group.founders) and not replica.votes and self._has_snapshots
        self.set_absent(group, absent=group.is_absent or elsewhere)

    def set_absent(self, group: Group, *, absent: bool) -> None:
        group.set_absent(absent=absent)
        (self.absent.add if absent else self.absent.discard)(group.id)
        self.here = [one for one in self._ctx.groups if not one.is_absent]
        if absent:
            self._ctx.spread = True
            group.replica.acceptor.voting, group.replica.acceptor.lossy = False, 0

    def update_neighbours(self) -> None:
        before, self.neighbours = self.neighbours, self._neighbours()
        for peer in self.neighbours - before:
            self._new_neighbour(peer)

    def _neighbours(self) -> frozenset[NodeId]:
        ctx, found = self._ctx, set[NodeId]()
        for group in ctx.groups:
            if not group.is_absent or group.wanted:
                found.update(group.replica.members.nodes, self._known_sets.members(group.id).nodes)
                if group.announced is not None:
                    found.update(group.announced.learners)
        return frozenset(found.intersection(ctx.options.members) - {ctx.options.node})

    def may_differ(self, group: Group, ballot: Ballot) -> bool:
        """Return whether this learner's copy of a memory group may have diverged.

        After a power loss, the members may have continued without slots that it has applied. They would have done so in
        another ballot.
        """
        return group.replica.acceptor.lazy and self._copy_of.get(group.id) != ballot

    def unfit(self) -> list[GroupId]:
        """Return the groups whose local copy must not become a member, because it may diverge or be dropped at any
        time.
        """
        groups = self._ctx.groups  # a copy that does not vote is never at rest
        return [number for number in sorted(self._ctx.active) if self.is_unfit(groups[number])]

    def is_unfit(self, group: Group) -> bool:
        if group.is_absent or group.replica.votes:
            return False
        return self.may_differ(group, group.replica.ballot) or self._may_go(group)

    def _may_go(self, group: Group) -> bool:
        return group.announced is not None and self._ctx.options.node not in group.announced.learners

    def arrived(self, group: Group) -> None:
        """Start hosting a group whose snapshot was installed."""
        self._copy_of[group.id] = Ballot(group.machine.leader_ballot)
        self.set_absent(group, absent=False)
        self._ctx.note("group-comes", group.id)
        self._ctx.count("groups_taken_on")
        self._heartbeat_soon()
