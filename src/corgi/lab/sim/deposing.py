"""Faults that replace a leader which stays alive, so that it has commands pending when it learns of its successor."""

from collections.abc import Callable
from random import Random

from corgi.base.ids import GroupId, NodeId
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.cluster import Cluster

ISOLATED_S = (0.4, 0.7, 1.2, 3.5)  # longer than a takeover, and shorter than the timeout of a leader's commands
CLIENTS_CUT_SHARE = 0.5  # of the isolations: the old leader then decides that its workers have died
THIRD_LEADER_SHARE = 0.7
THIRD_LEADER_AFTER_S = 0.4

Later = Callable[[float, Callable[[], None]], None]  # calls back after a delay, unless the faults have healed


class Deposing:
    """Each method returns whether it injected its fault."""

    def __init__(self, cluster: Cluster, connections: Connections, chance: Random, later: Later) -> None:
        self._cluster = cluster
        self._connections = connections
        self._chance = chance
        self._later = later

    def depose(self) -> bool:
        """Isolate a leader briefly. A third leader often follows, which knows only what the log says."""
        cluster, leaders = self._cluster, self._leaders()
        if not leaders or len(cluster.members) < 3 or cluster.network.blocked:
            return False
        node = leaders[self._chance.choice(list(leaders))]
        ways = [way for other in cluster.members if other != node for way in ((node, other), (other, node))]
        cluster.world.note("faults", f"depose {node}")
        for way in ways:
            cluster.network.block(*way, reset=True)
        if self._chance.random() < CLIENTS_CUT_SHARE:
            self._connections.cut(node)

        def heal() -> None:
            for way in ways:
                cluster.network.unblock(*way)

        def move_on() -> None:
            for group in [group for group, leader in leaders.items() if leader == node]:
                self._hand_over(group)

        isolated_s = self._chance.choice(ISOLATED_S)
        self._later(isolated_s, heal)
        if self._chance.random() < THIRD_LEADER_SHARE:
            self._later(isolated_s + THIRD_LEADER_AFTER_S, move_on)
        return True

    def hand_over(self) -> bool:
        """Move a Paxos group's leadership gracefully, as a rolling restart does."""
        leaders = self._leaders()
        return bool(leaders) and self._hand_over(self._chance.choice(list(leaders)))

    def _hand_over(self, group: GroupId) -> bool:
        node = self._leaders().get(group)
        process = None if node is None else self._cluster.process_of(node)
        if process is None:
            return False
        replica = process.node.groups[group].replica
        others = [other for other in replica.replicas if other != node]
        if others:
            process.call(replica.handover, self._chance.choice(others))
        return bool(others)

    def _leaders(self) -> dict[GroupId, NodeId]:
        """Return the node that leads each Paxos group in the highest ballot."""
        processes = filter(None, map(self._cluster.process_of, self._cluster.up()))
        led = [(g.id, g.replica.ballot, one.id) for one in processes for g in one.node.groups if g.replica.leading]
        return {group: node for group, _, node in sorted(led)}
