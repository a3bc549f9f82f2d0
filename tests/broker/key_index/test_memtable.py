"""Searches of a memtable, with and without its directory, checked against a plain list of postings."""

import random

import numpy as np
import pytest

from corgi.broker.key_index import memtable
from corgi.broker.key_index.memtable import SORT_AFTER_SCANS, Memtable
from corgi.broker.key_index.names import KEYLESS

ALIKE = [5, 6, 5 + 2**50, 5 + 2**62, KEYLESS, 2**63 - 1]  # some share the low bits that the directory has


@pytest.fixture(autouse=True)
def _with_numpy(monkeypatch):
    monkeypatch.setattr(memtable, "np", np)
    monkeypatch.setattr(memtable, "is_loaded", lambda: True)


@pytest.mark.parametrize("seed", range(10))
def test_find_agrees_with_a_list_while_the_table_grows(seed, monkeypatch):
    monkeypatch.setattr(memtable, "SHORT_SEARCH", 2)
    monkeypatch.setattr(memtable, "SORT_AFTER_SCANS", 1)
    chance, table, postings = random.Random(seed), Memtable(0, 1), {}
    for start in range(0, 600, 30):
        added = {offset: chance.choice(ALIKE) for offset in range(start, start + 30) if chance.random() < 0.8}
        table.add(added, added.values())
        postings |= added
        for _ in range(20):
            key, first, limit = chance.choice([*ALIKE, 7]), chance.randrange(start + 40), chance.randrange(1, 30)
            expected = [offset for offset, one in postings.items() if one == key and offset >= first]
            assert table.find(key, first, limit) == expected[:limit]


@pytest.mark.parametrize(("depth", "scans_max"), [(20, SORT_AFTER_SCANS + 1), (300, 500)])
def test_lookups_of_many_keys_stop_scanning_the_whole_table(depth, scans_max, monkeypatch):
    """The deeper table has more postings than a directory can name."""
    keys, table, starts, scan = range(1, 501), Memtable(0, 1), [], Memtable._scan
    monkeypatch.setattr(Memtable, "_scan", lambda *given: starts.append(given[2]) or scan(*given))
    sorts, sort = [], Memtable._sort
    monkeypatch.setattr(Memtable, "_sort", lambda self: sorts.append(sort(self)))
    table.add(range(len(keys) * depth), list(keys) * depth)
    for key in keys:
        assert table.find(key, 0, depth + 1) == list(range(key - 1, len(keys) * depth, len(keys)))
    assert starts.count(0) == SORT_AFTER_SCANS + 1
    assert len(sorts) <= 2
    assert len(starts) <= scans_max
