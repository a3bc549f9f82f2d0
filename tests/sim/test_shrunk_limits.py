"""Shrunken limits apply wherever the constants are read, and only during a run."""

from random import Random

import pytest

from corgi.broker.service import steps
from corgi.broker.topics import compaction
from corgi.core.state.queues import settled
from corgi.core.state.snapshots import snapshot
from corgi.lab.sim import limits

pytestmark = pytest.mark.long


def test_every_listed_limit_exists() -> None:
    assert limits.unknown() == []


def test_a_seed_chooses_the_same_limits_every_time() -> None:
    chosen = limits.choose(Random(1), True)
    assert chosen
    assert chosen == limits.choose(Random(1), True) != limits.choose(Random(2), True)
    assert limits.choose(Random(1), False) == {}


def test_a_limit_is_shrunk_in_importing_modules_and_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    before = steps.PART
    monkeypatch.setattr(compaction, "PART", before, raising=False)  # as if it had imported the constant
    with limits.shrunk({("broker.service.steps", "PART"): 3}):
        assert (steps.PART, vars(compaction)["PART"]) == (3, 3)
    assert (steps.PART, vars(compaction)["PART"]) == (before, before)


def test_another_constant_of_the_same_name_is_left_alone() -> None:
    before = settled.PIECE
    with limits.shrunk({("core.state.snapshots.snapshot", "PIECE"): 1}):
        assert (1, before) == (snapshot.PIECE, settled.PIECE)
