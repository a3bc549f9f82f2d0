"""Liveness checks: requests that wait for a heartbeat echo from other nodes, and when they are answered."""

from dataclasses import dataclass, field

import pytest

from corgi.base.ids import NodeId
from corgi.base.limits import ECHO_APART_S, HEARTBEAT_S, SUSPICION_S
from corgi.broker.election.liveness import CHECK_S, WAIT_S, LivenessChecks
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.core.paxos.node_messages import Heartbeat
from memory_cluster import Cluster

ME, OTHER, THIRD = NodeId(1), NodeId(2), NodeId(3)


@dataclass
class LivenessFixture:
    """A stub node with only a clock and a failure detector."""

    time: float = 100.0
    answered: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.clock = self
        self.detector = FailureDetector(ME, (ME, OTHER, THIRD), SUSPICION_S, self)
        self.liveness = LivenessChecks(self, self.detector, self.heartbeat_soon)  # type: ignore[arg-type]
        for peer in (OTHER, THIRD):
            self.detector.connected(peer)

    def now(self) -> float:
        return self.time

    def wall_ms(self) -> int:
        return 0

    def heartbeat_soon(self, apart_s: float) -> None:
        """The tests send heartbeats themselves."""

    def ask(self, *nodes: NodeId, client: str = "client") -> None:
        self.liveness.wait(client, nodes, lambda: self.answered.append(client))  # type: ignore[arg-type]

    def echo(self, peer: NodeId, number: int) -> None:
        view = self.detector.peers[peer]
        self.detector.on_heartbeat(peer, Heartbeat(view.number + 1, number, 0, 0, ()))

    def look(self) -> list[str]:
        self.time += CHECK_S
        self.liveness.advance(self.time)
        found, self.answered = self.answered, []
        return found


@pytest.fixture
def world() -> LivenessFixture:
    return LivenessFixture()


def test_only_an_echo_of_a_later_heartbeat_proves_liveness(world: LivenessFixture) -> None:
    before = world.detector.next_heartbeat()
    world.ask(OTHER)
    world.echo(OTHER, before)
    assert world.look() == []
    world.echo(OTHER, world.detector.next_heartbeat())
    assert world.look() == ["client"]
    assert len(world.liveness) == 0
    assert world.liveness.next_deadline() is None


def test_stalled_loop_proves_no_liveness(world: LivenessFixture) -> None:
    world.ask(OTHER)
    world.detector.loop_lagged(0.1)
    assert world.look() == []


def test_check_waits_until_each_node_is_alive_or_lost(world: LivenessFixture) -> None:
    world.ask(OTHER, THIRD)
    world.echo(OTHER, world.detector.next_heartbeat())
    assert world.look() == []
    world.detector.lost(THIRD)
    assert world.look() == ["client"]


def test_check_without_live_peers_is_answered_at_once(world: LivenessFixture) -> None:
    world.ask(ME)
    assert world.answered == ["client"]
    world.detector.lost(OTHER)
    world.ask(OTHER, client="another")
    assert world.answered == ["client", "another"], "a disconnected node is not waited for"


def test_check_ends_on_suspicion_or_timeout(world: LivenessFixture) -> None:
    world.ask(OTHER)
    for _ in range(round(SUSPICION_S / CHECK_S) + 2):
        found = world.look()
        if found:
            break
    assert found == ["client"]
    assert world.time < 100.0 + WAIT_S
    world.detector.heard(OTHER)
    world.ask(OTHER)
    began = world.time
    while not world.look():
        world.detector.heard(OTHER)
        assert world.time < began + 2 * WAIT_S
    assert world.time >= began + WAIT_S


def test_closed_client_leaves_no_checks(world: LivenessFixture) -> None:
    world.ask(OTHER)
    world.ask(OTHER, client="another")
    world.liveness.client_closed("client")  # type: ignore[arg-type]
    world.echo(OTHER, world.detector.next_heartbeat())
    assert world.look() == ["another"]


def hear(cluster: Cluster, node: NodeId, *asking: NodeId) -> float:
    """Start a liveness check of ``node`` on each of the ``asking`` nodes. Return the longest wait in seconds."""
    told: list[NodeId] = []
    began = cluster.clock.time
    for one in asking:
        cluster.nodes[one].services.liveness.wait(cluster, {node}, lambda one=one: told.append(one))  # type: ignore[arg-type, misc]
    while len(told) < len(asking):
        cluster.run(0.001, step=0.001)
    return cluster.clock.time - began


def test_an_echo_comes_sooner_than_heartbeats_do() -> None:
    cluster = Cluster()
    cluster.run(1.0)
    waits_s = []
    for _ in range(20):
        cluster.run(HEARTBEAT_S * 0.7, step=0.001)
        waits_s.append(hear(cluster, THIRD, ME))
    assert max(waits_s) < HEARTBEAT_S / 2


def test_checks_for_a_hung_node_cause_no_heartbeat_storm() -> None:
    cluster = Cluster()
    cluster.run(1.0)
    cluster.cut |= {(THIRD, ME), (THIRD, OTHER)}  # its connections stay open
    cluster.log.clear()
    waited_s = hear(cluster, THIRD, ME, OTHER)
    beats = [message for sender, to, message in cluster.log if (sender, to, type(message)) == (ME, OTHER, Heartbeat)]
    assert waited_s > SUSPICION_S / 2
    assert len(beats) <= waited_s / ECHO_APART_S + 1


def test_echo_from_before_a_restart_is_no_proof() -> None:
    """A restarted node numbers its heartbeats from 1 again, but its peers have seen higher numbers."""
    cluster = Cluster(groups=1)
    cluster.run(2.0)
    cluster.kill(ME)
    cluster.filter = lambda sender, to, _: sender != ME  # its messages do not arrive for a while
    node = cluster.start(ME)
    cluster.run(0.02)
    answered: list[str] = []
    node.services.liveness.wait(cluster, (OTHER,), lambda: answered.append("early"))  # type: ignore[arg-type]
    cluster.run(0.02)
    assert not answered
    cluster.filter = lambda *_: True
    cluster.run(0.05)
    assert answered
