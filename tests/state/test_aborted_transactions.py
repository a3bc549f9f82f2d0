"""The columns of aborted transactions, compared with a plain list."""

from hypothesis import given
from hypothesis import strategies as st

from corgi.base.ids import Offset
from corgi.core.state.atomic.partition_transactions import Aborted, PartitionTransactions

END = 24
OFFSETS = st.integers(0, END)
# Each offset holds a batch of a producer, or the marker of its commit or abort.
HISTORIES = st.lists(st.tuples(st.integers(1, 3), st.sampled_from(["batch", "commit", "abort"])), max_size=END)


def aborted_in(history: list[tuple[int, str]]) -> list[Aborted]:
    found, firsts = [], {}
    for offset, (producer, what) in enumerate(history):
        if what == "batch":
            firsts.setdefault(producer, offset)
        elif (first := firsts.pop(producer, None)) is not None and what == "abort":
            found.append(Aborted(producer, first, Offset(offset)))
    return sorted(found, key=lambda one: one.first)


@given(HISTORIES, st.lists(OFFSETS, max_size=4), OFFSETS)
def test_columns_match_a_list(history: list[tuple[int, str]], forgotten: list[Offset], log_start: Offset) -> None:
    found = PartitionTransactions(aborted_in(history))
    for marker in forgotten:
        found.forget(marker)
    found.trim(log_start)
    kept = [one for one in aborted_in(history) if one.last >= log_start and one.last not in forgotten]
    markers = sorted(one.last for one in kept)
    assert found.aborted() == kept
    assert (found.aborted_count, found.aborting_producers) == (len(kept), len({one.producer_id for one in kept}))
    for start in map(Offset, range(END)):
        assert found.is_abort_marker(start) == (start in markers)
        hidden = {one.producer_id for one in kept if one.first <= start < one.last}
        assert {producer for producer in (1, 2, 3) if found.hides(producer, start)} == hidden
        for end in map(Offset, range(start, END)):
            assert found.aborted(start, end) == [one for one in kept if one.last >= start and one.first < end]
            assert found.abort_markers(start, end) == [marker for marker in markers if start <= marker < end]
