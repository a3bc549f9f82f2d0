"""Retention of a partition, by age and by size."""

import pytest

from corgi.base.ids import CHECKPOINTS, EVENTS, META, LeaderEpoch, Offset, Slot, TopicId
from corgi.base.records import encode_batch
from corgi.broker.service.boundaries import Boundaries
from corgi.broker.topics.retention import Retention, due
from corgi.core.state.partitions.index import PartitionLog
from one_node import OneNode, produce_of


def log_of(config: dict[str, str], topic: int = 16) -> PartitionLog:
    """Return a log of ten batches, each of three records and 100 bytes, a second apart, the newest at 10 s."""
    log = PartitionLog(TopicId(topic), 0)
    log.configure(config)
    for i in range(10):
        log.append(Slot(1 + i), 0, 100, 3, 1000 * (1 + i), LeaderEpoch(1))
    return log


@pytest.mark.parametrize(
    ("config", "start"),
    [
        ({}, 0),
        ({"retention_ms": "-1", "retention_bytes": "-1"}, 0),
        ({"retention_ms": "9000"}, 0),
        ({"retention_ms": "8999"}, 3),
        ({"retention_ms": "1"}, 27),
        ({"retention_bytes": "1000"}, 0),
        ({"retention_bytes": "999"}, 3),
        ({"retention_bytes": "200"}, 24),
        ({"retention_bytes": "1"}, 27),
        ({"retention_bytes": "450", "retention_ms": "6000"}, 18),
        ({"retention_bytes": "950", "retention_ms": "2000"}, 21),
        ({"retention_ms": "no number"}, 0),
    ],
)
def test_retention_computes_the_log_start(config: dict[str, str], start: int) -> None:
    assert due(log_of(config), 10_000) == start


def test_retention_may_delete_everything() -> None:
    log = log_of({"retention_ms": "500"})
    assert due(log, 10_501) == log.end == 30
    log.trim(log.end)
    assert due(log, 20_000) == 30, "there is nothing more to delete"


def test_retention_uses_the_highest_timestamp_so_far() -> None:
    """A batch with an early timestamp is retained as long as the batches before it."""
    log = log_of({"retention_ms": "500"})
    log.append(Slot(11), 0, 100, 1, 3, LeaderEpoch(1))
    assert due(log, 10_500) == 27


def test_a_start_never_goes_back() -> None:
    log = log_of({"retention_bytes": "700"})
    log.trim(Offset(20))
    assert log.start == 20
    assert due(log, 10_000) == 20


def test_system_and_closed_partitions_are_left_alone() -> None:
    assert due(log_of({"retention_bytes": "1"}, META), 10_000) == 0
    assert due(log_of({"retention_bytes": "1"}, CHECKPOINTS), 10_000) == 0  # far below this topic's own limit
    assert due(log_of({}, EVENTS), 10_000) == 27  # its content is already in the state machine
    closed = log_of({"retention_bytes": "1"})
    closed.close()
    assert due(closed, 10_000) == closed.start


def test_leader_rechecks_after_its_proposal_is_applied() -> None:
    node = OneNode(groups=1)
    topic = node.create("brief", config={"retention_bytes": "1"})
    retention = Retention(node, node.timekeeper.deletion_ms, Boundaries(node, node.read_value))  # type: ignore[arg-type]
    for start in (2, 5):
        for _ in range(3):
            node.produce(topic, 0, b"x")
        node.wait(2.0)
        retention.advance(node.now())
        node.turns()
        assert node.log(topic, 0).start == start, "all but the newest batch are deleted"


def idle_node(timestamp_ms: int | None) -> list[tuple[int, int]]:
    """Store two batches, and return the log start and the number of new slots after each of ten idle seconds."""
    node = OneNode(groups=1)
    topic = node.create("brief", config={"retention_ms": "5000"})
    retention = Retention(node, node.timekeeper.deletion_ms, Boundaries(node, node.read_value))  # type: ignore[arg-type]
    for time_ms in (timestamp_ms or node.wall_ms(), node.wall_ms()):
        node.client().call(*produce_of(2, (topic, 0, encode_batch([(None, b"", (), time_ms)]))))
    machine, seen = node.groups[0].machine, []
    busy_to = machine.applied
    for _ in range(10):
        node.wait(1.0)
        retention.advance(node.now())
        node.turns()
        seen.append((node.log(topic, 0).start, machine.applied - busy_to))
    return seen


def test_idle_node_deletes_messages_after_a_future_timestamp() -> None:
    assert idle_node(4_102_444_800_000) == [(0, 1)] * 6 + [(2, 2)] * 4, "one tick dates them"


def test_idle_node_writes_no_tick_for_right_timestamps() -> None:
    assert idle_node(None) == [(0, 0)] * 5 + [(2, 1)] * 5
