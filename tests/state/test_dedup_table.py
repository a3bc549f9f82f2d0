"""The table of deduplication IDs frees expired entries, and a restored copy keeps the same layout."""

from __future__ import annotations

import pytest

from corgi.base.errors import CorgiError
from corgi.state.dedup import RETRY_MS, Claim, DedupIds


def claim(ids: DedupIds, number: int, now_ms: int, window_ms: int = 1_000) -> None:
    record = Claim(number.to_bytes(16), now_ms.to_bytes(12), window_ms)
    ids.check(record, now_ms)
    ids.add(record, number, now_ms)


def test_new_claims_free_expired_ones_in_the_same_way_on_a_restored_copy() -> None:
    ids, restored = DedupIds(), DedupIds()
    for number in range(3_000):
        claim(ids, number, 0, 10 * RETRY_MS if number < 10 else 1_000)
    for section in ids.freeze().sections():
        restored.load(section)
    for table in (ids, restored):
        for number in range(3_000, 3_200):
            claim(table, number, 2 * RETRY_MS)
        assert len(table) == 210
        with pytest.raises(CorgiError, match="duplicate"):
            claim(table, 9, 2 * RETRY_MS)
    assert ids.freeze() == restored.freeze()
