"""Commands of one node in one group: queueing, resubmission in order, deadlines, gaps."""

from typing import Any

import pytest

from corgi.base import errors
from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import (
    COMMAND_HEADER_BYTES,
    CommandKind,
    encode_data,
    encode_value,
    iter_commands,
    peek_command,
)
from corgi.base.ids import DELAY, Ballot, GroupId, NodeId, Offset, TopicId, ballot_node, make_ballot, make_origin
from corgi.base.limits import FORWARD_RETRY_S, SLOW_BYTES_S, VALUE_BYTES_MAX
from corgi.base.records import encode_batch, encode_placeholder
from corgi.broker.paxos_groups.proposals import Pending, Proposals
from corgi.core.state.commands import guard_producer_at
from corgi.core.state.outcomes import AppendResult, Outcome

ORIGIN = make_origin(NodeId(1), 1)
OLD, NEW = make_ballot(1, NodeId(2)), make_ballot(2, NodeId(3))
TOPIC = TopicId(20)


class Harness:
    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.proposals = Proposals(GroupId(0), ORIGIN, self.count)
        self.done: dict[str, Outcome] = {}

    def count(self, name: str, by: int = 1) -> None:
        self.counts[name] = self.counts.get(name, 0) + by

    def submit(
        self, name: str, body: bytes = b"", *, kind: CommandKind = CommandKind.BARRIER, deadline: float = 10.0
    ) -> None:
        self.proposals.submit(kind, body, lambda outcome: self.done.update({name: outcome}), deadline)

    def data(self, name: str, *batches: tuple[int, int, int]) -> None:
        """Submit a DATA command with a one-record batch for each (partition, producer, sequence)."""
        body = encode_data([(TOPIC, partition, batch(producer, sequence)) for partition, producer, sequence in batches])
        self.submit(name, body, kind=CommandKind.DATA)

    def take(self, ballot: Ballot = OLD, now: float = 0.0) -> list[Pending]:
        return self.proposals.take(1 << 20, 100, ballot, now)


def batch(producer: int, sequence: int) -> bytes:
    return encode_batch([(None, b"v", (), 1)], producer_id=producer, producer_epoch=0, base_sequence=sequence)


def outcome(counter: int, *appends: tuple[int, int]) -> Outcome:
    results = tuple(AppendResult(error, Offset(offset)) for error, offset in appends)
    stored = any(result.error == 0 for result in results) or not results
    return Outcome(ORIGIN, counter, 0 if stored else results[0].error, results, 5)


@pytest.fixture
def harness() -> Harness:
    return Harness()


def counters(taken: list[Pending]) -> list[int]:
    return [pending.counter for pending in taken]


def test_each_command_is_answered_once(harness: Harness) -> None:
    harness.submit("a")
    harness.take()
    harness.proposals.resolve(outcome(1))
    first = harness.done.pop("a")
    harness.proposals.resolve(outcome(1))
    assert first.error == 0
    assert not harness.done
    assert len(harness.proposals) == 0
    assert harness.proposals.pending_bytes == 0


def test_command_carries_the_settled_counter(harness: Harness) -> None:
    for name in "abc":
        harness.submit(name)
    harness.take()
    harness.proposals.resolve(outcome(1))
    harness.submit("d")
    encoded = harness.take()[0].encoded
    command = next(iter_commands(encode_value(0, [encoded])))
    assert (command.counter, command.resolved) == (4, 2)


def test_new_leader_gets_in_doubt_commands_before_queued_ones(harness: Harness) -> None:
    for name in "abc":
        harness.submit(name)
    harness.take()
    harness.submit("d")
    harness.proposals.resolve(outcome(2))
    harness.proposals.new_leader(NEW)
    assert counters(harness.take(NEW)) == [1, 3, 4]


def test_commands_that_the_new_leader_has_are_not_resent(harness: Harness) -> None:
    harness.submit("a")
    harness.take(NEW)
    harness.proposals.new_leader(NEW)
    assert harness.take(NEW) == []


def test_forward_in_a_ballot_that_had_already_ended_is_sent_to_its_successor(harness: Harness) -> None:
    """A recovering node can apply a leader's epoch record before it hears of that leader."""
    harness.submit("a")
    harness.take(OLD)
    assert not harness.proposals.retry_forwards(NEW, 0.0), "the old leader may still have it chosen"
    harness.proposals.new_leader(NEW)
    assert counters(harness.take(OLD)) == [1]
    assert harness.proposals.retry_forwards(NEW, 0.0)
    assert counters(harness.take(NEW)) == [1]


def test_a_forward_without_outcome_is_sent_again_after_a_while(harness: Harness) -> None:
    harness.submit("a")
    harness.take(OLD, now=1.0)
    assert not harness.proposals.retry_forwards(OLD, 1.0 + FORWARD_RETRY_S / 2)
    assert harness.proposals.retry_forwards(OLD, 1.0 + FORWARD_RETRY_S * 1.1)
    assert counters(harness.take()) == [1]


def test_repeated_forwards_back_off(harness: Harness) -> None:
    """Retries back off, because a missing outcome usually means a slow leader and rarely a lost command."""
    harness.submit("a", deadline=100.0)
    harness.take(OLD, now=0.0)
    again = []
    for step in range(1, 200):
        now = step * FORWARD_RETRY_S / 10
        if harness.proposals.retry_forwards(OLD, now):
            again.append(round(now / FORWARD_RETRY_S))
            harness.take(OLD, now)
    assert again == [1, 3, 7, 15]


def test_only_overdue_forwards_are_resent(harness: Harness) -> None:
    harness.submit("a")
    harness.take(OLD, now=0.0)
    harness.submit("b")
    harness.take(OLD, now=FORWARD_RETRY_S)
    assert harness.proposals.retry_forwards(OLD, 1.1 * FORWARD_RETRY_S)
    assert counters(harness.take(OLD, now=1.1 * FORWARD_RETRY_S)) == [1]


def test_forward_timeout_grows_with_the_bytes_in_flight(harness: Harness) -> None:
    harness.submit("a", body=bytes(int(SLOW_BYTES_S)))
    harness.take(OLD, now=0.0)
    assert not harness.proposals.retry_forwards(OLD, 1.0)
    assert harness.proposals.retry_forwards(OLD, 1.1 + FORWARD_RETRY_S)


def test_forwards_are_resent_at_once_on_a_new_link(harness: Harness) -> None:
    harness.submit("a")
    harness.take(OLD, now=0.0)
    harness.proposals.peer_lost(ballot_node(NEW))
    assert not harness.proposals.retry_forwards(OLD, 0.01)
    harness.proposals.peer_lost(ballot_node(OLD))
    assert not harness.proposals.retry_forwards(OLD, 0.01, linked=False)
    assert harness.proposals.retry_forwards(OLD, 0.01)
    assert counters(harness.take()) == [1]


def test_forwarded_bytes_are_counted_per_leader(harness: Harness) -> None:
    proposals = harness.proposals
    for size in (10, 2 * VALUE_BYTES_MAX):
        harness.submit(str(size), body=bytes(size))
    assert (proposals.bytes_given, proposals.large_bytes_given) == (0, 0)
    harness.proposals.take(100, 100, OLD, 0.0)
    assert 0 < proposals.bytes_given < 100
    harness.proposals.take(100, 100, OLD, 0.0)
    assert proposals.bytes_given == proposals.pending_bytes > proposals.large_bytes_given > 2 * VALUE_BYTES_MAX
    proposals.resolve(outcome(2))
    assert proposals.large_bytes_given == 0
    proposals.new_leader(NEW)
    assert proposals.bytes_given == 0


def test_past_its_deadline_a_command_is_never_sent_again(harness: Harness) -> None:
    harness.submit("queued", deadline=1.0)
    harness.proposals.expire(2.0, errors.NO_QUORUM)
    harness.submit("given", deadline=3.0)
    harness.take()
    harness.proposals.expire(4.0, errors.NO_QUORUM)
    assert harness.done["queued"].error == errors.NO_QUORUM
    assert harness.done["given"].error == errors.TIMEOUT
    harness.proposals.new_leader(NEW)
    assert harness.take(NEW) == []


def test_deadlines_are_found_in_any_order(harness: Harness) -> None:
    harness.submit("late", deadline=9.0)
    harness.submit("soon", deadline=1.0)
    harness.proposals.expire(1.5, errors.TIMEOUT)
    assert list(harness.done) == ["soon"]
    harness.proposals.expire(9.5, errors.TIMEOUT)
    assert list(harness.done) == ["soon", "late"]


def test_self_inflicted_gap_is_resent_after_its_predecessor(harness: Harness) -> None:
    harness.data("first", (0, 7, 0))
    harness.data("second", (0, 7, 1))
    harness.take()
    harness.proposals.resolve(outcome(2, (errors.OUT_OF_ORDER_SEQUENCE, -1)))
    assert not harness.done
    assert harness.take() == [], "it is not resent before its predecessor"
    harness.proposals.new_leader(NEW)
    assert counters(harness.take(NEW)) == [1, 3], "in the original order, with a new ID"
    harness.proposals.resolve(outcome(1, (0, 40)))
    harness.proposals.resolve(outcome(3, (0, 41)))
    assert harness.done["first"].appends[0].base_offset == 40
    assert harness.done["second"].appends[0].base_offset == 41


def test_early_remote_outcome_still_marks_a_self_inflicted_gap(harness: Harness) -> None:
    """A learner receives outcomes from the leader, and also applies the same commands from the log later."""
    harness.data("first", (0, 7, 0))
    harness.data("second", (0, 7, 1))
    harness.take()
    harness.proposals.resolve(outcome(1, (0, 40)), late=True)
    harness.proposals.resolve(outcome(2, (errors.OUT_OF_ORDER_SEQUENCE, -1)))
    assert "second" not in harness.done
    assert counters(harness.take()) == [3]


def test_gap_in_a_new_ballot_is_resent_at_once(harness: Harness) -> None:
    """No later leader change will trigger a resend: the predecessor was requeued when this leader took over."""
    harness.data("first", (0, 7, 0))
    harness.take()
    harness.data("second", (0, 7, 1))
    harness.take(NEW)
    harness.proposals.new_leader(NEW)
    harness.proposals.resolve(outcome(2, (errors.OUT_OF_ORDER_SEQUENCE, -1)))
    assert counters(harness.take(NEW)) == [1, 3]
    harness.proposals.resolve(outcome(1, (0, 40)))
    harness.proposals.resolve(outcome(3, (0, 41)))
    assert harness.done["second"].appends[0].base_offset == 41


def test_gap_follows_an_already_resent_predecessor(harness: Harness) -> None:
    harness.data("first", (0, 7, 0))
    harness.take()
    harness.data("second", (0, 7, 1))
    harness.take(NEW)
    harness.proposals.new_leader(NEW)
    assert counters(harness.take(NEW)) == [1]
    harness.data("third", (0, 7, 2))
    harness.proposals.resolve(outcome(2, (errors.OUT_OF_ORDER_SEQUENCE, -1)))
    assert counters(harness.take(NEW)) == [4, 3], "in the original order"


def test_only_refused_appends_are_resent(harness: Harness) -> None:
    harness.data("first", (0, 7, 0))
    harness.data("second", (1, 8, 5), (0, 7, 1), (2, 9, 0))
    harness.take()
    harness.proposals.resolve(outcome(2, (0, 10), (errors.OUT_OF_ORDER_SEQUENCE, -1), (errors.RECORD_TOO_LARGE, -1)))
    harness.proposals.new_leader(NEW)
    again = harness.take(NEW)[1]
    assert again.encoded.count(batch(7, 1)[61:]) == 1
    harness.proposals.resolve(outcome(1, (0, 3)))
    harness.proposals.resolve(outcome(3, (0, 4)))
    assert [tuple(result) for result in harness.done["second"].appends] == [
        (0, 10),
        (0, 4),
        (errors.RECORD_TOO_LARGE, -1),
    ]
    assert harness.done["second"].error == 0


def test_split_batch_is_resent_whole(harness: Harness) -> None:
    harness.data("first", (0, 7, 0))
    claim = encode_placeholder(parse_header(batch(7, 1)))
    parts = [(TOPIC, 0, claim), (TOPIC, 0, batch(-1, -1)), (DELAY, 0, batch(-1, -1))]
    harness.submit("second", encode_data(parts, [guard_producer_at(0, 0)]), kind=CommandKind.DATA)
    sent = harness.take()[1].encoded
    gap = (errors.OUT_OF_ORDER_SEQUENCE, -1)
    harness.proposals.resolve(outcome(2, gap, gap, gap))
    assert not harness.done
    harness.proposals.new_leader(NEW)
    again = harness.take(NEW)[1]
    assert (again.counter, again.encoded[COMMAND_HEADER_BYTES:]) == (3, sent[COMMAND_HEADER_BYTES:])
    harness.proposals.resolve(outcome(1, (0, 3)))
    harness.proposals.resolve(outcome(3, (0, 4), (0, 4), (0, 0)))
    assert [tuple(result) for result in harness.done["second"].appends] == [(0, 4), (0, 4), (0, 0)]


def test_producer_sequence_gap_is_reported(harness: Harness) -> None:
    harness.data("other", (0, 8, 0))
    harness.data("gap", (0, 7, 5))
    harness.take()
    harness.proposals.resolve(outcome(2, (errors.OUT_OF_ORDER_SEQUENCE, -1)))
    assert harness.done["gap"].error == errors.OUT_OF_ORDER_SEQUENCE


def test_take_respects_its_limits_but_returns_at_least_one(harness: Harness) -> None:
    for name in "abc":
        harness.submit(name, body=bytes(1000))
    assert counters(harness.proposals.take(10, 100, OLD, 0.0)) == [1]
    assert counters(harness.proposals.take(1 << 20, 1, OLD, 0.0)) == [2]


def test_held_bytes_track_unsettled_commands(harness: Harness) -> None:
    def fill(size: int) -> Any:
        harness.submit(str(size), body=bytes(size))

    fill(100)
    fill(200)
    held = harness.proposals.pending_bytes
    harness.take()
    assert harness.proposals.pending_bytes == held
    harness.proposals.resolve(outcome(1))
    harness.proposals.resolve(outcome(2))
    assert harness.proposals.pending_bytes == 0


def test_unsent_command_is_not_queued_twice(harness: Harness) -> None:
    """While no leader is known, commands stay queued and are not retried, however much time passes."""
    harness.submit("a")
    assert not harness.proposals.retry_forwards(Ballot(0), 1e6)
    assert counters(harness.take()) == [1]


def test_waiting_messages_are_refused_and_other_commands_continue(harness: Harness) -> None:
    harness.data("sent", (0, 7, 0))
    harness.take(OLD, now=1.0)
    harness.data("waiting", (0, 7, 1))
    harness.submit("settings")
    harness.proposals.new_leader(NEW)  # "sent" is requeued, but may already be stored
    refused = harness.proposals.refuse(lambda command: peek_command(command)[0] == CommandKind.DATA, errors.DISK_FULL)
    assert {pending.counter: outcome.error for pending, outcome in refused} == {1: errors.TIMEOUT, 2: errors.DISK_FULL}
    assert counters(harness.take(NEW)) == [3]
    assert len(harness.proposals) == 1
