"""The log start check: a start must be justified by a request or by retention, and be equal on all replicas."""

from functools import partial
from unittest.mock import Mock

import pytest
from check_support import Scene

from chunk_commands import chunk_command
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import NodeId, Offset, Slot
from corgi.base.levels import NEWEST
from corgi.base.records import encode_batch
from corgi.core.state.commands import encode_log_start, encode_partition_close, encode_partition_open
from corgi.core.state.partitions.reclaim import encode_reclaim
from corgi.lab.sim.checks.chunks import Chunks
from corgi.lab.sim.checks.log_starts import LogStarts
from corgi.lab.sim.world import WALL_AT_ZERO_MS
from corgi.wire.messages import DeleteRecords
from state.state_values import TOPIC, Driver, batch


class Replica(Driver):
    """One node's replica of a partition, with a check that records violations."""

    def __init__(self, starts: LogStarts, node: int, chunks: Chunks | None = None, **config: str) -> None:
        super().__init__()
        apply = starts.watched(NodeId(node), self.machine)
        self.machine.apply = apply if chunks is None else chunks.watched(self.machine, apply)  # type: ignore[method-assign]
        self.machine.level = NEWEST
        self.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0], 1, config))
        for _ in range(6):
            self.append(0, batch(2))

    def begin_at(self, offset: int) -> None:
        self.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, Offset(offset))]))


@pytest.fixture
def found() -> list[str]:
    return []


@pytest.fixture
def starts(found: list[str]) -> LogStarts:
    scene = Scene()
    scene.violate = lambda name, text: found.append(f"{name}: {text}")  # type: ignore[assignment,method-assign,misc]
    return LogStarts(scene)


SIZE = len(batch(2))


@pytest.mark.parametrize("wanted", [5, 6, 12])
def test_log_start_never_exceeds_the_requested_offset(starts: LogStarts, found: list[str], wanted: int) -> None:
    replica = Replica(starts, 1)
    starts.asked(DeleteRecords(((TOPIC, 0, wanted - 1),)))
    replica.begin_at(wanted - 1)
    assert not found
    replica.begin_at(wanted)
    assert len(found) == 1
    assert "never requested" in found[0]


@pytest.mark.parametrize(("start", "sound"), [(4, True), (6, True), (8, False)])
def test_size_retention_deletes_only_the_excess(
    starts: LogStarts, found: list[str], start: int, *, sound: bool
) -> None:
    """Three of six batches fit."""
    Replica(starts, 1, retention_bytes=str(3 * SIZE)).begin_at(start)
    assert bool(found) is not sound


@pytest.mark.parametrize(("after_s", "expected"), [(1.0, []), (4.0, ["log-start"])])
def test_rewrite_excuses_size_retention_only_briefly(after_s: float, expected: list[str]) -> None:
    scene = Scene(now=10.0)
    replica = Replica(LogStarts(scene), 1, retention_bytes=str(3 * SIZE), cleanup="settled", cleanup_groups="app")
    assert not replica.run(CommandKind.RECLAIM, encode_reclaim(TOPIC, 0, 0, [])).error
    scene.world.now += after_s
    replica.begin_at(8)
    assert scene.names == expected


def test_chunk_excuses_no_size_retention() -> None:
    scene = Scene(now=10.0)
    chunks = Chunks(scene)
    replica = Replica(LogStarts(scene, chunks), 1, chunks, retention_bytes=str(3 * SIZE))
    log = replica.machine.partitions[TOPIC, 0]
    chunk = chunk_command(log, 0, 2, partial(chunks.value, replica.machine.group))
    assert not replica.run(CommandKind.CHUNKED, chunk).error
    replica.begin_at(2)
    replica.begin_at(8)
    assert scene.names == ["log-start"]


def test_refused_rewrite_excuses_no_size_retention() -> None:
    scene = Scene(now=10.0)
    replica = Replica(LogStarts(scene), 1, retention_bytes=str(3 * SIZE))
    assert replica.run(CommandKind.RECLAIM, encode_reclaim(TOPIC, 0, 7, [])).error
    replica.begin_at(8)
    assert scene.names == ["log-start"]


def test_replicas_agree_on_the_log_start(starts: LogStarts, found: list[str]) -> None:
    starts.asked(DeleteRecords(((TOPIC, 0, 4),)))
    first, second = Replica(starts, 1), Replica(starts, 2)
    first.begin_at(4)
    starts.compare(NodeId(2), second.machine)
    assert not found, "the second replica has not applied the command yet"
    second.begin_at(3)
    assert len(found) == 1
    assert "begins at 3" in found[0]


def test_log_start_lost_by_a_snapshot_is_detected(starts: LogStarts, found: list[str]) -> None:
    starts.asked(DeleteRecords(((TOPIC, 0, 4),)))
    replica = Replica(starts, 1)
    replica.begin_at(4)
    starts.compare(NodeId(1), replica.machine)
    assert not found
    replica.machine.partitions[TOPIC, 0].start = Offset(0)
    starts.compare(NodeId(1), replica.machine)
    assert len(found) == 1


def test_lost_votes_may_change_the_log_start(starts: LogStarts, found: list[str]) -> None:
    starts.asked(DeleteRecords(((TOPIC, 0, 4),)))
    first, second = Replica(starts, 1), Replica(starts, 2)
    first.begin_at(4)
    starts.forget(first.machine.group, Slot(first.machine.applied))
    second.begin_at(2)
    assert not found


@pytest.mark.parametrize(("stamped_s", "now", "sound"), [(0, 4.9, False), (0, 5, True), (-9, 0, True), (99, 5, True)])
def test_age_retention_deletes_only_old_messages(stamped_s: int, now: float, *, sound: bool) -> None:
    scene = Scene()
    replica = Replica(LogStarts(scene), 1, retention_ms="5000")
    replica.append(0, encode_batch([(None, b"v", (), WALL_AT_ZERO_MS + 1000 * stamped_s)]))
    scene.world.now = now
    replica.begin_at(13)
    assert scene.names == ([] if sound else ["log-start"])


def test_replica_that_raises_is_not_the_first_to_apply(starts: LogStarts, found: list[str]) -> None:
    failing, sound = Replica(starts, 1), Replica(starts, 2)
    starts.asked(DeleteRecords(((TOPIC, 0, 4),)))
    failing.machine.apply = Mock(side_effect=RuntimeError)
    failing.machine.apply = starts.watched(NodeId(1), failing.machine)
    with pytest.raises(RuntimeError):
        failing.begin_at(4)
    sound.begin_at(4)
    assert not found


def test_partition_that_the_same_value_closes_is_not_judged(starts: LogStarts, found: list[str]) -> None:
    replica = Replica(starts, 1)
    close = replica.command(CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [0], 2))
    replica.apply(close, replica.command(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, Offset(4))])))
    assert (TOPIC, 0) not in replica.machine.partitions
    assert not found
