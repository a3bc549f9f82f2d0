"""The forecast of when a disk is full."""

import pytest

from corgi.server.runtime.disk_forecast import FORECAST_S_MAX, QUIET_S_MIN, WINDOW_S, Trend


def forecast(available_at, until_s):
    trend = Trend(noise_bytes=64)
    return [trend.add(at_s, available_at(at_s)) for at_s in range(0, until_s + 1, 10)][-1]


def test_steady_growth_is_extrapolated():
    assert forecast(lambda at_s: 10_000 - 2 * at_s, 1000) == 4000


def test_a_short_history_gives_no_forecast():
    assert forecast(lambda at_s: 10_000 - 20 * at_s, 200) == FORECAST_S_MAX


def test_segments_that_come_and_go_are_no_trend():
    assert forecast(lambda at_s: 100 - at_s % 64, 1020) == FORECAST_S_MAX


def test_growth_that_has_ended_is_forgotten():
    assert forecast(lambda at_s: max(1000, 10_000 - 10 * at_s), 1000 + int(WINDOW_S)) == FORECAST_S_MAX


def times_with_a_forecast(available_at, until_s):
    trend = Trend(noise_bytes=64)
    return [at_s for at_s in range(0, until_s + 1, 10) if trend.add(at_s, available_at(at_s)) < FORECAST_S_MAX]


@pytest.mark.parametrize("churn_bytes", [0, 200])
def test_forecast_ends_soon_after_a_burst(churn_bytes):
    times = times_with_a_forecast(lambda at_s: 10_000 - 5000 * (at_s >= 1000) + churn_bytes * (at_s % 40 > 0), 5000)
    assert max(times) == 1000 + QUIET_S_MIN


@pytest.mark.parametrize("period_s", [120, 900, 3000])
def test_periodic_load_keeps_its_forecast_from_the_second_burst(period_s):
    times = times_with_a_forecast(lambda at_s: 100_000 - 500 * (at_s // period_s), 12_000)
    assert set(times) >= set(range(max(2 * period_s, 300), 12_001, 10))


def test_slow_growth_keeps_its_forecast():
    assert set(times_with_a_forecast(lambda at_s: 10_000 - at_s // 10, 8000)) >= set(range(1400, 8001, 10))
