"""Readers of settled, compacted and trimmed partitions follow the model of their manual, beside open transactions."""

import pytest

from corgi.core.delivery import turns
from corgi.lab.sim import step_limit
from corgi.lab.sim.clients.offset_readers import READERS
from corgi.lab.sim.mutants import MUTANTS
from model import known_failures, shrinking
from model.reads.run import ReadRun
from model.reads.steps import EndTransaction, Publish, PublishInTransaction, Read, Settle, Trim
from model.states import Mismatch

pytestmark = pytest.mark.long

GAP_BEFORE_TRANSACTION = (Publish(1, "a"), Publish(2, "b"), Publish(3, "b"), PublishInTransaction(4), Settle("b"))


def test_every_reader_passes_the_gap_before_an_open_transaction():
    reads = [Read(kind, first) for kind in READERS for first in (0, 2)]
    ReadRun.check(*GAP_BEFORE_TRANSACTION, *reads, EndTransaction(), Read(), features=["settled"])


@pytest.mark.parametrize("features", [[], ["compacted"], ["settled"]], ids=str)
def test_every_reader_waits_at_a_transaction_whose_message_was_trimmed(features):
    reads = [Read(kind) for kind in READERS if kind != "history" or features]
    opening = Publish(1), PublishInTransaction(2), Publish(3, "b"), Trim(2)
    ReadRun.check(*opening, *reads, EndTransaction(commits=False), *reads, features=features)


@pytest.mark.parametrize("seed", range(1, 7))
def test_program(seed):
    run = ReadRun.explore(seed, known_failures.is_triggered)
    assert not run.failure, shrinking.describe(run)
    assert run.is_conclusive


def test_step_that_never_ends_fails_the_program(monkeypatch):
    """Restore the bug, and remove the guard that would contain it."""

    def serve_without_charging(schedule, lane, turn):
        while lane.order and turn.batches > 0:
            job = lane.take()
            job.queued = False
            if job.run(turn):
                schedule.wake(job)

    monkeypatch.setattr(turns.Schedule, "_serve", serve_without_charging)
    monkeypatch.setattr(step_limit, "TICK_S", 0.05)
    monkeypatch.setattr(step_limit, "LINES_MAX", 200_000)
    with MUTANTS["reader-stays-in-gap"].in_force(), pytest.raises(Mismatch, match="a step never ends") as caught:
        ReadRun.check(*GAP_BEFORE_TRANSACTION, Read("subscription", 2), features=["settled"])
    assert "in serve_without_charging" in str(caught.value)
