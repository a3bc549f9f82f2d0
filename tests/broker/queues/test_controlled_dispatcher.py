"""Under random operations, the dispatcher keeps its limits and pauses, and delivers every message in the end."""

import random

import pytest
from dispatcher_model import Model

from corgi.base.jobs.queue_controls import ControlChange
from corgi.broker.queues.dispatch import rates, ready_queues
from corgi.broker.queues.rate_shares import shares_of
from effort import cases


@pytest.mark.long
@pytest.mark.parametrize("seed", range(cases(60)))
def test_limits_hold_and_every_message_is_delivered(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ready_queues, "UNPACKED_MIN", seed % 2 * 500)
    model = Model(random.Random(seed))
    model.change(ControlChange(key_rate=model.chance.choice(("", "10/s"))))
    usual = [model.publish, model.take, model.acknowledge, model.retry, model.wait]
    rare = [model.give_back, model.rescan, model.control, model.control, *[model.limit_key] * (seed % 3)]
    for step in model.chance.choices(usual * 8 + rare, k=400):
        step()
    model.change(ControlChange(paused=False, key=b"a"))
    for _ in range(300):
        model.wait()
        model.take()
        model.acknowledge()
    assert model.dispatch.settled.floor == model.log.end


def test_the_state_of_key_rates_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rates, "KEYS_MAX", 5)
    limits = rates.KeyRateLimits(1_000)
    for key in range(20):
        limit = limits.of(key, 0)
        limit.charge(limit.allowance(0))
    assert len(limits) == 5
    assert [limits.of(key, 1).allowance(1) for key in (19, 0)] == [0, 1]


@pytest.mark.parametrize(("refunded", "allowed"), [(0, 0), (1, 1)])
def test_lower_key_rate_delays_only_a_key_that_has_had_a_message(refunded, allowed):
    limits = rates.KeyRateLimits(250)
    limit = limits.of(1, 0)
    limit.charge(limit.allowance(0))
    limit.charge(-refunded)
    limits.interval_ms = 3_600_000
    assert limits.of(1, 100).allowance(100) == allowed


def test_partitions_share_a_rate_by_their_backlogs() -> None:
    assert shares_of({}, 2, 100) == [0.5, 0.5]
    assert shares_of({0: 5_000, 1: 100}, 3, 100) == [0.5, 0.5, 1 / 3]
    assert shares_of({0: 5_000, 1: 25}, 2, 100) == [0.8, 0.2]
