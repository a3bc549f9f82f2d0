"""Pages of one topic's timers match a sorted list, and cost the same however many timers there are."""

import random
import sys
import tracemalloc
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.ids import Offset, TopicId
from corgi.core.state import packed_table
from corgi.core.state.delays import timer_order, timer_table
from corgi.core.state.delays.timer_table import Timer, TimerTable, firing_key

pytestmark = pytest.mark.long


RARE, COMMON = TopicId(20), TopicId(21)
IDS = st.sampled_from([bytes([number]) * (1 + number % 2) for number in range(40)])
TIMERS = st.builds(
    Timer,
    (st.integers(0, 3) | st.just(2**41)).map(Offset),
    st.integers(0, 5) | st.just(2**53),
    st.sampled_from([RARE, COMMON]),
    st.sampled_from([0, 70_000]),
)


def page(table: TimerTable, topic: TopicId, after: bytes = b"", limit: int | None = None) -> list[tuple[bytes, Timer]]:
    return list(islice(filter(None, table.page([topic], after)), limit))


def expected(twin: dict[bytes, Timer], topic: TopicId, after: bytes = b"") -> list[tuple[bytes, Timer]]:
    keyed = sorted([(firing_key(id_, timer), timer) for id_, timer in twin.items() if timer.topic == topic])
    return [(key, timer) for key, timer in keyed if key > after]


def reloaded(table: TimerTable) -> TimerTable:
    frozen, loaded = table.freeze(), TimerTable()
    loaded.load(frozen.table.runs(), frozen.oversized.items(), frozen.counts.items())
    return loaded


def filled(count: int) -> tuple[TimerTable, dict[bytes, Timer]]:
    """Return timers with random due times, 300 of which belong to the topic RARE."""
    chance, table = random.Random(count), TimerTable()
    twin = {
        chance.randbytes(12): Timer(Offset(number), chance.randrange(10**9), RARE if number < 300 else COMMON, 0)
        for number in range(count)
    }
    for id_, timer in twin.items():
        table.add(id_, timer)
    return table, twin


def calls_for_page(table: TimerTable, topic: TopicId, after: bytes) -> int:
    calls: list[str] = []
    previous = sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: calls.append(event))
    try:
        assert len(page(table, topic, after, 100)) == 100
    finally:
        sys.setprofile(previous)
    return len(calls)


@given(st.lists(st.tuples(IDS, st.none() | TIMERS, st.sampled_from(["", "", "list", "load"])), max_size=80), st.data())
def test_pages_are_like_a_sorted_list(steps: list[tuple[bytes, Timer | None, str]], data: st.DataObject) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(packed_table, "BUCKET_RECORDS", 4)
        patch.setattr(timer_order, "CHUNK_ENTRIES", 2)
        patch.setattr(timer_table, "ORDERED_PER_PAGE", 3)
        table, twin = TimerTable(), dict[bytes, Timer]()
        for id_, timer, action in steps:
            assert table.pop(id_) == twin.pop(id_, None)
            if timer is not None:
                table.add(id_, timer)
                twin[id_] = timer
            if action == "load":
                table = reloaded(table)
            elif action == "list":
                after = data.draw(st.binary(max_size=12) | st.builds(firing_key, IDS, TIMERS))
                assert page(table, RARE, after) == expected(twin, RARE, after)
        for key, _ in [(b"", None), *expected(twin, COMMON)]:
            assert page(table, COMMON, key) == expected(twin, COMMON, key)


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_work_of_a_page_does_not_grow_with_the_table(from_snapshot: bool) -> None:
    def work(count: int) -> list[int]:
        table, twin = filled(count)
        if from_snapshot:
            table = reloaded(table)
            for _ in range(1 + count // timer_table.ORDERED_PER_PAGE):
                assert page(table, RARE) == expected(twin, RARE)
        middle = expected(twin, COMMON)[count // 3][0]
        return [calls_for_page(table, *query) for query in ((RARE, b""), (COMMON, b""), (COMMON, middle))]

    for few, many in zip(work(1_000), work(30_000), strict=True):
        assert many < 1.1 * few


@pytest.mark.parametrize("change", ["grows", "shrinks"])
def test_order_is_completed_while_the_table_changes(monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    monkeypatch.setattr(timer_table, "ORDERED_PER_PAGE", 500)
    table, twin = filled(4_000)
    table = reloaded(table)
    page(table, RARE)
    if change == "grows":
        for id_, timer in filled(12_000)[1].items():
            table.add(id_, timer)
            twin[id_] = timer
    else:
        for id_ in list(twin)[400:]:
            assert table.pop(id_) == twin.pop(id_)
    for _ in range(40):
        page(table, RARE, limit=1)
    monkeypatch.delattr(TimerTable, "freeze")  # which only the slow way needs
    for topic in (RARE, COMMON):
        assert page(table, topic) == expected(twin, topic)


def test_order_takes_few_bytes_and_shrinks_again() -> None:
    entries = [number.to_bytes(timer_order.ENTRY_BYTES, "little") for number in range(20_000)]
    tracemalloc.start()
    try:
        order = timer_order.TimerOrder()
        for entry in entries:
            order.add(entry)
        full = tracemalloc.get_traced_memory()[0]
        for entry in entries:
            order.discard(entry)
        empty = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert full < 17 * len(entries)
    assert empty < full / 50
