"""The division of job state into requests."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.mirroring import job_state, mirrors
from corgi.base.mirroring.job_state import CopiedTimer, DedupRows
from corgi.mirror import job_requests

items = st.one_of(
    st.builds(lambda size: CopiedTimer(b"t", False, 1, bytes(size)), st.sampled_from([0, 300, 2_000])),
    st.builds(lambda count: DedupRows(bytes(count * job_state.DEDUP_ID.size)), st.integers(0, 5)),
)


class Partition(SimpleNamespace):
    __hash__ = object.__hash__
    __eq__ = object.__eq__


@given(st.lists(st.lists(items, max_size=8), max_size=8))
def test_requests_keep_the_order_and_the_limits(lists):
    wanted = {Partition(round=0): some for some in lists}
    written, completed = {one: [] for one in wanted}, []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(job_requests, "REQUEST_BYTES", 1_000)
        patch.setattr(job_state, "WEIGHT_MAX", 8)
        patch.setattr(mirrors, "ENTRIES_MAX", 4)
        for request in job_requests.in_requests(wanted):
            every = [item for _, some, _ in request for item in some]
            assert 1 <= len({one for one, _, _ in request}) == len(request) <= 4
            assert sum(map(job_state.weight, every)) <= 8
            assert sum(map(job_state.size, every)) <= 1_000 or len(every) == 1
            for one, some, last in request:
                assert one not in completed
                written[one] += some
                completed += [one] if last else []
    assert written == wanted
    assert completed == list(wanted)


def test_partition_whose_write_failed_gets_no_further_entry(monkeypatch):
    monkeypatch.setattr(job_state, "WEIGHT_MAX", 2)
    failing, other = Partition(round=0), Partition(round=0)
    requests = job_requests.in_requests({failing: [CopiedTimer(b"t", False)] * 9, other: []})
    assert [(one, last) for one, _, last in next(requests)] == [(failing, False)]
    failing.round = None
    assert list(requests) == [[(other, [], True)]]
