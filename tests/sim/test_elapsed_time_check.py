"""The check that elapsed time never gains on true time."""

from types import SimpleNamespace
from typing import Any

import pytest
from check_support import Scene

from corgi.base.cluster.command import encode_value
from corgi.base.ids import Slot
from corgi.base.levels import ELAPSED_TIME
from corgi.lab.sim.checks.elapsed_time import ElapsedTimeCheck


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        pytest.param([(1.0, 0), (2.0, 1_000), (3.0, 2_000)], [], id="exact"),
        pytest.param([(1.0, 0), (9.0, 1_000)], [], id="lagging"),
        pytest.param([(1.0, 0), (2.0, 1_000), (1.5, 1_000)], [], id="older value adds nothing"),
        pytest.param([(1.0, 0), (2.0, 1_020)], ["elapsed-ahead"], id="ahead"),
        pytest.param([(1.0, 0), (9.0, 1_000), (10.0, 3_000)], ["elapsed-ahead"], id="making up for a lag"),
    ],
)
def test_elapsed_time_may_lag_but_never_gain(values: list[tuple[float, int]], expected: list[str]) -> None:
    """Each value has the true time of its creation, and the elapsed time after it."""
    scene = Scene()
    check = ElapsedTimeCheck(scene)
    machine: Any = SimpleNamespace(group=0, level=ELAPSED_TIME, elapsed_ms=0)
    create = check.creating(lambda _group, slot: encode_value(slot, []))
    apply = check.watched(machine, lambda _slot, _value: [])
    for slot, (created_at, elapsed_ms) in enumerate(values, 1):
        scene.world.now, machine.elapsed_ms = created_at, elapsed_ms
        apply(Slot(slot), create(SimpleNamespace(id=0), slot))
    assert scene.names == expected
