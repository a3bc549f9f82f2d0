"""Random replica set changes during a run, drawn from a separate random stream.

Nodes are added to and removed from Paxos groups one at a time, keeping at least three, regardless of which nodes are
down or partitioned. Leaders refuse changes that are not possible at the moment.
"""

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.lab.sim.cluster import Cluster
from corgi.lab.sim.process import Process
from corgi.lab.sim.world import World

SHARE = 0.25  # of the runs that have more nodes than a group needs
REPLICAS_MIN = 3


def wanted(world: World, asked: bool | None) -> bool:
    """Return whether replica sets change in a run. With ``asked`` None the seed decides."""
    return world.stream("replica sets").random() < SHARE if asked is None else asked


class SetChanges:
    """Requests changes until the time given to ``start``."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._chance = chance = cluster.world.stream("set changes")
        self._pace_s = chance.choice((0.05, 0.3, 1.0))
        self._until = 0.0

    def start(self, until: float) -> None:
        self._until = until
        self._later()

    def _later(self) -> None:
        self._cluster.world.after(self._chance.expovariate(1.0) * self._pace_s, self._next)

    def _next(self) -> None:
        if self._cluster.world.now > self._until:
            return
        self._later()
        group = GroupId(self._chance.randrange(self._cluster.options.groups))
        for node in self._cluster.up():
            process = self._cluster.process_of(node)
            if process is not None and process.node.groups[group].replica.tenure is not None:
                process.call(self._change, process, group)

    def _change(self, process: Process, group: GroupId) -> None:
        present = list(process.node.groups[group].replica.members.order(group))
        others = [node for node in self._cluster.members if node not in present]
        if others and (len(present) <= REPLICAS_MIN or self._chance.random() < 0.5):
            nodes = [*present, self._chance.choice(others)]
        elif len(present) > REPLICAS_MIN:
            gone: NodeId = self._chance.choice(present)
            nodes = [node for node in present if node != gone]
        else:
            return
        try:
            process.node.membership.replica_sets.change(group, nodes)
            self._cluster.count("set_changes_asked")
        except CorgiError as error:
            self._cluster.count(f"set_changes_refused {error.code}")
