"""The packed timer structures behave like a dict and a sorted list, and frozen copies do not change."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.ids import Offset, TopicId
from corgi.core.state import packed_table
from corgi.core.state.delays import timer_history, timer_order
from corgi.core.state.delays.timer_history import Ended, TimerHistory
from corgi.core.state.delays.timer_parts import part_ids
from corgi.core.state.delays.timer_table import FrozenTimers, Timer, TimerTable
from corgi.core.state.packed_table import BUCKET_RECORDS

IDS = st.sampled_from(
    [b"a", b"b", b"ab", b"ba", b"aa", b"\0" * 3, b"\0\0\0\x14", *[bytes([n, n, n + 1]) for n in range(9)]]
)
TIMERS = st.builds(
    Timer,
    st.integers(0, 2**41).map(Offset),
    st.integers(0, 2**53) | st.integers(19, 22),
    st.integers(20, 22).map(TopicId),
    st.sampled_from([0, 20, 70_000]),
)


def in_order(frozen: FrozenTimers, topics: set[TopicId] | None = None) -> list[tuple[bytes, Timer]]:
    return [frozen.decode(key) for key in frozen.in_order(topics) if key is not None]


@given(st.lists(st.tuples(IDS, st.none() | TIMERS), max_size=60), st.integers(0, 60))
def test_the_table_is_like_a_dict(steps: list[tuple[bytes, Timer | None]], frozen_after: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(packed_table, "BUCKET_RECORDS", 4)
        table, twin = TimerTable(), dict[bytes, Timer]()
        frozen, then = table.freeze(), dict[bytes, Timer]()
        for number, (id_, timer) in enumerate(steps):
            assert table.pop(id_) == twin.pop(id_, None)
            if timer is not None:
                table.add(id_, timer)
                twin[id_] = timer
            assert (table.get(id_), id_ in table, len(table)) == (twin.get(id_), id_ in twin, len(twin))
            if number == frozen_after:
                frozen, then = table.freeze(), dict(twin)
    assert dict(table.items()) == twin
    assert dict(frozen.items()) == dict(in_order(frozen)) == then
    assert dict(in_order(frozen, {TopicId(20)})) == {id_: one for id_, one in then.items() if one.topic == 20}


def test_thousands_of_timers_stay_small_and_in_order() -> None:
    chance = random.Random(1)
    table, twin = TimerTable(), dict[bytes, Timer]()
    for number in range(60 * BUCKET_RECORDS):
        id_ = chance.randbytes(12)
        twin[id_] = Timer(Offset(number), chance.randrange(300), TopicId(20 + chance.randrange(30)), number % 8)
        table.add(id_, twin[id_])

    def check() -> list[bytes]:
        expected = sorted(twin.items(), key=lambda item: (item[1].due_ms, item[1].offset))
        assert in_order(table.freeze()) == expected
        for count in (0, 1, 3, 12):
            topics = set(map(TopicId, range(20, 20 + count)))
            assert in_order(table.freeze(), topics) == [item for item in expected if item[1].topic in topics]
        return table.freeze().table.buckets[12]

    buckets = check()
    assert sum(map(len, buckets)) == 29 * len(twin)
    assert max(map(len, buckets)) < 29 * 4 * BUCKET_RECORDS
    for id_ in list(twin)[:-100]:
        assert table.pop(id_) == twin.pop(id_)
    assert len(check()) < 8


@given(st.lists(st.tuples(IDS, st.booleans(), st.integers(0, 4), st.sampled_from(["keep", "undo", "free", "back"]))))
def test_the_history_is_like_a_dict_that_forgets(steps: list[tuple[bytes, bool, int, str]]) -> None:
    history, twin, now_ms = TimerHistory(), dict[bytes, Ended](), 100
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(timer_history, "GENERATION_BYTES_MAX", 6)
        for id_, cancelled, passed_ms, action in steps:
            now_ms += passed_ms
            history.expire(now_ms - 6)
            twin = {key: ended for key, ended in twin.items() if now_ms - ended.since_ms < 6}
            if id_ not in twin:
                history.add(id_, Ended(now_ms, cancelled))
                if action == "undo":
                    history.remove_last(id_)
                else:
                    twin[id_] = Ended(now_ms, cancelled)
            if action == "free":
                history.free(1)
            elif action == "back":
                now_ms -= 5
                history.set_time_back(now_ms)
                twin = {key: ended._replace(since_ms=min(ended.since_ms, now_ms)) for key, ended in twin.items()}
            assert (list(history.items()), len(history)) == (list(twin.items()), len(twin))
            for other, *_ in steps:
                assert history.cancelled(other) == (twin[other].cancelled if other in twin else None)
    history.free(len(steps))
    assert len(list(history.freeze().table.records())) == len(twin), "expired ids are freed"


@given(st.lists(st.tuples(TIMERS, st.integers(1, 40)), max_size=8))
def test_timers_that_are_added_together_are_stored_like_single_ones(wholes: list[tuple[Timer, int]]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(packed_table, "BUCKET_RECORDS", 4)
        patch.setattr(timer_order, "CHUNK_ENTRIES", 8)
        table = TimerTable()
        twin = TimerTable()
        for number, (timer, count) in enumerate(wholes):
            ids = list(part_ids(bytes([number]), count))
            assert not table.has_any(ids)
            table.add_parts(ids, timer)
            assert table.has_any([b"other", ids[-1]])
            for id_ in ids:
                twin.add(id_, timer)
        assert table.freeze() == twin.freeze()
        for topic in twin.counts:
            assert list(table.page([topic])) == list(twin.page([topic]))
