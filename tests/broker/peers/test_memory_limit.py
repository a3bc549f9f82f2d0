"""The states of a node near its memory limit. The limit is 1,000 MiB, so a reserve is 100 MiB."""

import pytest

from corgi.base.cluster.gossip import Kind, Packet
from corgi.base.cluster.memory import MemoryReading
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.limits import MIB
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.peers.memory_limit import MemoryLimit
from corgi.core.paxos.node_messages import Gossip, Heartbeat

ME, PEER = NodeId(1), NodeId(2)


class Watched:
    def __init__(self) -> None:
        self.events: list[str] = []
        self.detector = FailureDetector(ME, (ME, PEER), 1.0, self)  # type: ignore[arg-type]
        self.memory = MemoryLimit(self.detector, lambda name, *_: self.events.append(name))

    def now(self) -> float:
        return 100.0

    def read(self, resident_mib: int, estimated_mib: int = 0, limit_mib: int = 1000) -> str:
        reading = MemoryReading(resident_mib * MIB, resident_mib * MIB, limit_mib * MIB)
        self.memory.update(reading, {"timers": estimated_mib * MIB})
        return "full" if self.memory.full else "low" if self.memory.low else "ok"


@pytest.fixture
def node() -> Watched:
    return Watched()


def test_states_change_with_hysteresis(node: Watched) -> None:
    steps = {799: "ok", 801: "low", 899: "low", 901: "full", 880: "full", 870: "low", 780: "low", 770: "ok"}
    assert {resident: node.read(resident) for resident in steps} == steps
    assert node.events == ["memory-low", "memory-full", "memory-low", "memory-sufficient"]


def test_reserve_of_a_large_machine_is_capped(node: Watched) -> None:
    assert [node.read(used, limit_mib=64_000) for used in (62_900, 63_000, 63_500)] == ["ok", "low", "full"]


def test_refusal_ends_although_the_resident_size_stays(node: Watched) -> None:
    assert [node.read(910, estimated) for estimated in (600, 620, 600, 300)] == ["full", "full", "full", "low"]
    assert [node.read(910, estimated) for estimated in (500, 615)] == ["low", "full"]


def test_returned_memory_is_not_counted_twice(node: Watched) -> None:
    assert [node.read(905, 600), node.read(885, 580)] == ["full", "full"]


def test_memory_that_cannot_be_reused_ends_at_the_floor(node: Watched) -> None:
    steps = [(910, 600), (910, 100), (945, 135), (955, 145), (955, 0)]
    assert [node.read(*step) for step in steps] == ["full", "low", "low", "full", "full"]


@pytest.mark.parametrize("peak", [980, 1_020])
def test_refusal_ends_after_a_burst_past_the_floor(node: Watched, peak: int) -> None:
    steps = [(920, 600), (peak, 650), (peak, 100), (peak + 5, 200), (peak + 15, 210), (peak + 15, 0)]
    assert [node.read(*step) for step in steps] == ["full", "full", "low", "low", "full", "full"]


def test_earlier_refusal_gives_no_credit_after_recovery(node: Watched) -> None:
    assert [node.read(910, 600), node.read(300, 0), node.read(910, 0)] == ["full", "ok", "full"]


def test_other_is_the_rest_of_the_resident_memory(node: Watched) -> None:
    assert node.memory.counters() == {}
    node.read(100, 30)
    assert node.memory.uses() == {"timers": 30 * MIB, "other": 70 * MIB}
    node.read(100, 130)
    assert node.memory.uses()["other"] == 0


def test_full_peer_counts_only_as_a_connected_replica(node: Watched) -> None:
    node.detector.connected(PEER)
    node.detector.on_heartbeat(PEER, Heartbeat(1, 0, 0, 0, (), memory_full=True))
    for replicas in ((ME, PEER), None):
        with pytest.raises(CorgiError, match="node 2 is near its memory limit") as refused:
            node.memory.check(replicas)
        assert refused.value.retryable
    node.memory.check((ME,))
    node.detector.lost(PEER)
    node.memory.check()


def test_distant_peer_reports_by_gossip(node: Watched) -> None:
    for full in (True, False):
        node.detector.on_gossip(PEER, Gossip(Packet(Kind.NEWS, 0), 0, 0, False, memory_full=full))
        assert (PEER in node.memory.full_nodes) == full
