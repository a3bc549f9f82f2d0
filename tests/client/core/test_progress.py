"""Progress tracking compared with a linearly searched list, and lanes checked against the rules of per-key order."""

from collections import defaultdict

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.topics.murmur2 import slice_of
from corgi.base.topics.partitioners import partition_of
from corgi.client.core.lanes import Lanes
from corgi.client.core.progress import RANGES_MAX, Progress
from corgi.client.core.slices import KeyedSlices


def covered(checkpoint: tuple[int, tuple[tuple[int, int], ...]], offset: int) -> bool:
    below, ranges = checkpoint
    return offset < below or any(first <= offset < end for first, end in ranges)


def well_formed(checkpoint: tuple[int, tuple[tuple[int, int], ...]]) -> bool:
    """Check the cluster's rules for ranges: sorted, non-empty, not touching, and above the offset."""
    below, ranges = checkpoint
    for first, end in ranges:
        if not below < first < end:
            return False
        below = end
    return True


@st.composite
def histories(draw: st.DrawFn) -> tuple[list[list[int]], list[int], list[bool]]:
    """Generate batches of offsets with gaps, a completion order, and a restart point."""
    offsets = sorted(draw(st.sets(st.integers(0, 60), min_size=1, max_size=40)))
    cuts = sorted(draw(st.sets(st.integers(1, len(offsets)), max_size=5)))
    batches = [offsets[a:b] for a, b in zip([0, *cuts], [*cuts, len(offsets)], strict=True) if a < b]
    order = draw(st.permutations(offsets))
    return batches, order, draw(st.lists(st.booleans(), min_size=len(order), max_size=len(order)))


@given(histories())
def test_checkpoint_covers_exactly_the_acknowledged_offsets_across_restarts(
    history: tuple[list[list[int]], list[int], list[bool]],
) -> None:
    batches, order, restarts = history
    progress = Progress(0)
    done: set[int] = set()
    left = list(batches)
    looked_at: list[int] = []
    for offset, restart in zip(order, restarts, strict=True):
        while offset not in looked_at and left:
            batch = left.pop(0)
            expected = [at for at in batch if at not in done]
            assert list(progress.register_received(batch, batch[-1] + 1)) == expected
            looked_at += batch
        assert progress.done(offset) == (offset not in done)
        done.add(offset)
        assert not progress.done(offset)
        checkpoint = progress.checkpoint()
        assert well_formed(checkpoint)
        for at in looked_at:
            assert covered(checkpoint, at) == (at in done)
        if left:
            assert not covered(checkpoint, left[0][-1]) or left[0][-1] in done
        if restart:
            progress = Progress(*checkpoint)
            left = [kept for batch in batches if (kept := [at for at in batch if at >= checkpoint[0]])]
            looked_at = []


@given(st.integers(0, 40), st.sets(st.integers(0, 39)), st.sets(st.integers(0, 39)))
def test_only_reopened_offsets_become_unacknowledged(position: int, first: set[int], then: set[int]) -> None:
    progress = Progress(0)
    progress.position = position
    taken = set()
    for undone in (first, then):
        undone = {offset for offset in undone if offset < position} - taken
        taken |= undone
        progress = progress.without(undone)
        checkpoint = progress.checkpoint()
        assert well_formed(checkpoint)
        assert {offset for offset in range(position) if not covered(checkpoint, offset)} == taken


def test_complete_checkpoint_skips_holes() -> None:
    progress = Progress(5)
    progress.register_received([7, 9], 20)
    assert progress.checkpoint() == (7, ())
    assert progress.done(9)
    assert progress.checkpoint() == (7, ((8, 20),))
    assert progress.done(7)
    assert progress.checkpoint() == (20, ())


def test_undelivered_offsets_are_not_acknowledged() -> None:
    progress = Progress(0)
    progress.register_received([0, 1], 2)
    assert not progress.done(2)
    assert not progress.done(-1)
    assert progress.checkpoint() == (0, ())


def test_a_position_inside_a_restored_range_is_carried_to_its_end() -> None:
    progress = Progress(0, [(2, 10)])
    assert list(progress.register_received([0, 1, 2, 3], 4)) == [0, 1]
    assert progress.checkpoint() == (0, ((2, 10),))
    assert progress.done(0)
    assert progress.done(1)
    assert progress.checkpoint() == (10, ())


def test_only_the_lowest_ranges_are_committed_at_the_limit() -> None:
    progress = Progress(0)
    progress.register_received(range(4 * RANGES_MAX), 4 * RANGES_MAX)
    for offset in range(1, 4 * RANGES_MAX, 2):
        progress.done(offset)
    offset, ranges = progress.checkpoint()
    assert (offset, len(ranges), ranges[0]) == (0, RANGES_MAX, (1, 2))
    assert well_formed((offset, ranges))


def test_blocked_key_costs_one_range() -> None:
    progress = Progress(0)
    for at in range(0, 100_000, 1_000):
        offsets = range(at, at + 1_000)
        progress.register_received(offsets, at + 1_000)
        for offset in offsets:
            if offset != 17:
                progress.done(offset)
    assert progress.checkpoint() == (17, ((18, 100_000),))
    assert len(progress.open) == 1


@given(st.lists(st.integers(0, 4), max_size=60), st.randoms(use_true_random=False))
def test_lanes_admit_one_message_per_key_in_order(keys: list[int], chance: object) -> None:
    lanes: Lanes[tuple[int, int]] = Lanes()
    started: dict[int, list[int]] = defaultdict(list)
    running: dict[int, int] = {}

    def start(key: int, number: int) -> None:
        assert key not in running
        running[key] = number
        started[key].append(number)

    def end() -> None:
        key = chance.choice(sorted(running))  # type: ignore[attr-defined]
        del running[key]
        item = lanes.leave(key)
        if item is not None:
            start(*item)

    for number, key in enumerate(keys):
        if lanes.enter(key, (key, number)):
            start(key, number)
        if running and chance.random() < 0.5:  # type: ignore[attr-defined]
            end()
    while running:
        end()
    assert lanes.waiting == len(lanes) == 0
    for key in set(keys):
        assert started[key] == [number for number, at in enumerate(keys) if at == key]


def test_slices_spread_the_keys_of_one_partition() -> None:
    keys = [key for n in range(4_000) if partition_of(key := b"key-%d" % n, 4, "murmur2") == 1]
    sizes = [0] * 16
    slices = KeyedSlices(16)
    for key in keys:
        sizes[slices[key]] += 1
        assert slices[key] == slice_of(key, 0, 16)
    assert min(sizes) > len(keys) / 16 / 2
    assert [slice_of(None, offset, 3) for offset in range(4)] == [0, 1, 2, 0]


def test_a_commit_reports_each_handled_offset_once_and_no_others() -> None:
    progress = Progress(5, [(7, 8)])
    progress.register_received([5, 6, 7, 8], 9)
    progress.register_received([20, 21], 22)  # retention has deleted 9 to 19
    for offset in (6, 8, 20):
        progress.done(offset)
    assert progress.take_handled(progress.checkpoint()) == ((6, 7), (8, 9), (20, 21))
    for offset in (5, 21):
        progress.done(offset)
    assert progress.take_handled(progress.checkpoint()) == ((5, 6), (21, 22))


@pytest.mark.parametrize(("offsets", "position"), [([0], 3), ([0], 6), ([0, 5], 6)])
def test_restored_range_stays_complete_if_a_filter_hides_its_records(offsets: list[int], position: int) -> None:
    progress = Progress(0, [(2, 4)])
    progress.register_received(offsets, position)
    offset, [(first, end)] = progress.checkpoint()
    assert offset == 0
    assert first <= 2 < 4 <= end
