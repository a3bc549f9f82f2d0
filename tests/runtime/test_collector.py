"""The node's garbage collection policy, and its premise that closed connections leave no reference cycles."""

import gc
import itertools
import sys
import weakref
from collections.abc import Iterator

import pytest

from corgi.server.runtime import collector
from corgi.server.runtime.collector import Collector

pytestmark = pytest.mark.long


class Cycle:
    def __init__(self) -> None:
        self.me = self


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Record freezing instead of doing it, because that would affect the other tests of this process."""
    calls: list[str] = []
    for name in ("freeze", "unfreeze"):
        monkeypatch.setattr(gc, name, lambda name=name: calls.append(name))
    thresholds = gc.get_threshold()
    yield calls
    assert gc.get_threshold() == thresholds


@pytest.mark.parametrize(("took_s", "frozen"), [(0.001, False), (0.01, True)])
async def test_only_a_slow_collection_freezes_its_survivors(
    calls: list[str], monkeypatch: pytest.MonkeyPatch, took_s: float, frozen: bool
) -> None:
    with Collector(lambda: 0).in_force():
        calls.clear()
        monkeypatch.setattr(collector.time, "thread_time", itertools.count(0, took_s).__next__)
        gc.collect(0)
    assert set(calls) == ({"freeze"} if frozen else set())


@pytest.mark.parametrize(
    ("blocks", "connections", "collected"), [(199_000, 0, False), (201_000, 0, True), (2_000_000, 10_000, False)]
)
async def test_everything_is_collected_after_unexplained_growth(
    calls: list[str], monkeypatch: pytest.MonkeyPatch, blocks: int, connections: int, collected: bool
) -> None:
    now = {"blocks": 100_000, "connections": 0}
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: now["blocks"])
    policy = Collector(lambda: now["connections"])
    with policy.in_force():
        now.update(blocks=blocks, connections=connections)
        cycle = weakref.ref(Cycle())
        calls.clear()
        policy.check()
        assert ("unfreeze" in calls) == collected
        assert not (collected and cycle())
        calls.clear()
        policy.check()
        assert "unfreeze" not in calls
