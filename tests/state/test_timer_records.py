"""Replicated timers: each is set once and ends once, is rolled back completely, and is preserved by snapshots."""

import msgspec
import pytest

from corgi.base import levels
from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import ANY_WRITER, Buffer, CommandKind, encode_command, encode_data, encode_value
from corgi.base.errors import BY_NUMBER
from corgi.base.ids import DELAY, GroupId, Offset, Slot, TopicId, make_origin
from corgi.base.limits import CLOCK_STEP_MS, LEVEL_3_REMEMBERED_MS, REMEMBERED_MS
from corgi.base.records import encode_batch, encode_placeholder, read_batch
from corgi.core.state.commands import encode_feature_level, encode_partition_open, guard_producer_at
from corgi.core.state.data_records import data_record
from corgi.core.state.delays import dedup
from corgi.core.state.delays import timers as module
from corgi.core.state.delays.dedup import DedupEntry
from corgi.core.state.delays.timer_table import Timer
from corgi.core.state.delays.timers import encode_ended, encode_timer, message_of
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.legacy_log_time import set_time_back
from corgi.core.state.machine import Machine
from corgi.core.state.retry_horizon import TICK_MS, TICKS
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer
from corgi.core.state.snapshots.snapshot_sections import SectionKind
from whole_node import lines

pytestmark = pytest.mark.long


ORDERS = TopicId(20)
DAY_MS = 86_400_000
WHOLE = [guard_producer_at(0, 0)]
MESSAGE = encode_batch([(b"key", b"later", (), 5)])


class Group:
    """One Paxos group at the newest level, with a topic of one partition."""

    def __init__(self, *, level: int = levels.NEWEST) -> None:
        self.machine = Machine(GroupId(0), 1)
        self.slot = 0
        self.now_ms = self._applied_ms = 1_000
        self.step_ms = 0  # how far the date has stepped, without time passing
        if level > levels.FIRST:
            self.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.Level(level)))
        self.run(CommandKind.PARTITION_OPEN, encode_partition_open(ORDERS, [0], 0, {}))

    def run(self, kind: CommandKind, body: Buffer) -> str:
        """Apply a command. Return its error code, that of its first failed append, or "" on success."""
        self.slot += 1
        command = encode_command(kind, make_origin(1, 1), self.slot, self.slot, body)
        passed_ms, self._applied_ms = max(self.now_ms - self._applied_ms, 0), self.now_ms
        value = encode_value(self.now_ms + self.step_ms, [command], passed_ms, ANY_WRITER)
        [outcome] = self.machine.apply(Slot(self.slot), value)
        error = outcome.error or next((one.error for one in outcome.appends if one.error), 0)
        return BY_NUMBER[error].code if error else ""

    def set(self, *ids: bytes, due_ms: int = 9_000, after: bytes = b"") -> str:
        batches = [encode_timer(id_, due_ms, ORDERS, 0, MESSAGE, self.now_ms, after) for id_ in ids]
        return self.run(CommandKind.DATA, encode_data([(DELAY, 0, batch) for batch in batches]))

    def release(self, *ids: bytes, cancelled: bool = False) -> str:
        appends: list[tuple[TopicId, int, Buffer]] = [] if cancelled else [(ORDERS, 0, MESSAGE) for _ in ids]
        over = encode_ended(list(ids), self.now_ms, cancelled=cancelled)
        return self.run(CommandKind.DATA, encode_data([*appends, (DELAY, 0, over)], WHOLE))

    def take_id(self, number: int) -> str:
        record = data_record(DedupEntry(number.to_bytes(16), bytes(12), 0))
        return self.run(CommandKind.DATA, encode_data([(ORDERS, 0, MESSAGE)], records=[record]))

    def keep_busy(self, ms: int) -> None:
        """Let time pass, with a refused timer command every ten seconds."""
        for _ in range(ms // 10_000):
            self.release(b"unknown")
            self.now_ms += 10_000

    def sections(self) -> list[tuple[int, bytes]]:
        self.machine.take_appended()
        capture = Capture(self.machine)
        sections = [(kind, b"".join(map(bytes, buffers))) for kind, buffers in capture.sections()]
        capture.end()
        return sections

    def restore(self, sections: list[tuple[int, bytes]]) -> None:
        restorer = Restorer(GroupId(0), 1)
        for section in sections:
            restorer.take(*section)
        restorer.finish()
        self.machine = Machine(GroupId(0), 1)
        restorer.adopt_into(self.machine)

    @property
    def published(self) -> int:
        return self.machine.partitions[ORDERS, 0].end


def test_a_timer_publishes_its_message_once() -> None:
    group = Group()
    assert group.set(b"one") == ""
    assert (group.machine.timers.by_id.get(b"one"), group.published) == (Timer(Offset(0), 9_000, ORDERS, 0), 0)
    assert group.release(b"one") == ""
    assert (len(group.machine.timers.by_id), group.published) == (0, 1)
    assert group.release(b"one") == "unsettled"
    assert group.published == 1


def test_release_with_a_finished_timer_is_refused_whole() -> None:
    group = Group()
    group.set(b"one", b"two")
    assert group.release(b"one", cancelled=True) == ""
    assert group.release(b"two", b"one") == "unsettled"
    assert (list(group.machine.timers.by_id), group.published) == ([b"two"], 0)
    assert group.machine.timers.history.cancelled(b"one")
    assert b"two" not in group.machine.timers.history
    assert group.release(b"two") == ""


def test_repeated_request_sets_no_new_timer() -> None:
    group = Group()
    group.set(b"one")
    assert group.set(b"one") == "unsettled"
    group.release(b"one")
    assert group.set(b"one") == "unsettled"
    group.keep_busy(REMEMBERED_MS)
    assert group.set(b"one") == "", "the ID has expired from the history"


@pytest.mark.parametrize(("level", "expected"), [(3, ""), (4, "unsettled")])
def test_a_retry_after_a_clock_step_sets_no_new_timer_from_level_4_on(level: int, expected: str) -> None:
    group = Group(level=level)
    group.set(b"one")
    group.release(b"one")
    group.now_ms += CLOCK_STEP_MS + 30_000
    assert group.set(b"one") == expected


@pytest.mark.parametrize("steps_ms", [(CLOCK_STEP_MS, CLOCK_STEP_MS), (DAY_MS,), (DAY_MS, DAY_MS)])
@pytest.mark.parametrize("busy_ms", [0, 200_000, 210_000, 220_000])
@pytest.mark.parametrize("level", [levels.LONGER_HISTORY, levels.NEWEST])
def test_retries_are_recognised_after_clock_steps_of_any_size(
    level: int, steps_ms: tuple[int, ...], busy_ms: int
) -> None:
    group = Group(level=level)
    group.keep_busy(busy_ms)
    assert [group.set(b"one"), group.release(b"one"), group.take_id(0)] == [""] * 3
    group.keep_busy(30_000)
    for step_ms in steps_ms:
        group.step_ms += step_ms
        group.keep_busy(10_000)
    group.restore(group.sections())
    assert not any(map(group.take_id, range(1, 50)))
    assert [group.set(b"one"), group.take_id(0)] == ["unsettled", "duplicate"]


def test_history_expires_after_log_time_was_set_back() -> None:
    group = Group(level=levels.LONGER_HISTORY)
    group.now_ms = DAY_MS
    assert [group.set(b"one"), group.release(b"one")] == ["", ""]
    group.now_ms = 5_000
    set_time_back(group.machine, group.now_ms)
    assert group.set(b"one") == "unsettled"
    group.keep_busy(REMEMBERED_MS)
    assert group.set(b"one") == ""


def test_full_table_of_claims_is_kept_through_a_clock_step_and_then_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dedup, "IDS_MAX", 2)
    group = Group(level=levels.LONGER_HISTORY)
    assert [group.take_id(number) for number in range(3)] == ["", "", "too-many-dedup-ids"]
    group.now_ms += DAY_MS
    assert [group.take_id(2), group.take_id(0)] == ["too-many-dedup-ids", "duplicate"]
    for _ in range(TICKS):
        group.now_ms += TICK_MS
        result = group.take_id(2)
    assert result == ""


def test_full_tables_are_freed_by_elapsed_time_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TIMERS_MAX", 1)
    monkeypatch.setattr(dedup, "IDS_MAX", 1)
    group = Group()
    assert [group.set(b"1"), group.release(b"1"), group.take_id(1)] == [""] * 3
    for _ in range(2 * TICKS):
        group.step_ms += DAY_MS
        assert [group.set(b"2"), group.take_id(2)] == ["overloaded", "too-many-dedup-ids"]
    group.step_ms = 0
    group.now_ms += 2 * REMEMBERED_MS
    assert [group.set(b"2"), group.take_id(2)] == ["", ""]


def test_timer_count_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TIMERS_MAX", 3)
    group = Group(level=levels.LONGER_HISTORY)
    assert group.set(b"1", b"2", b"3") == ""
    assert group.set(b"4") == "overloaded"
    assert group.release(b"1") == ""
    assert group.set(b"4") == "overloaded", "remembered IDs count towards the limit"
    for _ in range(TICKS - 1):
        group.now_ms += DAY_MS
        assert [group.set(b"4"), group.set(b"1")] == ["overloaded", "unsettled"], "the clock may have stepped"
    group.now_ms += TICK_MS
    assert group.set(b"4") == ""


def test_split_batch_advances_its_producer_atomically(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TIMERS_MAX", 2)
    group = Group()

    def send(sequence: int, *ids: bytes) -> str:
        whole = encode_batch([(b"k", b"v", (), 5)] * 3, producer_id=7, producer_epoch=0, base_sequence=sequence)
        timers = [(DELAY, 0, encode_timer(id_, 9_000, ORDERS, 0, MESSAGE, 5)) for id_ in ids]
        parts = [(ORDERS, 0, encode_placeholder(parse_header(whole))), (ORDERS, 0, MESSAGE), *timers]
        return group.run(CommandKind.DATA, encode_data(parts, WHOLE))

    def state() -> tuple[int, list[bytes], int]:
        producer = group.machine.partitions[ORDERS, 0].producers.get(7)
        return group.published, list(group.machine.timers.by_id), producer.next_sequence if producer else -1

    assert (send(0, b"1", b"2", b"3"), state()) == ("overloaded", (0, [], -1))
    assert (send(3, b"1"), state()) == ("out-of-order-sequence", (0, [], -1))
    assert (send(0, b"1"), state()) == ("", (1, [b"1"], 3))
    assert (send(0, b"other"), state()) == ("", (1, [b"1"], 3)), "a duplicate of the previous batch"
    assert (send(3, b"2", b"3"), state()) == ("overloaded", (1, [b"1"], 3))
    assert (send(3, b"2"), state()) == ("", (2, [b"1", b"2"], 6))


def test_header_without_records_is_refused() -> None:
    take_id = encode_placeholder(parse_header(encode_batch([(b"k", b"v", (), 5)], producer_id=7, base_sequence=0)))
    assert Group().run(CommandKind.DATA, encode_data([(ORDERS, 0, take_id)])) == "corrupt-batch"
    assert (
        Group(level=levels.FIRST).run(CommandKind.DATA, encode_data([(ORDERS, 0, take_id)], WHOLE)) == "corrupt-batch"
    )


def test_an_older_cluster_knows_no_timers() -> None:
    group = Group(level=levels.FIRST)
    assert group.set(b"one") == ""
    assert not group.machine.timers.by_id


@pytest.mark.parametrize("level", [levels.DELAYS, levels.NEWEST])
def test_a_replica_that_starts_from_a_snapshot_behaves_the_same(level: int) -> None:
    twins = Group(level=level), Group(level=level)
    remembered_ms = REMEMBERED_MS if level == levels.NEWEST else LEVEL_3_REMEMBERED_MS
    ids = [b"%d" % number for number in range(3_000)]
    for group in twins:
        group.set(*ids)
        group.set(b"far", due_ms=2**53)
        group.release(*ids[:500])
        group.keep_busy(remembered_ms // 2)
        group.release(*ids[500:600])
        group.keep_busy(remembered_ms // 2)
        group.release(ids[600], cancelled=True)  # the first 500 have expired, but are not freed yet
    twins[1].restore(twins[1].sections())
    for group in twins:
        assert [group.set(ids[number]) for number in (499, 500, 600, 601)] == ["", *["unsettled"] * 3]
        assert group.release(*ids[601:], b"far") == ""
    assert fingerprint(twins[0].machine) == fingerprint(twins[1].machine)


def test_below_level_three_a_snapshot_has_the_format_of_the_previous_release() -> None:
    group = Group(level=levels.DELAYS)
    group.set(b"one", b"two")
    group.release(b"two", cancelled=True)
    assert [msgspec.msgpack.decode(body) for kind, body in group.sections() if kind == SectionKind.TIMERS] == [
        [[[b"one", [0, 9_000, ORDERS, 0]]], []],
        [[], [[b"two", [1_000, True]]]],
    ]


def test_work_does_not_grow_with_the_number_of_timers() -> None:
    def costs(count: int) -> list[float]:
        group, ids = Group(), [b"%06d" % number for number in range(2 * count)]
        group.set(*ids)
        group.release(*ids[:count])
        group.now_ms += 1
        group.release(ids[-1])
        restore = lines(lambda: group.restore(group.sections()))[0]
        group.now_ms -= 1
        group.keep_busy(REMEMBERED_MS)
        return [restore, lines(lambda: group.set(b"one more"))[0]]

    for few, many in zip(costs(500), costs(5_000), strict=True):
        assert many < 2 * few


def test_a_timer_is_stored_only_after_its_predecessor() -> None:
    group = Group()
    assert group.set(b"two", after=b"one") == "out-of-order-sequence"
    assert group.set(b"one") == ""
    assert group.set(b"two", after=b"one", due_ms=8_999) == "out-of-order-sequence"
    assert group.set(b"two", after=b"one") == ""
    group.release(b"one", b"two")
    assert group.set(b"three", after=b"two") == ""
    assert Group(level=levels.DELAYS).set(b"two", after=b"one") == "", "the previous release ignores the header"


def test_released_message_is_unchanged() -> None:
    (record,) = read_batch(encode_timer(b"id", 7, ORDERS, 3, MESSAGE, 1))
    assert record.value is not None
    assert message_of(record.value) == MESSAGE
