"""A deadline that stays in the past is reported, and operations that may take long do not hold one."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.storage.scrub import Scrubber
from memory_cluster import Cluster, TestClock

ONE = NodeId(1)


def turns(cluster: Cluster, seconds: float) -> tuple[list[str], float]:
    """Run the cluster. Return the details of node 1's overdue-deadline events, and its counter of them."""
    node = cluster.nodes[ONE]
    cluster.run(seconds)
    told = [detail for _, name, _, detail in node.events if name == "overdue-deadline"]
    return told, node.counters.get("overdue_deadlines", 0)


def test_stale_deadline_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    due: list[float | None] = [None]
    monkeypatch.setattr(ClassicGroups, "next_deadline", lambda _: due[0])
    cluster = Cluster(groups=1)
    assert turns(cluster, 0.5) == ([], 0)
    due[0] = cluster.clock.time
    told, count = turns(cluster, 0.5)
    assert count == len(told) == 1
    assert told[0].startswith("of ClassicGroups, ")


def test_two_timers_that_start_with_the_same_past_deadline_are_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    due: list[float] = []
    monkeypatch.setattr(ClassicGroups, "next_deadline", lambda _: due[0] if due else None)
    monkeypatch.setattr(ClassicGroups, "advance", lambda *_: due.clear())
    cluster = Cluster(groups=1)
    for _ in range(2):
        cluster.run(0.5)
        due.append(0.0)
        cluster.nodes[ONE].services.classic.wake()
        assert cluster.nodes[ONE].next_deadline() == 0.0
    assert turns(cluster, 0.5) == ([], 0)


def test_incremental_work_is_not_reported_as_overdue(monkeypatch: pytest.MonkeyPatch) -> None:
    clocks: list[Callable[[], float]] = []
    monkeypatch.setattr(ClassicGroups, "next_deadline", lambda _: clocks[0]() if clocks else None)
    cluster = Cluster(groups=1)
    clocks.append(cluster.clock.now)
    assert turns(cluster, 0.5) == ([], 0)


def test_a_node_does_not_wake_up_for_its_scrubber_while_that_waits_for_the_disk() -> None:
    clock = TestClock()
    reads: list[Callable[[bytes | CorgiError], None]] = []
    wal = SimpleNamespace(
        segments=lambda: [1, 2], segment=2, segment_bytes=2**20, read_disk=lambda _at, _length, done: reads.append(done)
    )
    options = SimpleNamespace(scrub_bytes_s=2**20, scrub_pause_s=10.0, cluster=b"c" * 16, node=ONE)
    ctx: Any = SimpleNamespace(clock=clock, wal=wal, options=options, count=lambda *_: None, note=lambda *_: None)
    snapshots: Any = SimpleNamespace()
    repairs: Any = SimpleNamespace(recoverable=0)
    scrubber = Scrubber(ctx, snapshots, repairs, lambda: None)
    clock.time = scrubber.next_at
    scrubber.advance(clock.time)
    assert len(reads) == 1
    clock.time += 3600.0
    scrubber.advance(clock.time)
    assert scrubber.reading
    reads.pop()(CorgiError("disk-failed", "not now"))
    assert scrubber.next_at <= clock.time
    scrubber.advance(clock.time)
    assert scrubber.next_at > clock.time
