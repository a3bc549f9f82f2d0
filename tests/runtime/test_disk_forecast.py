"""The forecast of when a disk is full."""

from corgi.runtime.disk_forecast import FORECAST_S_MAX, WINDOW_S, Trend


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
