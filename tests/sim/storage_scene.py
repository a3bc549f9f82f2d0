"""A simulated cluster with small segments, for scripted storage scenarios."""

from collections.abc import Callable

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import GroupId, NodeId, Offset, TopicId
from corgi.base.limits import KIB
from corgi.base.records import encode_batch
from corgi.broker.service.fence import Unfenced
from corgi.core.state.commands import encode_log_start
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import PartitionLog
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.world import World
from corgi.wire.messages import AlterTopic, CreateTopic, DeleteRecords
from coroutines import administer

GROUPS = 8
BUSY = GroupId(3)
TOPIC = TopicId(17)  # the first record of `__meta` is the incarnation
WALL_MS = 1_700_000_000_000  # wall-clock time at the start of a simulation
KEPT = 40  # batches retained when the log start advances


class Scene:
    """Three nodes and a topic with one partition in the busy group."""

    def __init__(self, seed: int = 1, config: dict[str, str] | None = None, far_slots: int = 4096) -> None:
        self.world = World(seed)
        options = ClusterOptions(
            nodes=3,
            groups=GROUPS,
            segment_bytes=64 * KIB,
            tail_bytes_max=16 * KIB,
            snapshot_segments=1,
            far_slots=far_slots,
        )
        self.cluster = Cluster(self.world, options)
        self.cluster.start_all()
        self.run(1.0)
        self.until(lambda: self.cluster.coverage["incarnations_acquired"] == 3)
        replies = self.administer(1, CreateTopic("busy", 1, config or {}, anchor=BUSY))
        self.until(lambda: bool(replies))
        assert replies[0][0] == 0
        self.run(0.2)  # until the partition is open; group 0 is idle from here on
        self.number = 0

    def run(self, seconds: float) -> None:
        assert not self.world.run(self.world.now + seconds), self.cluster.findings.violations

    def until(self, done: Callable[[], bool], limit: float = 20.0) -> None:
        end = self.world.now + limit
        while not done():
            assert self.world.now < end, self.cluster.describe()
            self.run(0.02)

    def call(self, node: int, call: Callable[[], None]) -> None:
        process = self.cluster.process_of(NodeId(node))
        assert process is not None
        process.call(call)

    def administer(self, node: int, message: CreateTopic | AlterTopic) -> list[tuple]:
        """Start a change of a topic. Return the list that receives the fields of the reply."""
        return administer(self.cluster.process_of(NodeId(node)), message)

    def submit(self, node: int, group: GroupId, kind: CommandKind, body: bytes) -> None:
        """Submit a command and wait until it has been applied."""
        outcomes: list[Outcome] = []
        process = self.cluster.process_of(NodeId(node))
        assert process is not None
        self.call(
            node,
            lambda: process.node.submit(group, kind, body, outcomes.append, timeout_s=10.0, fence=Unfenced.REQUEST),
        )
        self.until(lambda: bool(outcomes))
        assert outcomes[0].error == 0

    def write(self, node: int, batches: int, *, trim: bool) -> None:
        """Write batches of 2 KiB to the busy group. With ``trim``, advance the log start periodically."""
        for _ in range(batches):
            self.number += 1
            batch = encode_batch(
                [(None, self.number.to_bytes(4, "big") * 512, (), WALL_MS + int(self.world.now * 1000))]
            )
            self.submit(node, BUSY, CommandKind.DATA, encode_data([(TOPIC, 0, batch)]))
            if trim and self.number % 20 == 0 and self.number > KEPT:
                starts = [(TOPIC, 0, Offset(self.number - KEPT))]
                self.cluster.log_starts.asked(DeleteRecords(tuple(starts)))
                body = encode_log_start(starts)
                self.submit(node, BUSY, CommandKind.LOG_START, body)

    def log(self, node: int) -> PartitionLog:
        process = self.cluster.process_of(NodeId(node))
        assert process is not None
        return process.node.groups[BUSY].machine.partitions[TOPIC, 0]

    def missing(self, node: int) -> int:
        process = self.cluster.process_of(NodeId(node))
        assert process is not None
        return sum(group.slots.missing for group in process.node.groups)

    def equal(self) -> bool:
        return self.cluster.replicas_equal()

    def prints(self) -> list[set[str]]:
        nodes = [self.cluster.process_of(node).node for node in self.cluster.members]
        return [{fingerprint(node.groups[group].machine) for node in nodes} for group in range(GROUPS)]

    def stored(self, node: int) -> list[int]:
        """Return the sequence numbers in the batches that the node's index refers to."""
        return [int.from_bytes(batch[-5:-1], "big") for batch in self.read(node, self.log(node))]

    def read(self, node: int, log: PartitionLog) -> list[bytes]:
        """Read every batch of a partition from the node's disk or memory."""
        process = self.cluster.process_of(NodeId(node))
        assert process is not None
        found: dict[Offset, bytes] = {}
        for i in range(log.count):
            entry = log.entry(i)

            def read(value: object, entry: object = entry) -> None:
                assert isinstance(value, bytes | memoryview), value
                found[entry.base_offset] = bytes(value[entry.at : entry.at + entry.length])

            value = process.node.values.read(BUSY, entry.slot, read)
            if value is not None:
                read(value)
        self.until(lambda: len(found) == log.count)
        return [found[offset] for offset in sorted(found)]
