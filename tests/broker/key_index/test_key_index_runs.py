"""Runs, merges and counts of the key index, checked against a plain list of postings."""

import random
from collections import Counter
from functools import partial

import pytest

from corgi.base.ids import LeaderEpoch, Offset, TopicId
from corgi.broker.key_index import census, memtable, merging, runs
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.memory_files import MemoryFiles
from corgi.broker.key_index.memtable import Memtable
from corgi.broker.key_index.runs import DamagedRun, Run
from corgi.broker.queues import listing
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import PIECE, Settled, ranges_of, settle
from corgi.core.state.queues.settlement_records import Settlement


class Built:
    """An index of random postings with gaps, in several runs and a memtable."""

    def __init__(self, chance: random.Random, keys: list[int], parts: int = 5, size: int = 60) -> None:
        self.files = MemoryFiles(lambda _: None)
        self.postings: dict[int, int] = {}
        self.log = PartitionLog(TopicId(20), 0)
        self.log.start = end = Offset(PIECE - 100)  # so that the offsets span two pieces of a settled set
        tables = []
        for _ in range(parts):
            table = Memtable(end, LeaderEpoch(1))
            table.end = end = Offset(end + chance.randrange(1, size))
            offsets = [offset for offset in range(table.first, end) if chance.random() < 0.9]
            hashes = chance.choices(keys, k=len(offsets))
            table.add(offsets, hashes)
            self.postings.update(zip(offsets, hashes, strict=True))
            tables.append(table)
        self.log.end = end
        self.index = KeyIndex(self.log, self.files, 0, [self.stored(table.encode(1)) for table in tables[:-1]])
        self.index.tail = tables[-1]

    def stored(self, data: bytes) -> Run:
        name = f"run-{len(self.files.files)}-{len(data)}"
        self.files.files[name] = bytearray(data)
        run = Run.open(name, len(data), partial(self.files.read, name))
        assert run is not None
        return run

    def find_all(self, key: int, first: int, end: int, limit: int) -> list[int]:
        found: list[int] = []
        while first < end:
            offsets, first = self.index.find(key, first, end, limit)
            assert len(offsets) <= limit
            found += offsets
        return found


@pytest.fixture(params=range(25))
def chance(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> random.Random:
    chance = random.Random(request.param)
    monkeypatch.setattr(runs, "BLOCK_POSTINGS", chance.choice([1, 3, 16, 512]))
    monkeypatch.setattr(runs, "TOP_KEYS", 3)
    monkeypatch.setattr(memtable, "SHORT_SEARCH", chance.choice([0, 512]))
    monkeypatch.setattr(merging, "STEP_POSTINGS", chance.choice([1, 10, 1000]))
    monkeypatch.setattr(census, "STEP_POSTINGS", chance.choice([1, 10, 1000]))
    monkeypatch.setattr(census, "SCALAR_MAX", chance.choice([0, 64]))
    return chance


def some_keys(chance: random.Random) -> list[int]:
    keys = [chance.randrange(1, 2**63) for _ in range(chance.choice([1, 4, 40]))]
    return keys + keys[:1] * chance.randrange(20)


def test_lookups_find_exactly_the_postings_before_and_after_a_merge(chance: random.Random) -> None:
    keys = some_keys(chance)
    built = Built(chance, keys)
    for _ in range(2):
        for key in [*keys[:5], 12345]:
            first, end = sorted(chance.sample(range(built.log.start, built.log.end + 1), 2))
            within = {offset: one for offset, one in built.postings.items() if first <= offset < end}
            assert built.find_all(key, first, end, chance.choice([1, 2, 100])) == [
                o for o in within if within[o] == key
            ]
            assert built.index.between(first, end) == (list(within), list(within.values()))
        old = built.index.runs
        built.index.replace(old, [built.stored(b"".join(merging.merge(old)))])
    [merged] = built.index.runs
    counts = Counter(key for offset, key in built.postings.items() if offset < merged.end)
    assert (merged.footer.count, merged.footer.keys) == (counts.total(), len(counts))
    assert list(merged.top.values()) == [count for _, count in counts.most_common(3)]
    assert all(counts[key] == count for key, count in merged.top.items())


def run_to_end(steps):
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            return finished.value


def test_listing_counts_the_unsettled_messages_of_each_key(chance: random.Random) -> None:
    built = Built(chance, some_keys(chance))
    start, end = built.log.start, built.log.end
    share = chance.choice([0, 0.5])
    settled = settle(
        Settled(start), Settlement(ranges_of(o for o in range(start, end) if chance.random() < share)), end
    )
    counts = Counter(key for offset, key in built.postings.items() if not settled.has(offset))
    found = run_to_end(listing.Lister(built.index, settled, end, lambda _: "", int).longest(3, lambda: False))
    assert (found.total, found.exact) == (len(counts), True)
    assert [one.count for one in found.found] == [count for _, count in counts.most_common(3)]
    assert all(counts[built.postings[one.first]] == one.count for one in found.found)


def test_a_listing_that_runs_out_of_time_estimates_the_total_and_finds_the_long_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(census, "STEP_POSTINGS", 4_096)
    monkeypatch.setattr(listing, "EXACT_POSTINGS", 1)
    chance, star = random.Random(1), 2**63 - 5
    built = Built(chance, [chance.randrange(1, 2**63) for _ in range(5_000)] + [star] * 50, size=20_000)
    lister = listing.Lister(built.index, Settled(built.log.start), built.log.end, lambda _: "", int)
    found, counts = run_to_end(lister.longest(2, lambda: True)), Counter(built.postings.values())
    assert not found.exact
    assert found.total == pytest.approx(len(counts), rel=0.1)
    assert found.found[0].count == counts[star]


def test_any_damaged_byte_is_noticed_and_never_gives_a_wrong_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "BLOCK_POSTINGS", 4)
    built = Built(random.Random(3), [1, 2], parts=2, size=20)
    [run] = built.index.runs
    content = built.files.files[run.name]
    for at in range(len(content)):
        content[at] ^= 1
        reopened = Run.open(run.name, len(content), run.read)
        if reopened is not None:
            with pytest.raises(DamagedRun):
                [list(reopened.stream(order, 4)) for order in (runs.BY_HASH, runs.BY_OFFSET)]
        content[at] ^= 1
    assert [size for size in range(len(content)) if Run.open(run.name, size, run.read)] == []


def test_a_hole_ends_the_covered_range() -> None:
    built = Built(random.Random(1), [1])
    first, lost, third, _ = built.index.runs
    built.index.replace([lost])
    assert lost.name not in built.files.files
    assert built.index.covered_to(0) == first.end
    assert built.index.covered_to(third.first) == built.log.end
    assert built.index.hole_from(0) == (lost.first, lost.end)
