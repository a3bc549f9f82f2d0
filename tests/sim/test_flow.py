"""Flow control between nodes with limited bandwidth: backlogs are bounded, and large values do not block small ones.

Sizes and speeds are scaled to one hundredth, so timings match disks with 500 MB/s and links with 10 Gbit/s. A value of
75 kB represents a message of 7.5 MB.
"""

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from corgi.base import limits
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.records import encode_batch
from corgi.broker.node import paxos_host
from corgi.broker.paxos_groups import proposals
from corgi.broker.service.fence import Unfenced
from corgi.broker.storage import catch_up
from corgi.core.paxos import acceptor, progress
from corgi.core.paxos.messages import Accepted
from corgi.core.state.commands import encode_partition_open
from corgi.core.state.outcomes import Outcome
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.network import NetworkOptions
from corgi.lab.sim.world import World

pytestmark = pytest.mark.long

DISK_BYTES_S, LINK_BYTES_S = 5e6, 12.5e6
VALUE_BYTES_MAX, FLIGHT_BYTES_MAX = limits.VALUE_BYTES_MAX // 100, limits.FLIGHT_BYTES_MAX // 100
LARGE, SMALL = 75_000, 100
LARGE_TOPIC, SMALL_TOPIC = TopicId(20), TopicId(21)
GROUPS = 8


class Load:
    """A cluster and its workload. ``took`` maps each message size to the observed commit latencies."""

    def __init__(self, *, link_bytes_s: float = LINK_BYTES_S, disk_bytes_s: float = DISK_BYTES_S) -> None:
        self.world = World(3)
        options = ClusterOptions(
            groups=GROUPS,
            segment_bytes=4 * 2**20,
            tail_bytes_max=240_000,
            value_bytes_max=VALUE_BYTES_MAX,
            flight_bytes_max=FLIGHT_BYTES_MAX,
            small_bytes=4 * SMALL,
            chunk_bytes=limits.PROMISE_CHUNK_BYTES // 100,
            network=NetworkOptions(bytes_per_s=link_bytes_s, spike_chance=0.0),
            clock_skew=False,
            rise_after_s=math.inf,
        )
        self.cluster = Cluster(self.world, options)
        for computer in self.cluster.computers.values():
            computer.disk.bytes_per_s = disk_bytes_s
        self.chance = random.Random(1)
        self.took: dict[int, list[float]] = {}
        self.failed: list[int] = []
        self.cluster.start_all()
        self.world.run(1.0)
        for group in range(GROUPS):
            for topic in (LARGE_TOPIC, SMALL_TOPIC):
                self.command(
                    self.leader(group), group, CommandKind.PARTITION_OPEN, encode_partition_open(topic, [group], 1, {})
                )
        self.world.run(self.world.now + 0.5)

    def leader(self, group: int) -> NodeId:
        """Return the group's leader, or any running node if there is no leader."""
        processes = [process for node in self.cluster.members if (process := self.cluster.process_of(node)) is not None]
        leaders = [process for process in processes if process.node.groups[group].replica.leading]
        return max(leaders or processes, key=lambda process: process.node.groups[group].replica.ballot).id

    def submit(self, node: NodeId, group: int, size: int, then: Callable[[], None] = lambda: None) -> None:
        """Submit a message to a node, and call ``then`` when it is stored."""
        topic = LARGE_TOPIC if size > VALUE_BYTES_MAX else SMALL_TOPIC
        body = encode_data([(topic, group, encode_batch([(None, self.chance.randbytes(size), (), 1)]))])
        began = self.world.now

        def done(outcome: Outcome) -> None:
            if outcome.error:
                self.failed.append(outcome.error)
            self.took.setdefault(size, []).append(self.world.now - began)
            then()

        self.command(node, group, CommandKind.DATA, body, done)

    def command(
        self, node: NodeId, group: int, kind: CommandKind, body: bytes, done: Callable[[Outcome], None] = lambda _: None
    ) -> None:
        process = self.cluster.process_of(node)
        assert process is not None
        process.call(
            lambda: process.node.submit(GroupId(group), kind, body, done, timeout_s=30.0, fence=Unfenced.REQUEST)
        )

    def clients(
        self, count: int, each: int, *, at: Callable[[int], NodeId], groups: Sequence[int] = range(GROUPS)
    ) -> None:
        """Start ``count`` clients that each store ``each`` large messages in sequence. ``at`` selects the node."""

        def next_one(client: int, left: int) -> None:
            if left:
                group = self.chance.choice(groups)
                self.submit(at(group), group, LARGE, lambda: next_one(client, left - 1))

        for client in range(count):
            next_one(client, each)

    def small_ones(self, every_s: float, until: Callable[[], bool]) -> None:
        def tick() -> None:
            group = self.chance.randrange(GROUPS)
            self.submit(self.leader(group), group, SMALL)
            if not until():
                self.world.after(every_s, tick)

        tick()

    def run_until(self, condition: Callable[[], bool], limit_s: float) -> None:
        end = self.world.now + limit_s
        while not condition() and self.world.now < end:
            assert not self.world.run(self.world.now + 0.01), self.cluster.findings.violations
        assert condition(), f"{self.took}, {self.cluster.describe()}"

    def check(self) -> None:
        """Assert that no command failed and no protocol invariant was violated."""
        assert not self.failed
        assert not self.cluster.findings.violations

    def counted(self, *names: str) -> int:
        """Finish the cluster's run and return the sum of these counters over all nodes."""
        self.cluster.finish()
        return sum(self.cluster.coverage[name] for name in names)

    def stored(self, count: int) -> Callable[[], bool]:
        return lambda: len(self.took.get(LARGE, ())) == count


@pytest.fixture(autouse=True)
def scaled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scale the constants that are not node options to one hundredth."""
    monkeypatch.setattr(acceptor, "LINK_BYTES_S", acceptor.LINK_BYTES_S / 100)
    monkeypatch.setattr(progress, "SLOW_BYTES_S", progress.SLOW_BYTES_S / 100)
    monkeypatch.setattr(proposals, "SLOW_BYTES_S", proposals.SLOW_BYTES_S / 100)
    monkeypatch.setattr(catch_up, "ANSWER_BYTES", catch_up.ANSWER_BYTES // 100)
    monkeypatch.setattr(paxos_host, "UNWRITTEN_BYTES_MAX", paxos_host.UNWRITTEN_BYTES_MAX // 100)


def test_large_messages_run_at_disk_speed_without_blocking_small_ones() -> None:
    load = Load()
    began, done = load.world.now, load.stored(60)
    load.clients(30, 2, at=load.leader)
    load.small_ones(0.010, done)
    load.run_until(done, 10.0)
    assert load.world.now - began < 1.2 * 60 * LARGE / DISK_BYTES_S
    small = sorted(load.took[SMALL])
    assert small[len(small) * 9 // 10] < 0.050
    assert small[-1] < 0.100
    load.check()
    assert load.counted("retransmits", "resubmitted", "learned_slots") == 0


def test_an_election_does_not_fill_a_slow_link_with_copies_of_its_promises() -> None:
    """Every node restarts with large open votes, each of which takes 0.75 s to send."""
    load = Load()
    cluster, network = load.cluster, load.cluster.network
    send = network.send
    network.send = lambda process, peer, message, payload: (
        type(message) is Accepted or send(process, peer, message, payload)
    )
    for group in range(GROUPS):
        load.submit(load.leader(group), group, LARGE)
    load.world.run(load.world.now + 0.5)
    for node in cluster.members:
        cluster.kill(node)
    network.send, network.options.bytes_per_s, network.waiting_max = send, 100_000, 0
    for node in cluster.members:
        cluster.start(node)

    def elected() -> bool:
        replicas = [group.replica for node in cluster.members for group in cluster.process_of(node).node.groups]
        return sum(one.proposer.tenure is not None and not one.proposer.tenure.flights for one in replicas) == GROUPS

    load.run_until(elected, 30.0)
    assert LARGE < network.waiting_max < GROUPS * LARGE


def test_large_messages_are_forwarded_once_with_flow_control() -> None:
    load = Load()
    done = load.stored(30)
    load.clients(15, 2, at=lambda group: next(n for n in load.cluster.members if n != load.leader(group)))
    load.small_ones(0.010, done)
    load.run_until(done, 10.0)
    small = sorted(load.took[SMALL])
    assert small[len(small) * 9 // 10] < 0.050
    load.check()
    assert load.counted("retransmits", "resubmitted", "learned_slots") == 0
    assert load.cluster.network.waiting_max < 4 * LARGE


def test_paused_followers_catch_up() -> None:
    load = Load()
    began, done = load.world.now, load.stored(30)
    load.clients(15, 2, at=load.leader)
    others = [node for node in load.cluster.members if node != load.leader(0)]
    for node in others:
        load.world.after(0.1, load.cluster.pause, node)
        load.world.after(0.6, load.cluster.resume, node)
    load.run_until(done, 10.0)
    load.run_until(load.cluster.replicas_equal, 5.0)
    assert load.world.now - began < 0.5 + 2 * 30 * LARGE / DISK_BYTES_S
    load.check()


def test_slow_follower_is_throttled_without_delaying_others() -> None:
    load = Load()
    slow = next(node for node in load.cluster.members if node != load.leader(0))
    load.cluster.computers[slow].disk.bytes_per_s = DISK_BYTES_S / 10
    process = load.cluster.process_of(slow)
    assert process is not None
    done, waits = load.stored(30), []

    def look() -> bool:
        assert process.wal.journal is not None
        waits.append(process.wal.journal.pending_bytes)
        return done()

    load.clients(
        30, 1, at=lambda _: load.leader(0), groups=[g for g in range(GROUPS) if load.leader(g) == load.leader(0)]
    )
    load.run_until(look, 10.0)
    assert max(waits) < 3 * (2 * FLIGHT_BYTES_MAX + LARGE) + 3 * LARGE, "one window per group, plus learned values"
    load.run_until(load.cluster.replicas_equal, 10.0)
    load.check()


def test_takeover_completes_with_many_open_slots_on_slow_links() -> None:
    """A leader with an unlimited window dies with nine large values in flight in one group.

    Transferring them in a promise takes longer than a candidate waits for the first response.
    """
    load = Load()
    leader = load.leader(0)
    process = load.cluster.process_of(leader)
    assert process is not None
    process.node.options = replace(process.node.options, flight_bytes_max=10**9, window_slots=100)
    process.node.groups[0].replica.proposer.followers.window_bytes = 10**9
    for node in load.cluster.members:
        process.node.groups[0].replica.host.window(node).limit = 10**9
    heirs = [node for node in load.cluster.members if node != leader]
    for _ in range(12):
        load.submit(leader, 0, LARGE)
    load.world.run(load.world.now + 0.1)
    load.cluster.network.options.bytes_per_s = 400_000
    load.cluster.kill(leader)
    load.submit(heirs[1], 0, SMALL)
    load.run_until(lambda: SMALL in load.took, 10.0)
    load.check()
    assert load.counted("reproposals") >= 5


def test_stalled_link_uses_bounded_memory() -> None:
    load = Load()
    load.cluster.network.options.break_after_max = 1e9
    one, other = load.leader(0), next(node for node in load.cluster.members if node != load.leader(0))
    load.cluster.network.block(one, other)
    done = load.stored(60)
    load.clients(30, 2, at=lambda _: one, groups=[0])
    load.run_until(done, 20.0)
    assert load.cluster.network.waiting_max < 60 * LARGE / 4
    load.cluster.network.unblock(one, other)
    load.run_until(load.cluster.replicas_equal, 10.0)
    load.check()
