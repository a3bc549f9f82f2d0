"""Cron times, above all on the days on which the clocks change."""

from datetime import datetime

import pytest

from corgi.base.jobs.cron import next_time_ms


def times(cron, start, count):
    at_ms, found = int(datetime.fromisoformat(start).timestamp() * 1000), []
    for _ in range(count):
        at_ms = next_time_ms(cron, "Europe/Oslo", at_ms)
        found.append(at_ms)
    return found


def ms(*texts):
    return [int(datetime.fromisoformat(text).timestamp() * 1000) for text in texts]


@pytest.mark.parametrize(("cron", "second"), [("30 2 * * *", "00"), ("15 30 2 * * *", "15")])
def test_a_fixed_time_runs_once_when_the_clocks_change(cron, second):
    spring = ms(f"2026-03-29T03:00:{second}+02:00", f"2026-03-30T02:30:{second}+02:00")
    assert times(cron, "2026-03-28T12:00+01:00", 2) == spring
    autumn = ms(f"2026-10-25T02:30:{second}+02:00", f"2026-10-26T02:30:{second}+01:00")
    assert times(cron, "2026-10-24T12:00+02:00", 2) == autumn


def test_a_time_in_the_repeated_hour_is_never_in_the_past():
    assert times("30 2 * * *", "2026-10-25T02:10+01:00", 1) == ms("2026-10-26T02:30+01:00")


def test_a_wildcard_follows_elapsed_time():
    found = times("@hourly", "2026-10-25T00:30+02:00", 4)
    assert [later - found[0] for later in found] == [0, 3_600_000, 7_200_000, 10_800_000]
