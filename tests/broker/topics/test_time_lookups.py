"""Lookups by time: records that the index still counts, long searches, and reads that wait or fail."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base import errors
from corgi.base.batches.batch import HEADER, parse_header
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.records import encode_batch, sign
from corgi.broker.delays.batches import Batches
from corgi.broker.topics import time_lookups
from corgi.broker.topics.time_lookups import NEWEST, Found
from corgi.core.state.partitions.time_bounds import TimeBounds
from corgi.wire import messages as m
from one_node import Client
from transacted_partition import Partition

YEAR_2100_MS = 4_102_444_800_000


def start(part: Partition, time_ms: int, client: Client | None = None) -> list[Found]:
    """Start a search, and return the list that will receive its result."""
    node, found = part.node, list[Found]()
    node.services.time_lookups.find(
        client or node.client(), part.group.id, part.log, time_ms, node.time + 5, found.append
    )
    return found


def find(part: Partition, time_ms: int) -> tuple[int, int]:
    found = start(part, time_ms)
    part.node.turns()
    ((error, offset, found_ms),) = found
    assert error == errors.OK
    return offset, found_ms


def after_an_outlier(batches: int) -> Partition:
    """Return a log whose record at offset N has the time N, after a deleted record from the year 2100."""
    part = Partition()
    part.put((b"odd", b"", YEAR_2100_MS))
    for number in range(1, batches + 1):
        part.put((b"%d" % number, b"", number))
    part.trim(1)
    return part


def test_lookup_decodes_no_record_after_its_match(monkeypatch) -> None:
    part, decoded, iter_batch = Partition(), [], time_lookups.iter_batch
    part.put(*[(b"%d" % number, b"", 100 + number) for number in range(500)])

    def counted(*arguments, **options):
        return (decoded.append(one) or one for one in iter_batch(*arguments, **options))

    monkeypatch.setattr(time_lookups, "iter_batch", counted)
    assert (find(part, 102), len(decoded)) == ((2, 102), 3)


def test_lookup_passes_a_batch_whose_match_was_compacted() -> None:
    part = Partition()
    part.put((b"a", b"", 100), (b"b", b"", 110))
    part.put((b"b", b"", 120))
    part.put((b"head", b"", 90))
    part.compact()
    assert find(part, 105) == (2, 120)
    assert find(part, 121) == (4, -1)


def test_newest_is_the_first_of_the_highest_stored_timestamps() -> None:
    part = after_an_outlier(3)
    part.put((b"again", b"", 3))
    part.put((b"late", b"", 0))
    assert find(part, NEWEST) == (3, 3)
    part.trim(part.log.end)
    assert find(part, NEWEST) == (6, -1)


def test_released_delayed_message_is_found_by_its_own_timestamp() -> None:
    part, released = Partition(), Batches(now_ms=500)
    released.add(part.topic, 0, encode_batch([(b"delayed", b"", (), 100)]), 1000)
    part.append(bytes(released.take()[0][2]))
    part.put((b"next", b"", 300))
    assert [find(part, time_ms) for time_ms in (100, 101, NEWEST)] == [(0, 100), (1, 300), (1, 300)]


def test_second_search_skips_what_the_first_has_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_lookups, "BOUND_BATCHES", 10)
    part = after_an_outlier(500)
    found = start(part, 495)
    assert not found, "a long search takes several iterations"
    part.node.turns()
    assert found == [(errors.OK, 495, 495)]
    part.node.cold |= {(0, part.log.entry(i).slot) for i in [*range(240), *range(260, 480)]}
    assert [find(part, time_ms) for time_ms in (255, 499, NEWEST)] == [(255, 255), (499, 499), (500, 500)]
    assert not part.node.reads


def test_search_follows_a_log_that_changes_during_a_read() -> None:
    part = after_an_outlier(5)
    part.node.chill()
    found = start(part, 1)
    part.trim(4)
    while part.node.reads:
        part.node.thaw()
    assert found == [(errors.OK, 4, 4)]


def test_search_ends_at_its_deadline() -> None:
    part = after_an_outlier(1)
    part.node.chill()
    client = part.node.client()
    correlation = client.ask(m.ListOffsets(((part.topic, 0, 1), (part.topic, 0, -1)), 1000))
    part.node.turns()
    part.node.wait(1.1)
    assert client.answer(correlation).partitions == ((errors.TIMEOUT, -1, -1), (errors.OK, 2, -1))
    part.node.thaw()
    assert len(client.replies[correlation]) == 1


@pytest.mark.parametrize(
    ("code", "expected"), [("record-lost", (errors.OK, 1)), ("closed", (errors.BY_CODE["closed"].number, -1))]
)
def test_unreadable_batch_is_never_skipped(code: str, expected: tuple[int, int]) -> None:
    part = after_an_outlier(2)
    part.node.chill()
    found = start(part, 2)
    part.node.reads.pop(0)[1](CorgiError(code))
    part.node.turns()
    assert [one[:2] for one in found] == [expected]


def test_searches_of_a_client_are_limited_and_end_with_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_lookups, "SEARCHES_MAX", 1)
    part = after_an_outlier(1)
    part.node.chill()
    client = part.node.client()
    first = start(part, 1, client)
    assert start(part, 1, client) == [Found(errors.OVERLOADED)]
    client.close()
    part.node.thaw()
    assert not first
    assert part.node.services.time_lookups.next_deadline() is None


@given(st.lists(st.tuples(st.integers(1, 12), st.integers(0, 12))), st.integers(0, 13))
def test_bounds_agree_with_a_list(added: list[tuple[int, int]], time_ms: int) -> None:
    bounds = TimeBounds()
    for offset, bound_ms in added:
        bounds.add(Offset(offset), bound_ms, Offset(0))
    older = [one for one in added if one[1] < time_ms]
    assert bounds.older_than(time_ms) == max(older, key=lambda one: (one[0], -one[1]), default=(0, -1))
    bounds.add(Offset(1), 0, Offset(12))
    assert not len(bounds)


def put_undated(part: Partition, *times_ms: int) -> None:
    """Store a batch as sarama before 1.45.1 sends it."""
    batch = bytearray(encode_batch([(b"%d" % time_ms, b"", (), time_ms) for time_ms in times_ms]))
    HEADER.pack_into(batch, 0, *parse_header(batch)._replace(max_timestamp=-1))
    sign(batch)
    part.append(bytes(batch))


@pytest.mark.parametrize("ahead_ms", [-60_000, -25, 60_000], ids=["old", "around now", "clock ahead"])
@pytest.mark.parametrize("chunked", [False, True])
def test_stored_batches_without_a_maximum_timestamp_are_found(ahead_ms: int, chunked: bool) -> None:
    part = Partition()
    first_ms = part.node.wall_ms() + ahead_ms
    for number in range(0, 20, 2):
        put_undated(part, first_ms + 10 * number, first_ms + 10 * number + 10)
    for seed in range(3 * chunked):
        part.merge(Random(seed))
    for number in range(20):
        assert find(part, first_ms + 10 * number - 5) == (number, first_ms + 10 * number)
    assert find(part, first_ms + 191) == (20, -1)
    assert find(part, NEWEST) == (19, first_ms + 190)
