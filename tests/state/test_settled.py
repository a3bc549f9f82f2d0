"""Settled sets, compared with a plain set of offsets, and their snapshots."""

import random

import pytest

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_command, encode_data, encode_value
from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, Slot, TopicId, make_origin
from corgi.base.jobs.settlements import Cause
from corgi.base.records import encode_batch
from corgi.core.state.commands import encode_feature_level, encode_partition_open
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.queues.settled import FEW_RANGES, FULL, LEVEL_2_TRIES_MAX, PIECE, Settled, Try, settle
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer

pytestmark = pytest.mark.long


INBOX = TopicId(20)
KEY = SettledKey("app", INBOX, 0)


def test_settled_set_matches_a_plain_set() -> None:
    chance = random.Random(3)
    settled, plain, end = Settled(), set[int](), 3 * PIECE + 1000
    for step in range(1500):
        first = chance.randrange(end)
        stop = min(end, first + chance.choice([1, 1, 1, 5, 70, PIECE + 9]))
        settled = settle(settled, Settlement(((first, stop),)), Offset(end))
        plain.update(range(first, stop))
        if not step % 20:
            offset = chance.randrange(end)
            settled = settle(settled, Settlement(reopened=(offset,)), Offset(end))
            plain.discard(offset)
        if not step % 100:
            left = [offset for offset in range(end) if offset not in plain]
            assert list(settled.open_in(0, end)) == left
            assert settled.count_open(0, end) == len(left)
            assert settled.floor == (left[0] if left else end)
            assert all(settled.has(offset) == (offset in plain) for offset in range(0, end, 97))


def test_piece_that_short_ranges_complete_takes_no_space() -> None:
    holes = [PIECE + 2 * number for number in range(FEW_RANGES + 1)]
    end = Offset(2 * PIECE)
    settled = settle(Settled(), Settlement(((PIECE, end),)), end)
    settled = settle(settled, Settlement(reopened=tuple(holes)), end)
    settled = settle(settled, Settlement(tuple((offset, offset + 1) for offset in holes)), end)
    assert settled.pieces[1] is FULL


def test_settled_prefix_takes_no_space() -> None:
    settled = settle(Settled(), Settlement(((10, 5 * PIECE),)), Offset(6 * PIECE))
    assert sum(bits is FULL for bits in settled.pieces.values()) == 4
    settled = settle(settled, Settlement(((0, 10),)), Offset(6 * PIECE))
    assert settled == Settled(Offset(5 * PIECE))


def test_failed_message_is_tracked_until_settled() -> None:
    settled = settle(Settled(), Settlement(tries=((7, 5000, 2), (9, 0, 1))), Offset(10))
    assert settled.tries == {7: Try(5000, 2), 9: Try(0, 1)}
    settled = settle(settled, Settlement(((0, 8),), tries=((5, 1, 1), (9, 6000, 2))), Offset(10))
    assert settled.tries == {9: Try(6000, 2)}


@pytest.mark.parametrize(
    ("told", "code"),
    [
        (Settlement(((5, 11),)), "offset-out-of-range"),
        (Settlement(((5, 5),)), "invalid-argument"),
        (Settlement(((5, 7), (6, 8))), "invalid-argument"),
        (Settlement(((0, 2),), once=True), "checkpoint-moved"),
        (Settlement(((4, 5),), once=True), "checkpoint-moved"),
        (Settlement(reopened=(10,)), "offset-out-of-range"),
        (Settlement(joined=tuple([(str(number), 1) for number in range(1001)])), "overloaded"),
    ],
)
def test_invalid_settlement_is_refused(told: Settlement, code: str) -> None:
    settled = settle(Settled(), Settlement(((0, 1), (4, 5))), Offset(10))
    with pytest.raises(CorgiError) as refused:
        settle(settled, told, Offset(10), levels.QUEUES)
    assert refused.value.code == code


def test_a_full_retry_table_rejects_a_settlement_only_at_level_2(monkeypatch: pytest.MonkeyPatch) -> None:
    limit, end = LEVEL_2_TRIES_MAX, Offset(LEVEL_2_TRIES_MAX + 2)
    monkeypatch.setattr("corgi.core.state.queues.settled.TRIES_MAX", limit)
    full = settle(Settled(), Settlement(tries=tuple([(offset, 1, 1) for offset in range(limit)])), end)
    more = Settlement(done=((limit + 1, limit + 2),), tries=((0, 9, 2), (limit, 1, 1)))
    with pytest.raises(CorgiError, match="overloaded"):
        settle(full, more, end, levels.QUEUES)
    after = settle(full, more, end)
    assert (after.has(limit + 1), after.tries[0], limit in after.tries) == (True, Try(9, 2), False)


class Applied:
    """A state machine with helpers that apply commands to it."""

    def __init__(self, **config: str) -> None:
        self.machine = Machine(GroupId(1), 2)
        self.counter = 0
        self.apply(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.QUEUES))
        self.apply(CommandKind.PARTITION_OPEN, encode_partition_open(INBOX, [0], 1, config or {"queues": "true"}))
        batch = encode_batch([(b"user", b"hello", (), 1)] * 100)
        self.apply(CommandKind.DATA, encode_data([(INBOX, 0, batch)]))

    def apply(self, kind: CommandKind, body: bytes) -> int:
        self.counter += 1
        command = encode_command(kind, make_origin(1, 1), self.counter, self.counter, body)  # type: ignore[arg-type]
        [outcome] = self.machine.apply(Slot(self.machine.applied + 1), encode_value(1000, [command]))
        return outcome.error

    def settle(self, told: Settlement | None, *more: tuple[TopicId, int, bytes]) -> int:
        batch = encode_settlement(KEY, told, 1)
        return self.apply(CommandKind.DATA, encode_data([*more, (CHECKPOINTS, 1, batch)], [] if not more else GUARD))


GUARD = [(6, b"\x92\x00\x00")]  # the guard of an unfenced producer, which makes the command atomic


@pytest.mark.parametrize(("level", "holder"), [(levels.LEADER_GUARDS, 0), (levels.FENCED_WRITES, 77)])
def test_a_lock_names_its_holder_from_level_4_on_also_in_snapshots(level: levels.Level, holder: int) -> None:
    group = Applied()
    group.apply(CommandKind.FEATURE_LEVEL, encode_feature_level(level))
    group.settle(Settlement(tries=((5, 0, 1),), given=((6, 9000, 1),), holder=77))
    restorer, capture = Restorer(GroupId(1), 2), Capture(group.machine)
    for kind, buffers in capture.sections():
        restorer.take(kind, b"".join(map(bytes, buffers)))
    capture.end()
    restorer.finish()
    tries = restorer.state.settled.by_partition[INBOX, 0]["app"].tries
    assert tries == {5: Try(0, 1), 6: Try(9000, 1, holder)}
    assert [len(row) for _, row in tries.rows()] == [2, 2 + bool(holder)]


def with_cancelled_leases(level: levels.Level = levels.SETTLEMENT_FIELDS) -> Applied:
    group = Applied()
    group.apply(CommandKind.FEATURE_LEVEL, encode_feature_level(level))
    group.settle(Settlement(joined=(("gateway", 10_000),)))
    for offset in (3, 4):
        group.settle(Settlement(((offset, offset + 1),), cause=Cause.CANCELLATION, cancelled=((offset, 77),)))
    return group


@pytest.mark.parametrize("level", [levels.STEERED_JOBS, levels.LETTER_DEDUP_IDS, levels.SHARE_STARTS])
def test_start_is_in_snapshots_from_its_level(level: levels.Level) -> None:
    group = Applied()
    group.apply(CommandKind.FEATURE_LEVEL, encode_feature_level(level))
    group.settle(Settlement(((0, 1),), partitions=3))
    restorer = Restorer(GroupId(1), 2)
    capture = Capture(group.machine)
    for kind, buffers in capture.sections():
        restorer.take(kind, b"".join(map(bytes, buffers)))
    capture.end()
    restorer.finish()
    restored = restorer.state.settled.find(KEY)
    assert restored.created_ms == (1000 if level >= levels.LETTER_DEDUP_IDS else 0)
    assert restored.partitions == (3 if level >= levels.SHARE_STARTS else 0)


def test_cancelled_leases_are_in_snapshots_and_fingerprints() -> None:
    group = with_cancelled_leases()
    restorer = Restorer(GroupId(1), 2)
    capture = Capture(group.machine)
    for kind, buffers in capture.sections():
        restorer.take(kind, b"".join(map(bytes, buffers)))
    capture.end()
    restorer.finish()
    settled = restorer.state.settled.find(KEY)
    assert settled.cancelled == {3: 77, 4: 77}
    before = fingerprint(restorer.state)
    restorer.state.settled.put(KEY, settled._replace(cancelled={3: 77}))
    assert fingerprint(restorer.state) != before


def test_cancelled_leases_need_level_6() -> None:
    assert not with_cancelled_leases(levels.STEERED_JOBS).machine.settled.find(KEY).cancelled


@pytest.mark.parametrize(
    ("settlement", "remaining"),
    [
        (Settlement(((0, 9),)), [3, 4]),
        (Settlement(reopened=(3,)), [4]),
        (Settlement(((5, 6),), cause=Cause.CANCELLATION, cancelled=((5, 77),), cancelled_over=(4,)), [3, 5]),
        (Settlement(reset=0, cause=Cause.RESET), []),
        (Settlement(left=("gateway",)), []),
    ],
)
def test_cancelled_leases_end(settlement: Settlement, remaining: list[int]) -> None:
    group = with_cancelled_leases()
    assert group.settle(settlement) == 0
    assert list(group.machine.settled.find(KEY).cancelled) == remaining


def test_a_conditional_settlement_needs_every_lock() -> None:
    group = Applied()
    group.apply(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.FENCED_WRITES))
    group.settle(Settlement(((5, 6),), given=((6, 9000, 1),), holder=77))
    refused = BY_CODE["not-delivered"].number
    for end, holder, error in [(7, 78, refused), (8, 77, refused), (7, 77, 0), (7, 77, 0)]:
        assert group.settle(Settlement(((5, end),), holder=holder, if_locked=True)) == error


def test_a_settlement_is_a_record_in_the_log() -> None:
    group = Applied()
    assert group.settle(Settlement(((0, 5), (7, 8)), ((6, 9000, 1),), joined=(("worker", 10_000),))) == 0
    settled = group.machine.settled.find(KEY)
    assert settled is not None
    assert (settled.floor, settled.tries, settled.workers) == (5, {6: Try(9000, 1)}, {"worker": 10_000})
    assert group.settle(None) == BY_CODE["group-not-empty"].number
    assert group.settle(Settlement(left=("worker",))) == 0
    assert group.settle(None) == 0
    assert group.machine.settled.find(KEY) is None


def test_compacted_topics_refuse_settlements() -> None:
    assert Applied(cleanup="compact").settle(Settlement(((0, 5),))) == BY_CODE["invalid-argument"].number


def test_results_and_settlement_are_atomic() -> None:
    group = Applied()
    result = encode_batch([(b"user", b"result", (), 1)])
    assert group.settle(Settlement(((0, 1),), once=True), (INBOX, 0, result)) == 0
    assert group.machine.partitions[INBOX, 0].end == 101
    assert group.settle(Settlement(((0, 2),), once=True), (INBOX, 0, result)) == BY_CODE["checkpoint-moved"].number
    assert group.machine.partitions[INBOX, 0].end == 101
    settled = group.machine.settled.find(KEY)
    assert settled is not None
    assert settled.floor == 1


def test_deleted_messages_count_as_settled() -> None:
    group = Applied()
    group.settle(Settlement(((3, 4), (50, 51))))
    log = group.machine.partitions[INBOX, 0]
    log.start = Offset(50)
    group.settle(Settlement(((60, 61),)))
    settled = group.machine.settled.find(KEY)
    assert settled is not None
    assert settled.floor == 51


def test_at_level_2_a_new_set_keeps_a_start_below_the_log_start() -> None:
    """Release 0.2.0 raises the floor only with the next settlement, and its replicas must have the same state."""
    group = Applied()
    group.machine.partitions[INBOX, 0].start = Offset(50)
    group.settle(Settlement(start=10))
    assert group.machine.settled.find(KEY) == Settled(Offset(10))


def test_a_snapshot_holds_the_sets_of_its_slot() -> None:
    group = Applied()
    group.settle(Settlement(((0, 5), (7, 8)), ((6, 9000, 1),), joined=(("worker", 10_000),)))
    group.machine.take_appended()
    capture = Capture(group.machine)
    before = group.machine.settled.find(KEY)
    sections = capture.sections()
    taken = [next(sections)]
    group.settle(Settlement(((5, 99),)))
    taken += sections
    capture.end()
    restorer = Restorer(GroupId(1), 2)
    for kind, buffers in taken:
        restorer.take(kind, b"".join(map(bytes, buffers)))
    restorer.finish()
    assert restorer.state.settled.find(KEY) == before


def test_sets_count_in_the_fingerprint_of_a_state() -> None:
    group = Applied()
    group.settle(Settlement(((5, 6),), joined=(("worker", 10_000),)))
    before = fingerprint(group.machine)
    group.settle(Settlement(reopened=(5,)))
    assert fingerprint(group.machine) != before
