"""The newest replica set of each Paxos group that this node has applied, or has heard of from a peer."""

from collections.abc import Sequence

from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.broker.paxos_groups.context import NodeContext
from corgi.core.paxos.quorum import NOBODY, Members


class KnownSets:
    """``reported``: per group, the newest set named by a peer that answered a Recall."""

    def __init__(self, ctx: NodeContext) -> None:
        self._ctx = ctx
        self.reported: dict[int, ReplicaSet] = {}

    def learn(self, reported: Sequence[ReplicaSet]) -> None:
        """Keep the newest set of each group. A peer with an old disk, or one that lags, reports an outdated set."""
        for group, one in enumerate(reported):
            self.reported[group] = max(self.reported.get(group, one), one)

    def members(self, number: int) -> Members:
        """Return the group's voters, according to the newest set that was applied, reported or announced."""
        reported = self.reported.get(number, ReplicaSet())
        if number >= len(self._ctx.groups):
            return Members(reported.nodes or (NOBODY,))
        group = self._ctx.groups[number]
        newest = max(reported, group.newest_set)
        known = newest.slot == group.machine.replica_set.slot and group.founders
        return group.replica.members if known or not newest.nodes else Members(newest.nodes)
