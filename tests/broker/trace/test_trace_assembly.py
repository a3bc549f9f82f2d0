"""A trace reports the recorded events, and nothing else."""

import pytest
from traced_partition import TracedPartition

from corgi.base import errors
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.ids import Offset
from corgi.base.jobs import dead_letters
from corgi.base.jobs.settlements import Cause
from corgi.base.jobs.trace_records import DEAD, CommitDetail, FailedAttempt
from corgi.base.records import encode_batch, restamped
from corgi.base.topics.murmur2 import slice_of
from corgi.broker.trace import assembly, timeline
from corgi.core.state.atomic.transaction_rules import encode_marker, encode_transaction_open
from corgi.wire.trace_messages import RecordTrace, TraceMessages


@pytest.fixture
def world() -> TracedPartition:
    return TracedPartition()


def test_attempts_and_their_outcome(world: TracedPartition) -> None:
    world.settle(tries=((3, world.now + 500, 1),), why=((3, "declined"),), by="w1")
    world.settle(done=((2, 4),), why=((3, "declined again"),), by="w2")
    world.settle(reopened=(3,), by="operator")
    world.settle(done=((3, 4),), by="w3")
    assert [(event.kind, event.by, event.text) for event in world.trace(3).events[1:]] == [
        ("failed", "w1", "declined"), ("dead", "w2", "declined again"), ("reopened", "operator", ""),
        ("done", "w3", ""),
    ]  # fmt: skip
    assert (world.kinds(2), world.kinds(4)) == (["done"], [])


@pytest.mark.parametrize(
    ("cause", "kind"),
    [(Cause.LIMITS, "expired"), (Cause.RETENTION, "expired"), (Cause.PURGE, "purged"), (Cause.RESET, "skipped")],
)
def test_a_settlement_by_the_broker_counts_only_for_open_messages(
    world: TracedPartition, cause: Cause, kind: str
) -> None:
    world.settle(done=((1, 2),), by="worker")
    world.settle(done=((0, 3),), cause=cause)
    assert [world.kinds(offset) for offset in range(4)] == [[kind], ["done"], [kind], []]


def test_an_expiry_is_not_claimed_for_a_message_that_deleted_history_may_have_settled(world: TracedPartition) -> None:
    world.settle(done=((1, 2),), by="worker")
    world.settle(tries=((2, 0, 1),), by="worker")
    world.settle(done=((0, 3),), cause=Cause.LIMITS)
    world.delete_history(keep=2)
    assert world.kinds(1) == ["unknown", "unknown"]
    assert world.kinds(2) == ["unknown", "failed", "expired"]


def test_history_is_incomplete_only_for_messages_that_are_older(world: TracedPartition) -> None:
    world.settle(done=((0, 1),))
    world.node.wait(5)
    world.settle(done=((1, 2),))
    world.delete_history(keep=1)
    world.publish(b"later")
    old, new = world.trace(0), world.trace(10)
    assert old.history_start_ms == world.now
    assert old.events[1].text.startswith("unknown: history starts at 20")
    assert [(event.kind, event.group) for event in old.events[1:]] == [("unknown", ""), ("unknown", "g")]
    assert (new.history_start_ms, len(new.events)) == (0, 1)


def test_a_queue_group_that_started_later_skipped_the_message(world: TracedPartition) -> None:
    world.settle(start=5, joined=(("worker", 1_000),))
    assert (world.kinds(4), world.kinds(5)) == (["skipped"], [])


def test_a_commit_acknowledges_only_what_it_handled(world: TracedPartition) -> None:
    world.own()
    world.commit(5, CommitDetail(((3, 5),)), reset=True)
    world.commit(9, CommitDetail(((7, 9),)))
    assert [world.kinds(offset) for offset in (2, 3, 6, 7, 9)] == [["skipped"], ["done"], ["passed"], ["done"], []]


def test_a_commit_without_detail_acknowledges_only_from_a_known_commit(world: TracedPartition) -> None:
    world.own()
    world.commit(3, reset=True, beyond=True)  # as a Kafka client commits
    world.commit(6, reset=True, beyond=True)
    world.commit(4, reset=True, beyond=True)
    assert [world.kinds(offset) for offset in (2, 3, 5, 6)] == [["passed"], ["done"], ["done", "reopened"], []]


@pytest.mark.parametrize("negative", [-1, -2, -(2**63)])
def test_negative_commit_is_traced_like_a_deleted_offset(world: TracedPartition, negative: int) -> None:
    world.own()
    for offset in (0, 3, negative, 6):  # KafkaJS commits -1 to skip to the end
        world.commit(offset, reset=True, beyond=True)
    assert [world.kinds(offset) for offset in (2, 5)] == [["done", "passed"], ["passed"]]


def test_a_later_commit_gets_no_credit_after_history_is_deleted(world: TracedPartition) -> None:
    world.own(member="early")
    world.commit(5)
    world.own(member="late", epoch=2)
    world.commit(6)
    world.delete_history(keep=1)
    assert world.kinds(4) == ["unknown", "unknown"]
    world.publish(b"new")
    world.commit(11)
    assert world.kinds(10) == ["done"]


def test_retention_is_not_blamed_for_the_deletion_of_a_reopened_message(world: TracedPartition) -> None:
    world.settle(done=((3, 4),), by="w1")
    world.settle(reset=2, cause=Cause.RESET)
    world.settle(reset=2, cause=Cause.RESET)
    world.settle(done=((2, 4),), cause=Cause.RETENTION)
    assert world.kinds(3) == ["done", "reopened", "expired"]
    assert world.trace(3).events[-1].text == "it was deleted before it was acknowledged again"
    assert world.trace(2).events[-1].text == "retention deleted it before it was acknowledged"


def test_a_reset_skips_or_reopens(world: TracedPartition) -> None:
    world.own()
    world.commit(4, CommitDetail(((0, 4),)))
    world.own(member="", epoch=2)
    world.commit(2, reset=True)
    world.commit(7, reset=True)
    assert [world.kinds(offset) for offset in (1, 3, 5)] == [["done"], ["done", "reopened", "skipped"], ["skipped"]]


def test_a_commit_of_one_slice_says_nothing_about_the_others(world: TracedPartition) -> None:
    world.own(0)
    world.own(1)
    world.commit(10, CommitDetail(((0, 10),), slices=2), slice_=1)
    expected = [["done"] if slice_of(b"key-%d" % offset, offset, 2) else [] for offset in range(10)]
    assert [] in expected
    assert ["done"] in expected
    assert [world.kinds(offset) for offset in range(10)] == expected


def test_results_and_dead_letters_belong_to_their_own_message(world: TracedPartition) -> None:
    out, dead = (world.node.create(name, colocate_with="orders") for name in ("out", "orders.dead.g"))
    fields = (b"k", b"v", (), world.now)
    letter = dead_letters.letter(fields, dead_letters.Origin("orders", 0, 1), 3, "declined")
    results = (
        (out, 0, encode_batch([fields] * 2)),
        (dead, 0, encode_batch([letter])),
        (out, 0, encode_batch([fields])),
    )
    world.own()
    world.commit(4, CommitDetail(((0, 4),), sources=((out, 0, (2, 0, 2)),)), results=results)
    assert [(event.kind, event.places) for offset in range(4) for event in world.trace(offset).events[1:]] == [
        ("done", (("out", 0, 1),)),
        ("dead", (("orders.dead.g", 0, 0),)),
        ("done", (("out", 0, 0), ("out", 0, 2))),
        ("done", ()),
    ]
    assert [world.trace(offset, out).events[0].places[0][2] for offset in range(3)] == [2, 0, 2]


def test_a_deleted_message_was_acknowledged_or_expired(world: TracedPartition) -> None:
    world.own()
    world.commit(2, CommitDetail(((0, 2),)))
    world.delete_messages(before=5)
    assert world.trace(1).record is None
    assert (world.kinds(1), world.kinds(3)) == (["done"], ["expired"])


def test_a_failure_report_counts_once_and_precedes_the_retry_that_overtook_it(world: TracedPartition) -> None:
    world.own()
    world.commit(1, CommitDetail(((0, 1),)))
    world.node.wait(1)
    report = RecordTrace("id", "g", "worker", world.topic, 0, (FailedAttempt(0, 1, "declined", age_ms=1_500),))
    assert [world.call(report).error for _ in range(2)] == [0, 0]
    assert world.kinds(0) == ["failed", "done"]


def test_the_note_of_a_transaction_replaces_what_a_later_commit_left_open(world: TracedPartition) -> None:
    world.own()
    world.commit(3, CommitDetail(((2, 3),)))
    detail = CommitDetail(((0, 2),), failures=(FailedAttempt(1, 3, "declined", DEAD),))
    assert not world.call(RecordTrace("id", "g", "m", world.topic, 0, commit=detail)).error
    assert [world.kinds(offset) for offset in range(3)] == [["done"], ["dead"], ["done"]]


def test_a_long_trace_says_how_many_events_it_omits(world: TracedPartition, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "EVENTS_MAX", 3)
    for attempt in range(1, 6):
        world.settle(tries=((0, 0, attempt),))
    _, omitted, *attempts = world.trace(0).events
    assert (omitted.text, [event.attempt for event in attempts]) == ("unknown: 2 earlier events are omitted", [3, 4, 5])


def test_a_reply_holds_only_as_many_messages_as_fit(world: TracedPartition, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assembly, "REPLY_BYTES_MAX", 25)
    reply = world.call(TraceMessages(world.topic, 0, tuple(map(Offset, range(10)))))
    assert [trace.offset for trace in reply.traces] == [0, 1]


def test_a_node_without_the_partition_refers_to_the_leader(world: TracedPartition) -> None:
    world.restart()
    client = world.node.client()
    correlation = client.ask(TraceMessages(world.topic, 0, (Offset(0),)))
    world.node.turns()
    world.group.machine.leave()
    world.node.thaw()
    assert client.answer(correlation).error == errors.NOT_LEADER


def test_a_reset_of_a_queue_group_skips_or_reopens(world: TracedPartition) -> None:
    world.settle(done=((0, 1), (5, 6)), by="worker")
    world.settle(cause=Cause.RESET, reset=3)
    assert [world.kinds(offset) for offset in (0, 2, 5, 6)] == [["done"], ["skipped"], ["done", "reopened"], []]
    world.settle(cause=Cause.RESET, reset=1_000)
    world.publish(b"later")
    assert (world.kinds(6), world.kinds(10)) == (["skipped"], [])


@pytest.mark.parametrize(("commit", "expected"), [(True, ["done"]), (False, ["aborted"])])
def test_a_message_of_a_transaction(world: TracedPartition, commit: bool, expected: list[str]) -> None:
    batch = restamped(encode_batch([(b"k", b"v", (), world.now)]), 7, 0, 0, transactional=True)
    world.apply(CommandKind.TRANSACTION_OPEN, encode_transaction_open(7, 0, 1, [(world.topic, 0)]))
    world.apply(CommandKind.DATA, encode_append(world.topic, 0, batch))
    assert world.kinds(10) == ["uncommitted"]
    world.apply(CommandKind.MARKER, encode_marker(7, 0, 1, world.now, commit=commit))
    world.commit(12, CommitDetail(((0, 12),)))
    assert world.kinds(10) == expected
    assert (world.trace(11).record, world.kinds(11)) == (None, []), "the marker is not a message"


@pytest.mark.parametrize(("reset", "expected"), [(False, ["done"]), (True, ["passed"])])
def test_the_first_commit_of_an_older_sdk(world: TracedPartition, reset: bool, expected: list[str]) -> None:
    world.own()
    world.commit(3, reset=reset)  # it sets reset if it started at the end or at a time
    assert world.kinds(1) == expected
