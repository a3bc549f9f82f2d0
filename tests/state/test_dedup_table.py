"""The table of deduplication IDs frees expired entries, and a restored copy keeps the same layout."""

import pytest

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.limits import CLOCK_STEP_MS, REMEMBERED_MS
from corgi.core.state.delays.dedup import (
    BatchEntry,
    DedupEntry,
    DedupIds,
    Published,
    UniqueEntry,
    commit_key,
    portable_key,
)


def claim(ids: DedupIds, number: int, now_ms: int, window_ms: int = 1_000, level: int = levels.NEWEST) -> None:
    record = DedupEntry(number.to_bytes(16), now_ms.to_bytes(12), window_ms)
    ids.check(record, now_ms, level, now_ms)
    ids.add(record, number, now_ms, now_ms)


def test_new_claims_free_expired_ones_in_the_same_way_on_a_restored_copy() -> None:
    ids, restored = DedupIds(), DedupIds()
    for number in range(3_000):
        claim(ids, number, 0, 10 * REMEMBERED_MS if number < 10 else 1_000)
    for section in ids.freeze().sections():
        restored.load(section)
    for table in (ids, restored):
        for number in range(3_000, 3_200):
            claim(table, number, 2 * REMEMBERED_MS)
        assert len(table) == 210
        with pytest.raises(CorgiError, match="duplicate"):
            claim(table, 9, 2 * REMEMBERED_MS)
    assert ids.freeze() == restored.freeze()


def test_sweeps_free_most_expired_ids_and_ended_names() -> None:
    def has_ended(_topic: int, _partition: int, job: Published) -> bool:
        return job.offset >= 10

    ids = DedupIds()
    names = [portable_key(7, 0, number.to_bytes(16)) for number in range(4_000)]
    for number in range(12_000):
        claim(ids, number, 0, 10 * REMEMBERED_MS if number < 10 else 1_000)
    assert not ids.needs_sweep(REMEMBERED_MS, has_ended)  # retries are still recognised
    for offset, name in enumerate(names):
        ids.put_name(name, Published(bytes(12), -1, offset, -1))
    for now_ms in (2 * REMEMBERED_MS, 4 * REMEMBERED_MS):
        for _ in range(30):
            if ids.needs_sweep(now_ms, has_ended):
                ids.sweep(now_ms, levels.NEWEST, has_ended)
        assert not ids.needs_sweep(now_ms, has_ended)
    assert len(ids) < 1_500
    assert all(ids.holder(number.to_bytes(16), now_ms) and ids.name_holder(names[number]) for number in range(10))


def test_submitter_of_a_unique_job_lasts_as_long_as_its_name() -> None:
    ids, name = DedupIds(), portable_key(7, 0, bytes(16))
    for offset, token in enumerate((b"a" * 12, b"b" * 12)):
        ids.take_name(UniqueEntry(token + bytes(4), token, 0, name=name, submitter=token.upper()), offset, 0)
    ids.sweep(2 * REMEMBERED_MS, levels.NEWEST, lambda _topic, _partition, job: job.offset != 1)
    assert (len(ids), ids.submitter(name, b"b" * 12), ids.held_names(lambda *_: False)) == (2, b"B" * 12, 1)
    for now_ms in (2 * REMEMBERED_MS, 4 * REMEMBERED_MS):
        ids.sweep(now_ms, levels.NEWEST, lambda *_: True)
    assert len(ids) == 0


@pytest.mark.parametrize(("level", "remembered"), [(3, False), (4, True)])
def test_a_claim_outlasts_a_step_of_the_clocks_from_level_4_on(level: int, remembered: bool) -> None:
    ids = DedupIds()
    claim(ids, 0, 0, window_ms=0)
    for number in range(1, 200):
        claim(ids, number, CLOCK_STEP_MS + 30_000, level=level)
    assert (ids.find(bytes(16)) is not None) == remembered


def test_standby_gets_the_proof_of_a_batch_only_after_its_commit() -> None:
    def copied() -> DedupIds:
        standby = DedupIds()
        for _, row in filter(None, ids.freeze().portable(0)):
            standby.copy(TopicId(9), 1, row, 0, levels.NEWEST)
        return standby

    ids = DedupIds()
    entry = BatchEntry(bytes(16), b"t" * 12, 1_000, portable=portable_key(7, 1, bytes(16)), offset=5)
    ids.add(entry.uncommitted(), 5, 0, 0)
    ids.committed(7, 1, 4)
    assert len(copied()) == 0
    ids.committed(7, 1, 5)
    assert (len(ids), copied().holder(commit_key(9, 1, 5), 999)) == (1, entry.token)
