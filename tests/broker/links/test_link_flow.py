"""Flow control on one link: the budget, the order of messages, parts, and the evidence that allows a repeat."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.errors import CorgiError
from corgi.base.limits import FRAME_BYTES_MAX, KIB, MIB
from corgi.base.ports import LogRecord, RecordKind
from corgi.broker.links.links import COPY_FLIGHTS_MAX, Links
from corgi.broker.links.parts import Reassembly, last_part
from corgi.broker.links.transit import MARKS_MAX
from corgi.broker.links.unsynced import UnsyncedRecords
from corgi.broker.options import NodeOptions
from corgi.core.paxos.messages import Accept, Accepted, Commit, Learned
from corgi.core.paxos.node_messages import Flow, Part

PEER = 2
OPTIONS = NodeOptions(1, b"c" * 16, b"i" * 16, 1, (1, 2))
STEP_S = 0.03
HEADER_BYTES = 20


def accept(group, slot=1):
    return Accept(group, 7, slot, 0)


class Wire:
    """The port and the clock of a node, with a peer that receives ``bytes_per_s`` and reports its count."""

    def __init__(self, bytes_per_s=1_000_000):
        self.time = 100.0
        self.bytes_per_s = bytes_per_s
        self.queued = self.received = 0
        self.frames = []
        self.links = Links(self, self, OPTIONS)
        self.links.connected(PEER)
        self.run(0.1)

    def now(self):
        return self.time

    def send(self, peer, message, payload=b""):
        self.queued += HEADER_BYTES + len(payload)
        self.frames.append((message, bytes(payload)))

    def bytes_queued(self, peer):
        return self.queued

    def run(self, seconds, **reported):
        for _ in range(round(seconds / STEP_S)):
            self.time += STEP_S
            self.received = min(self.queued, self.received + int(self.bytes_per_s * STEP_S))
            self.links.on_report(PEER, Flow(self.received, **reported), STEP_S)

    def saturate(self):
        """Let the link find its rate."""
        for slot in range(4):
            self.links.send(PEER, accept(9, slot), bytes(MIB))
        self.run(6.0)
        self.frames.clear()

    def messages(self):
        """Return the whole messages, in the order in which they were completed."""
        reassembly = Reassembly()
        whole = [reassembly.add(one, payload) if type(one) is Part else (one, payload) for one, payload in self.frames]
        return [(message, bytes(payload)) for message, payload in filter(None, whole)]


def test_slow_link_is_kept_busy_with_a_short_queue():
    wire = Wire()
    wire.saturate()
    for slot in range(10):
        wire.links.send(PEER, accept(0, slot), bytes(MIB))
    before = wire.received
    for _ in range(200):
        wire.run(STEP_S)
        assert wire.queued - wire.received < 0.3 * wire.bytes_per_s
    assert wire.received - before > 0.97 * 200 * STEP_S * wire.bytes_per_s


def test_fast_link_sends_whole_messages_without_waiting_after_its_first_burst():
    wire = Wire(10**9)
    for slot in range(40):
        wire.links.send(PEER, accept(0, slot), bytes(MIB))
    wire.run(0.15)
    assert not wire.links.crowded
    wire.run(60.0)
    for slot in range(16):
        wire.links.send(PEER, accept(1, slot), bytes(MIB))
    assert not wire.links.crowded
    assert {type(message) for message, _ in wire.frames} == {Accept}


def test_votes_and_other_groups_small_values_pass_a_large_value():
    wire = Wire()
    wire.saturate()
    wire.links.send(PEER, accept(0), bytes(MIB))
    for message in (Commit(0, 7, 1), Accepted(0, 7, 5), accept(1)):
        wire.links.send(PEER, message, b"")
    wire.run(2.0)
    assert [message for message, _ in wire.messages()] == [Accepted(0, 7, 5), accept(1), accept(0), Commit(0, 7, 1)]


def test_groups_take_turns():
    wire = Wire()
    wire.saturate()
    for group in (0, 1):
        for slot in range(3):
            wire.links.send(PEER, accept(group, slot), bytes(300 * KIB))
    wire.run(3.0)
    assert [message.group for message, _ in wire.messages()] == [0, 1, 0, 1, 0, 1]


def test_catching_up_gets_a_third_of_a_full_link():
    wire = Wire()
    wire.saturate()
    for slot in range(10):
        wire.links.send(PEER, accept(0, slot), bytes(MIB))
        wire.links.send(PEER, Learned(1, slot, (MIB,), 10), bytes(MIB))
    wire.run(6.0)
    copied = sum(len(payload) for part, payload in wire.frames if part.lane)
    assert 0.28 < copied / sum(len(payload) for _, payload in wire.frames) < 0.38


def test_small_messages_cannot_starve_a_large_one():
    wire = Wire()
    wire.saturate()
    wire.links.send(PEER, accept(0), bytes(200 * KIB))
    for _ in range(300):
        for _ in range(10):
            wire.links.send(PEER, accept(1), bytes(3_000))
        wire.run(STEP_S)
    assert accept(0) in [message for message, _ in wire.messages()]


@given(
    st.lists(
        st.tuples(st.integers(0, 2), st.booleans(), st.sampled_from([0, 100, 5_000, 70_000, 400_000])), max_size=12
    )
)
def test_each_group_keeps_its_order_and_its_bytes(sends):
    wire = Wire()
    wire.links.to(PEER).budget.adjust(100 * KIB, 0, 1.0)
    sent = []
    for number, (group, is_copy, size) in enumerate(sends):
        message = Learned(group, number, (size,), 0) if is_copy else accept(group, number)
        sent.append((message, bytes([number]) * size))
        wire.links.send(PEER, *sent[-1])
    wire.run(7.0)

    def by_queue(messages):
        return sorted(messages, key=lambda one: (one[0].TYPE, one[0].group))

    assert by_queue(wire.messages()) == by_queue(sent)
    assert wire.links.gauges()["link_waiting_bytes"] == 0


def test_stuck_link_keeps_a_bounded_number_of_copies():
    wire = Wire(0)
    payload = bytes(MIB)
    for slot in range(1_000):
        wire.links.send(PEER, Learned(0, slot, (MIB,), 0), payload)
    assert wire.links.gauges()["link_waiting_bytes"] <= COPY_FLIGHTS_MAX * OPTIONS.flight_bytes_max + MIB


def test_lost_connection_drops_what_waits_and_allows_repeats():
    wire = Wire(0)
    sent_at = wire.time
    for slot in range(3):
        wire.links.send(PEER, accept(0, slot), bytes(MIB))
    wire.run(STEP_S * (MARKS_MAX + 10))
    assert not wire.links.is_answered(PEER, sent_at)
    wire.links.lost(PEER)
    wire.links.connected(PEER)
    assert not wire.links.crowded
    assert wire.links.is_answered(PEER, sent_at)


def test_message_is_unanswered_only_after_both_directions_have_drained():
    wire = Wire()
    sent_at = wire.time
    for slot in range(3):
        wire.links.send(PEER, accept(0, slot), bytes(MIB))
    wire.run(3.0)
    assert not wire.links.is_answered(PEER, sent_at), "it is still in the link"
    for waited_ms in range(0, 5_000, 30):
        wire.run(STEP_S, backlog_ms=500 + waited_ms)
        assert not wire.links.is_answered(PEER, sent_at), "its answer may be in the peer's queue"
    assert not wire.links.has_arrived(PEER, wire.time - 1)
    wire.run(0.1)
    assert wire.links.is_answered(PEER, sent_at)
    assert wire.links.has_arrived(PEER, wire.time - 1)


def test_request_is_not_repeated_while_its_group_is_busy_at_the_leader():
    wire = Wire()
    sent_at = wire.time
    wire.run(3.0, busy=(4,))
    assert [wire.links.is_answered(PEER, sent_at, group) for group in (3, 4)] == [True, False]
    wire.run(0.4)
    assert wire.links.is_answered(PEER, sent_at, 4)


def test_silent_peer_is_no_reason_to_wait():
    wire = Wire(0)
    wire.links.send(PEER, accept(0), bytes(MIB))
    wire.links.listen = lambda _: False
    assert wire.links.is_answered(PEER, wire.time)


def test_count_of_an_earlier_connection_is_ignored():
    wire = Wire(0)
    for slot in range(3):
        wire.links.send(PEER, accept(0, slot), bytes(MIB))
    wire.links.on_report(PEER, Flow(10**9), STEP_S)
    assert len(wire.frames) == 1


@pytest.mark.parametrize("order", [(0, 2), (1, 2), (1, 0, 2), (0, 3, 1, 2)])
def test_missing_or_foreign_part_loses_the_message_and_corrupts_nothing(order):
    parts = [Part(0, 1, 0), Part(0, 1, 2), last_part(0, 1, 4, accept(0)), Part(0, 2, 0)]
    reassembly = Reassembly()
    assert not any(reassembly.add(parts[number], b"ab") for number in order)


def test_repeated_part_is_ignored():
    reassembly = Reassembly()
    for part, content in [(Part(0, 1, 0), b"ab"), (Part(0, 1, 2), b"cd"), (Part(0, 1, 2), b"cd")]:
        assert reassembly.add(part, content) is None
    assert reassembly.add(last_part(0, 1, 4, accept(0)), b"ef") == (accept(0), b"abcdef")


@pytest.mark.parametrize(
    "part",
    [
        Part(2, 1, 0),
        Part(0, 1, FRAME_BYTES_MAX),
        Part(0, 1, 0, 255),
        Part(0, 1, 0, Part.TYPE),
        Part(0, 1, 0, Accept.TYPE, b"x"),
    ],
)
def test_malformed_part_is_refused(part):
    with pytest.raises(CorgiError) as refused:
        Reassembly().add(part, b"ab")
    assert refused.value.code == "malformed-frame"


def test_age_of_unsynced_records_spans_several_writes():
    class Wal:
        synced_position = 0

    unsynced = UnsyncedRecords(Wal, 0.0)
    assert unsynced.age_s(1.0) == 0
    for second in (2, 3, 4):
        unsynced.newest = LogRecord(RecordKind.ACCEPT, 0, 7, second, 0)
        unsynced.newest.position = 100 * second
        assert unsynced.age_s(second) == second - 1
    Wal.synced_position = 301
    assert unsynced.age_s(5.0) == 2
    Wal.synced_position = 401
    assert unsynced.age_s(6.0) == 0


def test_waiting_message_is_not_answered_although_the_clock_ran_before_it_was_queued():
    wire = Wire()
    wire.saturate()
    sent_at = wire.time
    wire.time += 0.000_1  # unlike a simulated clock, a real one advances within an event loop iteration
    wire.links.send(PEER, accept(0), bytes(6 * MIB))
    wire.run(3.0)
    assert wire.links.has_waiting(PEER, 0)
    assert not wire.links.is_answered(PEER, sent_at)
    wire.run(4.0)
    assert wire.links.is_answered(PEER, sent_at)
