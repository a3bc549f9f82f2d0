"""The history index finds every relevant record, with few reads and bounded memory."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from traced_partition import TracedPartition

from corgi.base import errors
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import Offset
from corgi.base.support import offset_ranges
from corgi.broker.trace import index, search, service
from corgi.broker.trace.index import Builder
from corgi.core.state.consumers.cursors import CheckpointKey
from corgi.core.state.queues.settled import ranges_of
from corgi.core.state.queues.settlement_records import Settlement
from corgi.core.state.queues.trace_notes import DetailedCheckpoint, HistoryRecord
from corgi.wire.trace_messages import FindMessages, TraceMessages

pytestmark = pytest.mark.long


offset_sets = st.frozensets(st.integers(0, 80))


@given(offset_sets, offset_sets)
def test_ranges_behave_like_sets(left: frozenset[int], right: frozenset[int]) -> None:
    assert offset_ranges.union(ranges_of(left), ranges_of(right)) == ranges_of(left | right)
    assert offset_ranges.difference(ranges_of(left), ranges_of(right)) == ranges_of(left - right)
    assert {offset for offset in range(82) if offset_ranges.contains(ranges_of(left), offset)} == left


@given(st.lists(st.tuples(st.integers(0, 2**62), st.integers(1, 2**40)), max_size=20))
def test_a_range_is_found_at_both_ends(ranges: list[tuple[int, int]]) -> None:
    builder = Builder(100)
    for first, length in ranges:
        builder.add(HistoryRecord(0, CheckpointKey(2, "g", 16, 3, 0), Settlement(((first, first + length),))))
    for position, (first, length) in enumerate(ranges, 100):
        for offset in (first, first + length // 2, first + length - 1):
            assert position in builder.segment.lookup(16, 3, [offset])


@given(st.lists(offset_sets, min_size=1, max_size=8))
def test_every_checkpoint_that_changes_a_message_is_found(states: list[frozenset[int]]) -> None:
    builder = Builder(0)
    for state in states:
        builder.add(HistoryRecord(0, CheckpointKey(1, "g", 16, 0, 0), DetailedCheckpoint(1, "m", 0, ranges_of(state))))
    for position, state in enumerate(states):
        for offset in state ^ (states[position - 1] if position else frozenset()):
            assert position in builder.segment.lookup(16, 0, [offset])


def scattered_history(monkeypatch: pytest.MonkeyPatch) -> TracedPartition:
    """Return 2,000 messages that 400 settlements have settled in random order."""
    monkeypatch.setattr(index, "SEGMENT_POSTINGS", 100)
    world = TracedPartition(2_000)
    offsets = random.Random(1).sample(range(2_000), 2_000)
    for first in range(0, 2_000, 5):
        world.settle(done=ranges_of(offsets[first : first + 5]), by=f"worker-{first}")
    return world


def test_a_trace_reads_only_its_own_records(monkeypatch: pytest.MonkeyPatch) -> None:
    world = scattered_history(monkeypatch)
    world.node.chill()
    assert world.kinds(777) == ["done"]
    assert world.disk_reads <= 4


def test_history_from_before_a_restart_is_read_once(monkeypatch: pytest.MonkeyPatch) -> None:
    world = scattered_history(monkeypatch)
    before = world.trace(777)
    world.restart()
    assert world.trace(777) == before
    assert world.disk_reads >= 400
    assert world.kinds(5) == ["done"]
    assert world.disk_reads <= 4


def test_history_beyond_the_memory_limit_is_scanned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index, "POSTINGS_MAX", 500)
    world = scattered_history(monkeypatch)
    reply = world.call(TraceMessages(world.topic, 0, tuple(map(Offset, range(0, 2_000, 20)))))
    assert [[event.kind for event in trace.events] for trace in reply.traces] == [["published", "done"]] * 100
    assert 0 < sum(one.postings for one in world.node.services.traces.indexes) <= 500


def test_history_that_is_deleted_during_a_trace_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    world = scattered_history(monkeypatch)
    world.restart()
    client = world.node.client()
    correlation = client.ask(TraceMessages(world.topic, 0, (Offset(777),)))
    world.node.turns()
    world.node.thaw()
    world.delete_history()
    while world.node.reads:
        world.node.thaw()
    assert client.answer(correlation).traces[0].events[1].kind == "unknown"
    world.apply(CommandKind.BARRIER, b"")
    assert not any(one.postings for one in world.node.services.traces.indexes)


def test_a_long_search_continues_in_further_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "SCAN_BYTES_MAX", 1)
    world = TracedPartition()
    for _ in range(150):
        world.publish(b"other", b"key-3")
    found, before, requests = [], -1, 0
    while before >= 0 or not requests:
        reply = world.call(FindMessages(world.topic, 0, 1_000, key=b"key-3", before=before))
        found += [offset for offset, _ in reply.found]
        before, requests = reply.resume, requests + 1
    assert found == [*range(309, 10, -2), 3]
    assert requests == 3


def test_requests_queue_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "RUNNING_MAX", 2)
    monkeypatch.setattr(service, "WAITING_MAX", 3)
    world = TracedPartition()
    world.restart()
    client = world.node.client()
    asked = [client.ask(TraceMessages(world.topic, 0, (Offset(offset),))) for offset in range(6)]
    world.node.turns()
    assert len(world.node.reads) == 2
    while world.node.reads:
        world.node.thaw()
    assert [client.answer(correlation).error for correlation in asked] == [0] * 5 + [errors.OVERLOADED]


def test_a_key_of_a_queue_topic_is_found_without_a_scan() -> None:
    world = TracedPartition(queues=True)
    for number in range(100):
        world.publish(b"other", b"key-3" if number == 50 else b"another")
    world.node.turns()
    world.node.chill()
    reply = world.call(FindMessages(world.topic, 0, 20, key=b"key-3"))
    assert ([offset for offset, _ in reply.found], reply.resume) == ([111, 3], -1)
    assert world.disk_reads == 2


def test_a_search_continues_when_the_filter_rejects_what_the_key_index_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "FOUND_MAX", 2)
    world = TracedPartition(0, queues=True)
    world.publish(b"key", b"key")
    world.node.wait(1)
    until_ms = world.now
    world.publish(b"key")
    first = world.call(FindMessages(world.topic, 0, 5, key=b"key", until_ms=until_ms))
    rest = world.call(FindMessages(world.topic, 0, 5, key=b"key", until_ms=until_ms, before=first.resume))
    assert [[offset for offset, _ in reply.found] for reply in (first, rest)] == [[1], [0]]
    assert rest.resume == -1


@pytest.mark.parametrize("timeout_ms", [60_000, 1_000])
def test_traces_share_the_indexing_of_a_gap(monkeypatch: pytest.MonkeyPatch, timeout_ms: int) -> None:
    world = scattered_history(monkeypatch)
    monkeypatch.setattr(index, "SEGMENT_POSTINGS", 1_500)
    world.restart()
    client = world.node.client()
    asked: list[int] = []
    reads = 0
    while not asked or world.node.reads:
        if len(asked) < 6:
            asked.append(client.ask(TraceMessages(world.topic, 0, (Offset(777),), timeout_ms)))
        world.node.turns()
        reads += len(world.node.reads)
        world.node.time += 0.4
        world.node.thaw(len(world.node.reads))
    assert reads < 550
    assert world.kinds(5) == ["done"]


def test_failed_indexing_is_repeated_by_the_next_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    world = scattered_history(monkeypatch)
    world.restart()
    world.delete_messages(1_000)
    client = world.node.client()
    asked = [client.ask(TraceMessages(world.topic, 0, (Offset(777),))) for _ in range(2)]
    world.node.turns()
    while world.node.reads:
        world.node.reads.pop()[1](errors.CorgiError("record-damaged", "a read has failed"))
    world.node.turns()
    assert all(client.answer(correlation).error for correlation in asked)
    assert world.kinds(777)[0] == "done"
