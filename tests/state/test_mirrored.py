"""The MIRRORED command."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from snapshot_support import joined, restore
from state_values import TOPIC, Driver, batch

from corgi.base import errors, levels
from corgi.base.batches.batch import HEADER
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS, Offset
from corgi.base.mirroring.mirrors import CopiedCursor, MirrorEntry, MirrorReport
from corgi.broker.topics.retention import due
from corgi.core.state.commands import Owner, encode_feature_level, encode_owner, encode_partition_open
from corgi.core.state.consumers.cursors import CursorKey, encode_checkpoint
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.mirroring.mirrored import encode_mirrored, holds_batches
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.snapshots.snapshot import Capture

KEY = CursorKey("g", TOPIC, 0, 0)


def at(base: int, span: int = 1, count: int | None = None, *, attributes: int = 0, producer: int = -1) -> bytes:
    return HEADER.pack(
        base, 49, -1, 2, 0, attributes, span - 1, 0, 0, producer, -1, -1, span if count is None else count
    )


class Copy(Driver):
    """A state machine with the mirrored partitions 0 and 1."""

    def __init__(self, level: levels.Level = levels.MIRRORS, **settings: str) -> None:
        super().__init__()
        self.run(CommandKind.FEATURE_LEVEL, encode_feature_level(level))
        self.open(1, mirror="following", **settings)

    def open(self, version: int, **settings: str) -> None:
        self.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0, 1], version, settings))

    @property
    def log(self) -> PartitionLog:
        return self.machine.partitions[TOPIC, 0]

    def write(self, *batches: bytes, now_ms: int = 0, **fields: Any) -> int:
        data = b"".join(batches)
        entry = MirrorEntry(TOPIC, 0, **{"end": self.log.end, "length": len(data), **fields})
        (outcome,) = self.apply(self.command(CommandKind.MIRRORED, encode_mirrored([entry], data)), timestamp_ms=now_ms)
        return outcome.error

    def commit(self, offset: int, **fields: Any) -> int:
        assert self.log.mirror is not None
        assert not self.write(round=self.log.mirror.round, cursors=(CopiedCursor("g", 0, offset, **fields),))
        return self.machine.cursors.get(KEY).offset

    def spans(self) -> list[tuple[int, int]]:
        return [(entry.base_offset, entry.records) for entry in map(self.log.entry, range(self.log.count))]


@given(st.lists(st.tuples(st.integers(0, 3) | st.just(2**33), st.integers(1, 4)), min_size=1, max_size=12), st.data())
def test_the_index_finds_every_offset_among_gaps(shape: list[tuple[int, int]], data: st.DataObject) -> None:
    copy, expected, end = Copy(), [], 0
    for gap, span in shape:
        assert not copy.write(at(end + gap, span))
        expected.append((end + gap, span))
        end += gap + span
    start = data.draw(st.integers(0, end))
    copy.write(source_start=start)
    expected = [(base, span) for base, span in expected if base + span > start]
    assert (copy.spans(), copy.log.start, copy.log.end) == (expected, start, end)
    for offset in {edge for base, span in expected for edge in (base - 1, base, base + span - 1, base + span)}:
        assert copy.log.find(Offset(max(offset, start))) == sum(
            base + span <= max(offset, start) for base, span in expected
        )


def test_a_gap_after_a_full_block() -> None:
    copy = Copy()
    copy.write(*map(at, range(2048)))
    copy.write(at(3000), at(3001))
    assert copy.spans()[2047:] == [(2047, 1), (3000, 1), (3001, 1)]


@pytest.mark.parametrize("end", [-1, 0, 3])
def test_batches_need_the_current_end(end: int) -> None:
    copy = Copy()
    copy.write(at(0, 2))
    assert copy.write(at(5), end=end) == errors.MIRROR_CONFLICT
    assert copy.spans() == [(0, 2)]


@pytest.mark.parametrize(
    "bad",
    [at(1), at(9) + at(9), at(9, 1, 2), at(9, 0), at(9, producer=7), at(9, attributes=0x10), at(9, attributes=0x20),
     at(9, attributes=5), at(2**62), at(9)[:-1], at(9) + b"x"],
    ids=range(11),
)  # fmt: skip
def test_an_invalid_batch_stores_nothing_of_its_entry(bad: bytes) -> None:
    copy = Copy()
    assert copy.write(at(2), bad) == errors.CORRUPT_BATCH
    assert (copy.log.end, copy.log.count) == (0, 0)


@pytest.mark.parametrize(
    "body", [b"", b"\0\0\0\0", b"\0\0\0\x09x", encode_mirrored([], b""), encode_mirrored([MirrorEntry(16, 0)], b"x")]
)
def test_a_malformed_command_is_refused(body: bytes) -> None:
    assert Copy().run(CommandKind.MIRRORED, body).error == errors.INVALID_ARGUMENT


def test_entries_are_independent() -> None:
    copy = Copy()
    entries = [MirrorEntry(TOPIC, 0, 4, 61), MirrorEntry(TOPIC, 1, 0, 61), MirrorEntry(TOPIC, 2)]
    outcome = copy.run(CommandKind.MIRRORED, encode_mirrored(entries, at(4) + at(7)))
    assert not outcome.error
    assert outcome.appends == ((errors.MIRROR_CONFLICT, 0), (0, 8), (errors.PARTITION_NOT_OPEN, -1))


def test_the_command_needs_its_feature_level() -> None:
    assert Copy(levels.Level(3)).write(at(0)) == errors.BY_CODE["unsupported-version"].number


def test_promotion_swaps_the_writers() -> None:
    copy = Copy()
    copy.write(at(4))
    assert copy.append(0, batch())[0] == errors.TOPIC_MIRRORED
    copy.open(2, mirror="promoted")
    assert copy.write(at(5)) == copy.write(source_start=5) == errors.MIRROR_FENCED
    assert copy.append(0, batch()) == (0, 5)
    copy.open(1, mirror="following")  # a delayed command
    assert copy.write(at(6)) == errors.MIRROR_FENCED


def test_retention_waits_for_the_promotion() -> None:
    copy = Copy(retention_ms="1")
    copy.write(at(0, 3))
    assert due(copy.log, 10**6) == 0
    copy.open(2, mirror="promoted", retention_ms="1")
    assert due(copy.log, 10**6) == 3


def test_a_stop_is_permanent_and_a_problem_is_not() -> None:
    copy = Copy()
    copy.write(problem="away")
    assert not copy.write(at(0), source_end=1)
    assert copy.log.mirror is not None
    assert copy.log.mirror.problem == ""
    copy.write(problem="truncated", stop=True)
    copy.write(source_end=9)
    assert copy.write(at(1)) == errors.MIRROR_CONFLICT
    assert (copy.log.mirror.problem, copy.log.mirror.stopped) == ("truncated", True)


def test_the_time_of_completeness_moves_only_without_lag() -> None:
    copy, times = Copy(), []
    for now_ms, source_end in ((10, 3), (20, 3), (30, 3), (40, 9)):
        copy.write(at(copy.log.end), source_end=source_end, now_ms=now_ms)
        assert copy.log.mirror is not None
        times.append(copy.log.mirror.complete_ms)
    assert times == [10, 10, 30, 30]


def test_a_cursor_follows_both_ways_up_to_the_end() -> None:
    copy = Copy()
    copy.write(at(0, 10))
    assert [copy.commit(offset) for offset in (4, 2, 99, -1)] == [4, 2, 10, 10]
    copy.commit(1, ranges=((3, 5), (8, 20), (30, 31)))
    assert copy.machine.cursors.get(KEY).ranges == ((3, 5), (8, 10))


def test_a_cursor_that_was_moved_here_only_goes_forward() -> None:
    copy = Copy()
    copy.write(at(0, 10))
    copy.commit(2)
    copy.machine.cursors.put(KEY, copy.machine.cursors.move(KEY, (0, ""), (6, (), ""), Offset(10), 0))
    assert [copy.commit(offset) for offset in (3, 7)] == [6, 7]


def test_a_cursor_with_a_new_owner_is_skipped() -> None:
    copy = Copy()
    copy.write(at(0, 10))
    copy.commit(2)
    copy.run(CommandKind.OWNER, encode_owner(Owner("g", TOPIC, 0, 0, 1, "member")))
    assert [copy.commit(5), copy.commit(5, owner_epoch=1)] == [2, 5]


def test_cursors_of_an_earlier_round_are_refused() -> None:
    copy = Copy()
    copy.write(at(0, 10))
    copy.commit(8)
    assert copy.write(round=0, cursors=(CopiedCursor("g", 0, 3),)) == errors.MIRROR_CONFLICT
    assert copy.machine.cursors.get(KEY).offset == 8


def test_only_batches_count_as_messages_on_a_full_disk() -> None:
    assert holds_batches(encode_mirrored([MirrorEntry(TOPIC, 0, 0, 61)], at(0)))
    assert not holds_batches(encode_mirrored([MirrorEntry(TOPIC, 0, source_start=5)], b""))


def test_a_snapshot_keeps_gaps_and_progress() -> None:
    copy = Copy()
    copy.write(at(5, 3), at(20, 1, 0), epoch=7, source_start=6, source_end=30, now_ms=5)
    copy.commit(7)
    copy.machine.take_appended()
    restored = restore(joined(list(Capture(copy.machine).sections())), group=3)
    assert fingerprint(restored) == fingerprint(copy.machine)
    assert restored.partitions[TOPIC, 0].mirror == copy.log.mirror


OBSERVED = {"source_start": 9, "source_end": 10, "open_end": 15, "report": MirrorReport("m"), "now_ms": 5}


@pytest.mark.parametrize(("cleanup", "skipped"), [({}, 8), ({"cleanup": "settled", "cleanup_groups": "g"}, 0)])
def test_observations_are_kept_in_a_snapshot(cleanup: dict[str, str], skipped: int) -> None:
    copy = Copy(levels.MIRROR_STATUS, **cleanup)
    copy.write(at(0))
    copy.write(at(9), **OBSERVED)
    copy.machine.take_appended()
    restored = restore(joined(list(Capture(copy.machine).sections())), group=3).partitions[TOPIC, 0].mirror
    assert restored == copy.log.mirror
    assert (restored.seen.skipped, restored.seen.open_end, restored.seen.report) == (skipped, 15, MirrorReport("m"))


def test_first_copy_of_a_trimmed_partition_skips_nothing() -> None:
    copy = Copy(levels.MIRROR_STATUS)
    copy.write(at(9), **OBSERVED)
    assert copy.log.mirror.seen.skipped == 0


def test_a_transaction_is_timed_while_the_stable_offset_stays() -> None:
    copy, since = Copy(levels.MIRROR_STATUS), []
    for now_ms, stable, end in ((1, 0, 3), (2, 0, 4), (3, 2, 4), (4, 4, -1)):
        copy.write(source_end=stable, open_end=end, now_ms=now_ms * 10**6)
        since.append(copy.log.mirror.seen.open_ms // 10**6)
    assert since == [1, 1, 3, 0]


def test_level_4_stores_no_observations() -> None:
    copy = Copy()
    copy.write(at(0))
    copy.write(at(9), **OBSERVED)
    assert len(copy.log.mirror.stored()) == 8


def test_promotion_restarts_the_idle_times():
    copy = Copy(levels.NEWEST)
    copy.machine.consumer_groups.idle_from_ms = -1
    copy.open(2, mirror="following", retention_ms="1")
    assert copy.machine.consumer_groups.idle_from_ms == -1
    copy.open(3, mirror="promoted")
    assert copy.machine.consumer_groups.idle_from_ms == copy.machine.elapsed_ms


@pytest.mark.parametrize("level", [8, 9])
def test_copy_forgets_the_versions_of_deleted_cursors(level):
    copy = Copy(level)
    assert not copy.write(round=0, cursors=tuple([CopiedCursor(name, 0, 0) for name in "abc"]))
    deletion = encode_checkpoint(CursorKey("a", TOPIC, 0, 0), None, 1)
    assert not copy.run(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, deletion)])).error
    assert not copy.write(round=1, cursors=(CopiedCursor("b", 0, -1),))
    assert copy.log.mirror.copied == {"0/c": 1}
