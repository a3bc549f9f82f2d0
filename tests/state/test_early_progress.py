"""Progress that a copy gets before its results is remembered, and a forced promotion takes it back."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from snapshot_support import joined, restore
from state_values import TOPIC, Driver

from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind
from corgi.base.mirroring import mirrors
from corgi.base.mirroring.job_state import GroupControls, JobEntry, Progress, Reclaimed
from corgi.base.mirroring.mirrors import CopiedCursor, MirrorEntry
from corgi.core.state.commands import Owner, encode_feature_level, encode_log_start, encode_owner, encode_partition_open
from corgi.core.state.consumers.cursors import CursorKey
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.mirroring import early_progress
from corgi.core.state.mirroring.copied_jobs import encode_copied_jobs
from corgi.core.state.mirroring.mirrored import encode_mirrored
from corgi.core.state.queues.settled import PIECE
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.core.state.snapshots.snapshot import Capture
from corgi.mirror.batches import empty_batch

END = 3 * PIECE
EDGES = [base + delta for base in range(0, END + 1, PIECE) for delta in (-2, -1, 0, 1, 2, 9) if 0 <= base + delta < END]
KEY = CursorKey("g", TOPIC, 0, 0)
SETTINGS = {"mirror_source": "corgi://primary:1", "queues": "true", "cleanup": "settled", "cleanup_groups": "g"}


class Standby(Driver):
    """A state machine with a mirrored partition that ends at END."""

    def __init__(self, level=levels.EARLY_PROGRESS):
        super().__init__()
        for _ in range(2):
            self.run(CommandKind.FEATURE_LEVEL, encode_feature_level(level))
        self.configure(1, {"mirror": "following"})
        batch = empty_batch(END - 1)
        self.run(CommandKind.MIRRORED, encode_mirrored([MirrorEntry(TOPIC, 0, 0, len(batch))], batch))

    def configure(self, version, settings):
        self.run(CommandKind.PARTITION_OPEN, encode_partition_open(TOPIC, [0], version, SETTINGS | settings))

    def promote(self, *, rewind=True):
        self.configure(2, {"mirror": "promoted"} | ({} if rewind else {mirrors.KEPT_PROGRESS: "true"}))

    @property
    def log(self):
        return self.machine.partitions[TOPIC, 0]

    @property
    def done(self):
        found = self.machine.settled.find(SettledKey("g", TOPIC, 0))
        return {offset for offset in EDGES if found.has(offset)}

    def append(self, *, is_whole):
        batch = empty_batch(self.log.end)
        entry = MirrorEntry(TOPIC, 0, self.log.end, len(batch), is_whole=is_whole)
        assert self.run(CommandKind.MIRRORED, encode_mirrored([entry], batch)).error == errors.OK

    def write(self, results, *items, checked_end=-1):
        entry = JobEntry(TOPIC, 0, self.log.mirror.jobs.round, 1, items, results=results, checked_end=checked_end)
        assert self.run(CommandKind.COPIED_JOBS, encode_copied_jobs([entry])).error == errors.OK

    def settle(self, results, offsets):
        self.write(results, *[Progress("g", offset, offset + 1, b"\1") for offset in offsets])

    def commit(self, results, *cursors):
        entry = MirrorEntry(TOPIC, 0, round=self.log.mirror.round, cursors=cursors, results=results)
        assert self.run(CommandKind.MIRRORED, encode_mirrored([entry], b"")).error == errors.OK


def at(offset, **fields):
    return CopiedCursor("g", 0, offset, **fields)


offsets = st.sets(st.sampled_from(EDGES))


@given(st.sampled_from(EDGES), offsets, st.sampled_from(EDGES), st.lists(offsets, max_size=3))
def test_promotion_restores_the_settlements_from_before_the_early_ones(floor, safe, early_floor, early):
    standby = Standby()
    standby.write("copied", Progress("g", 0, floor + 1, None))
    standby.settle("copied", safe)
    before = standby.done
    for some in early:
        standby.settle("missing", some)
        standby.write("missing", Progress("g", 0, early_floor + 1, None))
    standby.promote()
    assert standby.done == before


def test_scattered_unsettled_jobs_are_restored_exactly():
    standby = Standby()
    standby.write("copied", Progress("g", 0, PIECE, b"\xaa" * (PIECE // 8)))
    before = standby.machine.settled.find(SettledKey("g", TOPIC, 0))
    standby.settle("missing", [0])
    standby.promote()
    assert standby.machine.settled.find(SettledKey("g", TOPIC, 0)) == before


def test_jobs_beyond_the_limit_of_the_record_run_again(monkeypatch):
    monkeypatch.setattr(early_progress, "BITMAP_BYTES_MAX", 2)
    standby = Standby()
    standby.settle("copied", [1, 9, PIECE])
    standby.settle("missing", [0])
    standby.promote()
    assert standby.done == {1, 9}


@pytest.mark.parametrize(("later", "rewind", "kept"), [("", True, False), ("copied", True, True), ("", False, True)])
def test_progress_stays_if_its_results_arrive_or_the_promotion_keeps_it(later, rewind, kept):
    standby = Standby()
    standby.settle("copied", [0])
    standby.commit("copied", at(1, ranges=((5, 7),), metadata="safe"))
    for offset in (1, 2):
        standby.settle("missing", [offset])
        standby.commit("missing", at(10 * offset))
    standby.write(later)
    standby.commit(later)
    standby.promote(rewind=rewind)
    cursor = standby.machine.cursors.get(KEY)
    assert standby.done == ({0, 1, 2} if kept else {0})
    assert (cursor.offset, cursor.ranges, cursor.metadata) == ((20, (), "") if kept else (1, ((5, 7),), "safe"))


@given(offsets, st.lists(st.tuples(st.sampled_from(EDGES), st.booleans()), max_size=12))
def test_job_stays_settled_only_if_it_was_never_open_meanwhile(safe, changes):
    standby = Standby()
    standby.write("copied", Progress("g", 0, 1, None))
    standby.settle("copied", safe)
    always = standby.done
    for offset, is_settled in changes:
        standby.write("missing", Progress("g", offset, offset + 1, b"\1" if is_settled else b""))
        always &= standby.done
    standby.promote()
    assert standby.done == always


def test_promotion_restores_the_lowest_offset_after_a_reset():
    standby = Standby()
    standby.commit("copied", at(50))
    for offset in (60, 3, 70):
        standby.commit("missing", at(offset))
    standby.promote()
    assert standby.machine.cursors.get(KEY).offset == 3


def test_repeated_state_is_not_early():
    standby = Standby()
    for results in ("copied", "missing"):
        standby.settle(results, [0, 9])
    assert standby.log.mirror.early_jobs is None


def test_nothing_is_deleted_while_settlements_are_early():
    standby = Standby()
    standby.write("missing", Progress("g", 0, 9, None), Reclaimed(9, 9))
    standby.run(CommandKind.TRIM_SETTLED, encode_log_start([(TOPIC, 0, 9)]))
    assert standby.log.start == 0
    standby.write("copied")
    assert standby.log.start == 9


def test_nothing_is_deleted_after_a_change_of_cleanup():
    standby = Standby()
    standby.write("missing", Progress("g", 0, 9, None), Reclaimed(9, 9))
    standby.configure(2, {"mirror": "following", "cleanup": "delete"})
    assert not standby.log.settings.settling_groups
    standby.run(CommandKind.MIRRORED, encode_mirrored([MirrorEntry(TOPIC, 0, source_start=9)], b""))
    assert standby.log.start == 0


def test_promotion_never_moves_an_offset_forward():
    standby = Standby()
    standby.commit("copied", at(50))
    standby.commit("missing", at(60))
    standby.commit("", at(3))
    standby.promote()
    assert standby.machine.cursors.get(KEY).offset == 3


def test_consumer_group_without_an_earlier_offset_starts_at_the_beginning():
    standby = Standby()
    for offset in (5, 8):
        standby.commit("missing", at(offset))
    standby.promote()
    assert standby.machine.cursors.get(KEY).offset == 0


def test_offset_does_not_go_below_the_log_start():
    standby = Standby()
    standby.commit("copied", at(1, ranges=((3, 4), (12, 14))))
    standby.commit("missing", at(20))
    standby.write("", Reclaimed(9, 9))
    standby.promote()
    cursor = standby.machine.cursors.get(KEY)
    assert (cursor.offset, cursor.ranges) == (9, ((12, 14),))


def test_consumer_that_has_joined_without_committing_is_taken_back():
    standby = Standby()
    standby.commit("copied", at(1))
    standby.commit("missing", at(20))
    standby.run(CommandKind.OWNER, encode_owner(Owner("g", TOPIC, 0, 0, 1, "member")))
    assert standby.machine.cursors.get(KEY).member == "member"
    standby.promote()
    assert standby.machine.cursors.get(KEY).offset == 1


def test_deleted_consumer_groups_are_forgotten():
    standby = Standby()
    standby.commit("copied", at(1))
    standby.commit("missing", at(2))
    standby.commit("", at(-1))
    standby.write("missing", Progress("g", 0, 9, None), GroupControls("g", None))
    assert not standby.log.mirror.early_jobs.settled
    assert standby.log.mirror.early_offsets is None


def test_early_progress_survives_a_snapshot():
    standby = Standby()
    standby.commit("copied", at(1, ranges=((5, 7),)))
    standby.commit("missing", at(20))
    standby.write("copied", Progress("g", 9, 10, b"\1"), Progress("g", PIECE, 2 * PIECE, None))
    standby.write("missing", Progress("g", 1, 2, b"\1"), Reclaimed(0, 0), checked_end=END)
    restored = restore(joined(list(Capture(standby.machine).sections())), group=3)
    assert restored.partitions[TOPIC, 0].mirror == standby.log.mirror
    assert fingerprint(restored) == fingerprint(standby.machine)


def test_earlier_level_stores_nothing_new():
    level = levels.STANDBY_JOBS
    standby = Standby(level)
    standby.commit("copied", at(1))
    standby.commit("missing", at(2))
    standby.settle("missing", [0])
    standby.write("missing", checked_end=END)
    standby.append(is_whole=False)
    assert len(standby.log.mirror.stored()) == 10


@pytest.mark.parametrize(
    ("results", "checked_end", "gap_end"),
    [("", END, END), ("missing", END, END), ("copied", END - 1, END), ("copied", END, 0), ("copied", -1, -1)],
)
def test_gaps_are_assumed_until_a_mirror_confirms_the_whole_copy(results, checked_end, gap_end):
    standby = Standby()
    standby.write(results, checked_end=checked_end)
    assert standby.log.mirror.gap_end == gap_end


def test_gap_stays_until_a_cut_that_includes_it_is_confirmed():
    standby = Standby()
    standby.write("copied", checked_end=END)
    standby.append(is_whole=True)
    assert standby.log.mirror.gap_end == 0
    standby.append(is_whole=False)
    standby.append(is_whole=True)
    for results, checked_end in [("copied", END + 1), ("missing", END + 3), ("", END + 3)]:
        standby.write(results, checked_end=checked_end)
        assert standby.log.mirror.gap_end == END + 2
    standby.write("copied", checked_end=END + 2)
    assert standby.log.mirror.gap_end == 0


def test_mirror_of_an_earlier_release_makes_gaps_unknown():
    standby = Standby()
    standby.write("copied", checked_end=END)
    standby.write("")
    standby.append(is_whole=False)
    assert standby.log.mirror.gap_end == -1
