"""The retry table, compared with a plain dictionary."""

import random

import pytest

from corgi.core.state.queues import retry_table
from corgi.core.state.queues.retry_table import NO_RETRIES, Try
from effort import cases

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(cases(20)))
def test_table_matches_a_dict_and_old_versions_are_immutable(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(seed)
    monkeypatch.setattr(retry_table, "PAGE_ENTRIES", chance.choice([1, 2, 8]))
    table, plain, versions = NO_RETRIES, {}, []
    for _ in range(150):
        act = chance.random()
        if act < 0.25:
            firsts = [chance.randrange(180) for _ in range(chance.randrange(5))]
            runs = [
                (at, at + chance.randrange(1, 20), Try(chance.randrange(99), 2, at % 3, at % 2 * at)) for at in firsts
            ]
            table = table.with_runs(runs)
            plain = plain | {at: one for first, end, one in runs for at in range(first, end)}
        elif act < 0.55:
            entries = [
                (chance.randrange(200), Try(chance.randrange(99), chance.randrange(2), chance.randrange(3)))
                for _ in range(chance.randrange(20))
            ]
            table, plain = table.updated(entries), plain | dict(entries)
        elif act < 0.95:
            cuts = sorted(chance.sample(range(210), 2 * chance.randrange(1, 12)))
            ranges = [
                (first, min(end, first + chance.choice([1, 99]))) for first, end in zip(*[iter(cuts)] * 2, strict=True)
            ]
            table = table.without(ranges)
            plain = {at: one for at, one in plain.items() if not any(first <= at < end for first, end in ranges)}
        else:
            table = table.moved(50, lambda _: 50)
            plain = {at: Try(min(one[0], 50), *one[1:]) for at, one in plain.items()}
        versions.append((table, plain))
    for table, plain in versions:
        assert list(table.entries()) == sorted(plain.items())
        assert dict(table.locks(30)) == {at: one for at, one in plain.items() if one.holder and one.not_before_ms > 30}
        assert (len(table), list(table), table.end) == (len(plain), sorted(plain), max(plain, default=-1) + 1)
        assert table.postponed == sum(tried.postponed for tried in plain.values())
        some = sorted(chance.sample(range(210), 150))
        assert table.among(some) == {at: plain[at] for at in some if at in plain}
        assert [table.get(at) for at in range(-1, 201)] == [plain.get(at) for at in range(-1, 201)]


def test_an_update_of_a_large_table_shares_the_pages_it_does_not_touch() -> None:
    large = NO_RETRIES.updated((offset, Try(1, 1)) for offset in range(50_000))
    changed = large.updated([(7, Try(2, 2))]).without([(40_000, 40_001)])
    assert len({id(page) for page in changed._pages} - {id(page) for page in large._pages}) == 2


def test_run_is_split_only_where_its_messages_end_differently() -> None:
    lease, failure = Try(30_000, 1, 1 << 16), Try(5, 1)
    table = NO_RETRIES.with_runs([(0, 1_000, lease)]).without([(0, 400)]).updated([(500, failure)])
    assert list(table.runs_in(0, 2_000)) == [(400, 500, lease), (500, 501, failure), (501, 1_000, lease)]
    assert list(table.leases(0)) == [(400, 500, lease), (501, 1_000, lease)]
    assert table.without([(1_000, 2_000), (0, 400), (450, 450)]) is table
