"""The task that reports memory readings to a node."""

import itertools
from types import SimpleNamespace
from typing import Any

import pytest

from corgi.base.cluster.memory import MemoryReading
from corgi.base.limits import MIB
from corgi.broker.service.changes import GroupChanges
from corgi.server import memory_watch
from waiting import eventually


async def test_readings_continue_during_an_endless_estimate(monkeypatch: pytest.MonkeyPatch) -> None:
    estimates = iter([(), itertools.repeat(None)])
    monkeypatch.setattr(memory_watch, "estimate", lambda *_: next(estimates))
    monkeypatch.setattr(memory_watch, "READING_S", 0.001)
    resident = itertools.count(100 * MIB, 100 * MIB)
    files = SimpleNamespace(read=lambda: MemoryReading(size := next(resident), size, 1000 * MIB))
    readings = []
    memory = SimpleNamespace(full=False, low=True, update=lambda reading, _: readings.append(reading))
    node: Any = SimpleNamespace(services=SimpleNamespace(memory=memory), changes=GroupChanges([]))
    async with memory_watch.watching_memory(node, files):
        await eventually(lambda: len(readings) > 3)
    assert readings[3].resident_bytes == 400 * MIB
