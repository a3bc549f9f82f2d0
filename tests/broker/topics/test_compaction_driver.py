"""Compaction on three nodes: the leader reads and proposes, all replicas apply it, and readers see the result."""

from dataclasses import replace
from typing import Any

import pytest

from corgi.base import errors
from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.ids import GroupId, LeaderEpoch, NodeId, Offset, Slot, TopicId
from corgi.base.records import decode_batch, encode_batch
from corgi.broker.node.node import Node
from corgi.broker.storage.space_use import SpaceUse, use_of
from corgi.broker.topics.compaction_plan import due
from corgi.core.state.commands import encode_log_start
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.compaction import Compacted, NewestOffsets, encode_compacted
from corgi.core.state.partitions.index import Cleaned, PartitionLog
from memory_cluster import Cluster

pytestmark = pytest.mark.long


TOPIC = TopicId(16)
GROUP = GroupId(0)
CONFIG = {"cleanup": "compact", "min_cleanable_dirty_ratio": "0", "delete_retention_ms": "20000"}


class CompactingCluster(Cluster):
    """A cluster with ``compaction_bytes_min=1``, so that everything is compacted at once."""

    def __init__(self, **options: Any) -> None:
        super().__init__(nodes=3, groups=1)
        for node in self.nodes.values():
            node.options = replace(node.options, compaction_bytes_min=1, **options)
        self.run(1.0)
        self.create_topic("t", 1, CONFIG, run_s=0.5)

    def put(self, *pairs: tuple[bytes, bytes | None], member: int = 0) -> Outcome:
        node = self.nodes[NodeId(member)] if member else self.nodes[self.leader()]
        batch = encode_batch([(key, value, (), self.clock.wall_ms()) for key, value in pairs])
        outcomes: list[Outcome] = []
        body = encode_append(TOPIC, 0, batch)
        node.submit(GROUP, CommandKind.DATA, body, outcomes.append, timeout_s=5.0)
        self.run(0.02)
        (outcome,) = outcomes
        assert outcome.error == errors.OK
        return outcome

    def partition_log(self, member: NodeId) -> PartitionLog:
        return self.nodes[member].groups[GROUP].machine.partitions[TOPIC, 0]

    def read(self, member: NodeId) -> list[tuple[int, bytes | None, bytes | None]]:
        node, found = self.nodes[member], []
        for i in range(self.partition_log(member).count):
            entry = self.partition_log(member).entry(i)
            value = self.read_value(node, GROUP, entry.slot)
            batch = bytes(memoryview(value)[entry.at : entry.at + entry.length])
            shift = entry.base_offset - parse_header(batch).base_offset
            found += [(record.offset + shift, record.key, record.value) for record in decode_batch(batch)]
        return found

    def check_equal(self) -> None:
        assert len({fingerprint(node.groups[GROUP].machine) for node in self.nodes.values()}) == 1
        assert len({node.groups[GROUP].machine.digest for node in self.nodes.values()}) == 1


def counted(node: Node, name: str) -> float:
    return node.counters.get(name, 0)


def test_superseded_records_are_removed_on_all_nodes() -> None:
    world = CompactingCluster()
    for number in range(30):
        world.put((b"a", b"%d" % number), (b"b%d" % (number % 3), b"%d" % number))
    world.put((b"head", b"x"))
    world.run(5.0)
    leader = world.leader()
    assert counted(world.nodes[leader], "compaction_passes_given_up") == 0
    assert counted(world.nodes[leader], "compacted_records") >= 56
    expected = [(55, b"b0", b"27"), (57, b"b1", b"28"), (58, b"a", b"29"), (59, b"b2", b"29"), (60, b"head", b"x")]
    for member in world.nodes:
        assert world.read(member) == expected
        assert world.partition_log(member).cleaned.to == 60
    world.check_equal()
    for member in world.nodes:  # slots that the index no longer refers to have a reference count of zero
        table = world.nodes[member].groups[GROUP].slots
        named = [world.partition_log(member).entry(i).slot for i in range(world.partition_log(member).count)]
        assert all(table.count(slot) == named.count(slot) for slot in named)
        gone = {Slot(slot) for slot in range(1, world.nodes[member].groups[GROUP].machine.applied + 1)} - set(named)
        others = {entry for entry in gone if table.count(entry)}
        assert len(others) <= 3, "only slots of system partitions are still referenced"


def test_a_deleted_key_is_forgotten_after_a_while() -> None:
    world = CompactingCluster()
    world.put((b"a", b"1"))
    world.put((b"a", None))
    world.put((b"head", b"x"))
    world.run(4.0)
    assert world.read(NodeId(1)) == [(1, b"a", None), (2, b"head", b"x")]
    world.run(15.0, step=0.02)
    assert len(world.read(NodeId(1))) == 2
    world.run(8.0, step=0.02)
    for member in world.nodes:
        assert world.read(member) == [(2, b"head", b"x")]
    world.check_equal()


def test_next_leader_finishes_an_interrupted_pass() -> None:
    world = CompactingCluster()
    for number in range(10):
        world.put((b"a", b"%d" % number))
    first = world.leader()
    pieces: list[Any] = []
    node = world.nodes[first]
    submit = node.submit

    def one_piece(group: GroupId, kind: CommandKind, body: bytes, *rest: Any, **named: Any) -> None:
        if kind is not CommandKind.COMPACTED:
            submit(group, kind, body, *rest, **named)
        else:
            pieces.append(body)

    node.submit = one_piece  # type: ignore[method-assign]
    world.run(3.0)
    assert pieces, "a pass has begun"
    world.kill(first)
    world.run(8.0)
    for member in world.nodes:
        assert world.read(member) == [(8, b"a", b"8"), (9, b"a", b"9")]
    world.start(first)
    world.run(2.0)
    assert world.read(first) == [(8, b"a", b"8"), (9, b"a", b"9")]
    world.check_equal()


def test_a_pass_goes_as_far_as_the_memory_for_keys_allows() -> None:
    world = CompactingCluster(compaction_keys_bytes_max=1000)
    for turn in range(2):
        for number in range(20):
            world.put((b"%d" % number, b"%d" % turn))
    world.put((b"head", b"x"))
    world.run(20.0, step=0.02)
    node = world.nodes[world.leader()]
    assert counted(node, "compaction_passes") > 5
    assert counted(node, "compaction_passes_given_up") == 0
    assert [offset for offset, _, _ in world.read(NodeId(1))] == list(range(20, 41))
    world.check_equal()


def test_log_start_may_move_during_a_pass() -> None:
    world = CompactingCluster(compaction_bytes_per_s=2000)
    for number in range(40):
        world.put((b"%d" % (number % 7), b"x" * 100))
    for offset in (3, 9, 20):
        done: list[Outcome] = []
        node = world.nodes[world.leader()]
        body = encode_log_start([(TOPIC, 0, Offset(offset))])
        node.submit(GROUP, CommandKind.LOG_START, body, done.append, timeout_s=5.0)
        world.run(1.0)
        assert done[0].error == errors.OK
    world.run(30.0, step=0.02)
    assert [offset for offset, _, _ in world.read(NodeId(2))] == [32, 33, 34, 35, 36, 37, 38, 39]
    world.check_equal()


def log_of(config: dict[str, str], cleaned: Cleaned = Cleaned(), topic: int = 16) -> PartitionLog:  # noqa: B008
    """Return a log of ten batches, each of three records and 100 bytes, a second apart, the newest at 10 s."""
    log = PartitionLog(TopicId(topic), 0)
    log.configure(config)
    log.cleaned = cleaned
    for i in range(10):
        log.append(Slot(1 + i), 0, 100, 3, 1000 * (1 + i), LeaderEpoch(1))
    return log


@pytest.mark.parametrize(
    ("config", "cleaned", "to"),
    [
        ({}, Cleaned(), None),
        ({"cleanup": "delete"}, Cleaned(), None),
        ({"cleanup": "compact"}, Cleaned(), 27),
        ({"cleanup": "compact,delete"}, Cleaned(), 27),
        ({"cleanup": "compact"}, Cleaned(1, Offset(27)), None),
        ({"cleanup": "compact"}, Cleaned(1, Offset(12)), 27),
        ({"cleanup": "compact"}, Cleaned(1, Offset(15)), None),
        ({"cleanup": "compact", "min_cleanable_dirty_ratio": "0.4"}, Cleaned(1, Offset(15)), 27),
        ({"cleanup": "compact", "min_cleanable_dirty_ratio": "1"}, Cleaned(1, Offset(3)), None),
        ({"cleanup": "compact", "min_compaction_lag_ms": "3000"}, Cleaned(), 21),
        ({"cleanup": "compact", "min_compaction_lag_ms": "3001"}, Cleaned(), 18),
        ({"cleanup": "compact", "min_compaction_lag_ms": "10000"}, Cleaned(), None),
        ({"cleanup": "compact", "delete_retention_ms": "1000"}, Cleaned(1, Offset(27), Offset(6), 9_001), None),
        ({"cleanup": "compact", "delete_retention_ms": "1000"}, Cleaned(1, Offset(27), Offset(6), 9_000), 27),
    ],
)
def test_pass_covers_the_expected_range(config: dict[str, str], cleaned: Cleaned, to: int | None) -> None:
    work = due(log_of(config, cleaned), 10_000, 10_000, 400)
    assert (None if work is None else work.to) == to


def test_small_dirty_ratio_starts_no_pass() -> None:
    assert due(log_of({"cleanup": "compact"}), 10_000, 10_000, 901) is None
    assert due(log_of({"cleanup": "compact"}), 10_000, 10_000, 900) == (27, 0, 900, 0)
    assert due(log_of({"cleanup": "compact"}, topic=2), 10_000, 10_000, 1) is None
    closed = log_of({"cleanup": "compact"})
    closed.close()
    assert due(closed, 10_000, 10_000, 1) is None


@pytest.mark.parametrize(
    ("lag_ms", "cleaned", "to"),
    [(9000, Cleaned(), 27), (9001, Cleaned(), None), (1000, Cleaned(1, Offset(24)), 27),
     (1001, Cleaned(1, Offset(24)), None), (1, Cleaned(1, Offset(27)), None)],
)  # fmt: skip
def test_max_lag_starts_a_pass_whatever_the_size(lag_ms: int, cleaned: Cleaned, to: int | None) -> None:
    config = {"cleanup": "compact", "max_compaction_lag_ms": str(lag_ms), "min_cleanable_dirty_ratio": "1"}
    work = due(log_of(config, cleaned), 10_000, 10_000, 1_000_000)
    assert (None if work is None else work.to) == to


def test_key_map_is_freed_incrementally() -> None:
    newest = NewestOffsets()
    newest.add(encode_batch([(b"%d" % i, b"", (), 0) for i in range(1000)]), Offset(0))
    pieces = 1
    while newest.free():
        pieces += 1
    assert pieces > 100


def test_full_disk_treats_compaction_as_data() -> None:
    """Compaction writes the surviving records before it can free anything."""
    body = encode_compacted(Compacted(TOPIC, 0, 0, Offset(0), Offset(0), tombstones_left=False, changes=[]))
    assert use_of(CommandKind.COMPACTED, body, None) is SpaceUse.MESSAGE
    assert use_of(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, Offset(1))]), None) is SpaceUse.ORDINARY
