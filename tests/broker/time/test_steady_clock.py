"""The confirmation of forward steps."""

from clock_world import HOLD_MS, HOUR_MS, YEAR_MS

from corgi.base.limits import CLOCK_HOLD_S, CLOCK_STEP_MS
from corgi.broker.time.steady_clock import SteadyClock


def test_forward_clock_step_is_accepted_after_the_hold_time() -> None:
    clock = SteadyClock(CLOCK_HOLD_S)
    assert clock.judge(1000, 0) == 1000, "the first reading is trusted"
    assert clock.judge(1000 + CLOCK_STEP_MS, 1) == 1000 + CLOCK_STEP_MS, "a small step is accepted at once"
    assert clock.judge(YEAR_MS, 2) == 1000 + CLOCK_STEP_MS
    assert clock.judge(YEAR_MS, 1 + HOLD_MS) == 1000 + CLOCK_STEP_MS
    assert clock.judge(YEAR_MS, 2 + HOLD_MS) == YEAR_MS


def test_reverted_clock_step_has_no_effect() -> None:
    clock = SteadyClock(CLOCK_HOLD_S, 0)
    assert clock.judge(YEAR_MS, 0) == 0
    assert clock.judge(7, 1) == 7
    assert clock.judge(YEAR_MS, HOLD_MS) == 7, "the hold period starts again"
    assert clock.judge(YEAR_MS, 2 * HOLD_MS - 1) == 7


def test_smallest_of_successive_steps_is_accepted() -> None:
    clock = SteadyClock(CLOCK_HOLD_S, 0)
    clock.judge(YEAR_MS, 0)
    clock.judge(HOUR_MS, 1)
    assert clock.judge(YEAR_MS, HOLD_MS) == HOUR_MS


def test_backward_step_applies_at_once_and_is_reversible() -> None:
    clock = SteadyClock(CLOCK_HOLD_S, 0)
    clock.judge(0, 0)
    assert clock.judge(-YEAR_MS, HOLD_MS) == -YEAR_MS
    assert clock.judge(3, HOLD_MS + 1) == 3
    clock.judge(-YEAR_MS, HOLD_MS + 2)
    assert clock.judge(-YEAR_MS, 2 * HOLD_MS + 2) == -YEAR_MS
    assert clock.judge(0, 2 * HOLD_MS + 3) == -YEAR_MS, "by now, undoing it is a forward step"


def test_initial_reading_yields_to_an_earlier_one() -> None:
    """For example, a machine boots with a wrong clock, and a time service or the other nodes correct it."""
    clock = SteadyClock(CLOCK_HOLD_S)
    clock.judge(YEAR_MS, 0)
    clock.judge(0, 1)
    assert clock.judge(YEAR_MS, 2) == 0


def test_step_that_a_peer_has_confirmed_counts_at_once() -> None:
    clock = SteadyClock(CLOCK_HOLD_S, 0)
    assert clock.judge(YEAR_MS, 0) == 0
    clock.confirm(HOUR_MS)
    assert clock.judge(YEAR_MS, 1) == HOUR_MS


def test_without_a_hold_time_every_step_counts_at_once() -> None:
    clock = SteadyClock(0.0, 0)
    assert [clock.judge(ms, 0) for ms in (YEAR_MS, -YEAR_MS, HOUR_MS)] == [YEAR_MS, -YEAR_MS, HOUR_MS]
