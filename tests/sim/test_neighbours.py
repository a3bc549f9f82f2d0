"""Failure detection in a spread cluster: heartbeats between neighbours, and gossip between all other nodes."""

from collections import Counter
from typing import Any

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.node.node import Node
from corgi.broker.peers.failure_detector import WATCH_S
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.process import Process
from corgi.lab.sim.world import World
from corgi.wire.node_messages import DrainNode, RemoveNode

pytestmark = pytest.mark.long


class Spread:
    """An idle cluster in which only some nodes host groups. It also acts as the operator's session."""

    closed = False

    def __init__(self, nodes: int = 5, groups: int = 1) -> None:
        self.world = World(1)
        self.cluster = Cluster(self.world, ClusterOptions(nodes=nodes, founders=3, groups=groups))
        self.sent: Counter[tuple[str, NodeId, NodeId]] = Counter()
        self._beat = self.cluster.network.beat
        self.cluster.network.beat = self._count  # type: ignore[method-assign]
        self.cluster.start_all()
        self.run(3.0)
        assert {kind for kind, _, _ in self.sent} == {"Heartbeat"}, "only heartbeats before the cluster spreads"
        self.drain(NodeId(1), stay=True)
        self.run(5.0)

    def _count(self, process: Process, peer: NodeId, message: Any) -> None:
        self.sent[type(message).__name__, process.id, peer] += 1
        self._beat(process, peer, message)

    def reply(self, _correlation: int, message: Any) -> None:
        assert not message.error, message

    def drain(self, node: NodeId, *, stay: bool = False) -> None:
        process = self.cluster.network.processes[node]
        process.call(process.node.client_request, self, 1, DrainNode(node, stay=stay), memoryview(b""))

    def run(self, seconds: float) -> None:
        self.sent.clear()
        self.world.run(self.world.now + seconds)
        assert not self.cluster.down(), vars(self.cluster.findings)

    @property
    def nodes(self) -> list[Node]:
        return [process.node for _, process in sorted(self.cluster.network.processes.items())]

    def distant_pair(self) -> tuple[Node, NodeId]:
        """Return a node that hosts no group, and the leader of a group."""
        empty = next(node for node in self.nodes if not any(group.is_serving for group in node.groups))
        return empty, empty.groups[0].replica.leader

    def only_neighbours_beat(self) -> bool:
        self.run(0.3)
        pairs = {("Heartbeat", node.options.node, peer) for node in self.nodes for peer in node.local_groups.neighbours}
        return {key for key in self.sent if key[0] != "Gossip"} == pairs and len(pairs) == 6


def test_neighbours_change_and_nobody_is_suspected() -> None:
    spread = Spread()
    assert spread.only_neighbours_beat()
    _, leader = spread.distant_pair()
    spread.drain(leader)
    for _ in range(600):
        spread.run(0.01)
        assert all(node.linked(peer) for node in spread.nodes for peer in node.detector.peers)
    assert not spread.nodes[leader - 1].local_groups.neighbours
    assert spread.only_neighbours_beat()


def test_gossip_marks_a_stalled_distant_node_dead_until_it_resumes() -> None:
    spread = Spread()
    empty, _ = spread.distant_pair()
    still, others = empty.options.node, [node for node in spread.nodes if node is not empty]
    prepares = [node.counters.get("prepares") for node in others]
    spread.cluster.pause(still)
    spread.run(5.0)
    for node in others:
        assert not node.linked(still)
        assert [peer for peer, up, _, _ in node.peer_status() if not up] == [still]
    spread.cluster.resume(still)
    spread.run(1.0)
    assert all(node.linked(still) and empty.linked(node.options.node) for node in others)
    assert [node.counters.get("prepares") for node in others] == prepares


def test_a_full_disk_of_a_distant_node_is_known_at_once() -> None:
    spread = Spread()
    empty, _ = spread.distant_pair()
    for full in (True, False):
        spread.cluster.network.processes[empty.options.node].fact("log_full", full)
        spread.run(0.1)
        assert {node.detector.peers[empty.options.node].full for node in spread.nodes if node is not empty} == {full}


def test_a_liveness_check_of_a_distant_leader_is_quick_and_its_heartbeats_end() -> None:
    spread = Spread()
    empty, leader = spread.distant_pair()
    process = spread.cluster.network.processes[empty.options.node]
    found: list[bool] = []
    check = (empty.services.liveness.wait, spread, [leader], lambda: found.append(empty.linked(leader)))
    process.call(*check)
    spread.run(0.05)
    assert found == [True]
    spread.run(2 * WATCH_S + 0.1)
    assert spread.only_neighbours_beat()
    spread.cluster.pause(leader)
    process.call(*check)
    spread.run(WATCH_S + 0.2)
    assert found == [True, False]
    assert not empty.linked(leader), "even before gossip detects it"


def test_removed_node_is_refused_and_an_unknown_one_is_not_yet_a_member() -> None:
    spread = Spread()
    empty, leader = spread.distant_pair()
    gone, process = empty.options.node, spread.cluster.network.processes[leader]
    spread.drain(gone)
    spread.run(1.0)
    spread.cluster.retire(gone)
    process.call(process.node.client_request, spread, 1, RemoveNode(gone), memoryview(b""))
    spread.run(1.0)
    with pytest.raises(CorgiError, match="does not know node 4 as a member"):
        process.node.membership.roster.knocked(gone, ("", 0))
    process.node.membership.roster.knocked(NodeId(6), ("", 0))
    spread.run(1.0)
    assert set(process.node.detector.peers) - set(process.node.options.members) == {6}


def test_a_node_without_neighbours_does_not_follow_its_wrong_clock() -> None:
    spread = Spread()
    empty, leader = spread.distant_pair()
    spread.cluster.computers[empty.options.node].clock.jump(-3_600_000)
    spread.run(0.1)
    assert abs(empty.wall_ms() - spread.nodes[leader - 1].wall_ms()) < 2_000
