"""Windows follow the rate at which a link or a disk completes bytes."""

from collections import deque

import pytest

from corgi.core.paxos.window import GROWTH, Window, WindowShare

FIRST, FLOOR, DELAY_S = 100_000, 10_000, 0.5


def window():
    return Window(FIRST, FLOOR, DELAY_S)


def saturate(share, bytes_per_s, *, together=1, start=0.0, seconds=30.0, size=5_000):
    """Keep the window full. The resource completes up to ``together`` values at once. Return the last latency."""
    queue, now, slot, latency = deque(), start, 0, 0.0
    while now < start + seconds:
        while share.window.has_room:
            slot += 1
            share.add(slot, size, now)
            queue.append((slot, now))
        batch = [queue.popleft() for _ in range(min(together, len(queue)))]
        now += size * len(batch) / bytes_per_s
        for done, sent_at in batch:
            share.complete(done, now)
            latency = now - sent_at
    share.clear()
    return latency


@pytest.mark.parametrize("together", [1, 10_000])
@pytest.mark.parametrize("bytes_per_s", [50_000, 400_000, 2_000_000])
def test_full_window_delays_by_about_the_target(bytes_per_s, together):
    share = WindowShare(window())
    assert 0.8 * DELAY_S < saturate(share, bytes_per_s, together=together, seconds=10) < 1.3 * DELAY_S


def test_window_follows_a_resource_that_changes_its_speed():
    share = WindowShare(window())
    saturate(share, 2_000_000, seconds=5)
    assert saturate(share, 50_000, start=5, seconds=60) < 1.3 * DELAY_S
    saturate(share, 2_000_000, start=65, seconds=2)
    assert share.window.limit > 0.8 * 2_000_000 * DELAY_S


def test_limit_grows_only_with_bytes_that_were_carried():
    one = window()
    one.adjust(1_000, 1_000, 1e-6)
    assert one.limit == FIRST
    one.adjust(FIRST, FIRST, 1e-6)
    assert one.limit == GROWTH * FIRST
    assert not one.was_too_large


def test_delay_of_a_small_value_keeps_the_limit():
    one = window()
    one.adjust(FLOOR - 1, FLOOR - 1, 10.0)
    assert (one.limit, one.late_count) == (FIRST, 0)


def test_stuck_resource_halves_the_limit_down_to_the_floor():
    one = window()
    limits = []
    for _ in range(5):
        one.adjust(FIRST, 0, 1.0)
        limits.append(one.limit)
    assert limits == [50_000, 25_000, 12_500, FLOOR, FLOOR]
    assert one.late_count == 5


def test_measurement_waits_for_its_bytes_or_its_deadline():
    one = window()
    one.sent = FIRST
    one.begin(0.0)
    one.completed = 10_000
    one.measure(0.4)
    assert one.limit == FIRST
    one.measure(0.6)
    assert one.limit == FIRST // 2


def test_groups_share_a_window_and_leave_it_separately():
    shared = window()
    first, second = WindowShare(shared), WindowShare(shared)
    first.add(1, 60_000, 0.0)
    second.add(1, 60_000, 0.0)
    assert not shared.has_room
    first.clear()
    assert (shared.in_flight, shared.limit) == (60_000, FIRST)
    assert not second.complete(1, 0.4), "the window already had room"
    assert shared.in_flight == 0
