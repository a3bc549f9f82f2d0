"""Settlements record why the jobs of a ``results_group`` have ended (ADR 89)."""

import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st
from restarting_driver import RestartingDriver
from state_values import TOPIC

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS
from corgi.base.jobs.settlements import Cause
from corgi.base.records import encode_batch
from corgi.core.state.commands import encode_feature_level, encode_log_start, guard_producer_at
from corgi.core.state.mirroring import job_changes
from corgi.core.state.queues import ending_ranges, job_endings
from corgi.core.state.queues.ending_ranges import ENTRIES_MAX, MARKS, NO_ENDINGS, EndingRanges, Reason, with_entries
from corgi.core.state.queues.settlement_records import Examination, SettledKey, Settlement, encode_settlement

SIZE = 60
OPEN = None
spans = st.lists(st.integers(0, SIZE), unique=True, min_size=2, max_size=12).map(sorted)
updates = st.tuples(spans, st.sampled_from([Reason.NONE, Reason.RESULT, Reason.DEAD]))


class Queue(RestartingDriver):
    def __init__(self, messages=6, level=levels.NEWEST):
        super().__init__(level, queues="true", results_group="workers")
        batch = encode_batch([(b"k", b"", (), 0)])
        assert self.code(CommandKind.DATA, encode_data([(TOPIC, 0, batch)] * messages)) == "ok"

    def record(self, settlement, group="workers"):
        return CHECKPOINTS, 3, encode_settlement(SettledKey(group, TOPIC, 0), settlement, 0, self.machine.level)

    def settle(self, *done, group="workers", **fields):
        assert self.code(CommandKind.DATA, encode_data([self.record(Settlement(done, **fields), group)])) == "ok"

    def trim(self, start):
        assert self.code(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, start)])) == "ok"

    def reasons(self):
        self.restart()
        return [self.machine.ending_of(self.log, offset) for offset in range(self.log.end)]


@given(st.lists(updates, max_size=12))
def test_ranges_equal_a_list_and_a_standby_follows_them(steps):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ending_ranges, "CHUNK_ENTRIES", 4)
        endings, naive = NO_ENDINGS, [Reason.NONE] * (SIZE + 1)
        sent, standby = EndingRanges((), 0), NO_ENDINGS.marked([(5, 9, MARKS[Reason.PURGED])])
        for bounds, reason in steps:
            runs = [(first, end, MARKS[reason]) for first, end in zip(bounds[::2], bounds[1::2], strict=False)]
            endings = endings.marked(runs)
            for first, end, _ in runs:
                naive[first:end] = [reason] * (end - first)
            for item in job_changes._ending_changes("g", sent, endings):
                standby = with_entries(standby, item.endings, item.endings_end)
            sent = endings
            for one in (endings, standby):
                assert [one.at(offset).reason for offset in range(SIZE + 1)] == naive
                assert [mark.reason for first, end, mark in one.runs_in(3, 50) for _ in range(first, end)] == naive[
                    3:50
                ]
                assert one.size == sum(len(chunk.marks) for chunk in one.chunks)


@pytest.mark.long
def test_million_alternating_endings_stay_within_the_bound():
    endings = NO_ENDINGS
    for first in range(0, 1_000_000, 10_000):
        for parity, reason in enumerate((Reason.CANCELLED, Reason.NO_RESULT)):
            endings = endings.marked([(at, at + 1, MARKS[reason]) for at in range(first + parity, first + 10_000, 2)])
            assert endings.size <= ENTRIES_MAX
    assert sum(sys.getsizeof(part) for chunk in endings.chunks for part in (chunk, *chunk)) < 2.5 * 2**20
    assert [endings.at(at).reason for at in (0, 900_000, 999_999, 1_000_000)] == [
        Reason.FORGOTTEN,
        Reason.CANCELLED,
        Reason.NO_RESULT,
        Reason.NONE,
    ]


def test_each_settlement_records_its_reason():
    queue = Queue(10)
    queue.settle(start=1)
    queue.settle((1, 2), once=True, stores_outcomes=True)
    queue.settle((2, 4), why=((3, "broken"),))
    queue.settle((4, 5), once=True, why=((4, "broken"),), stores_outcomes=True)
    queue.settle(examination=Examination(5, 7, b"\1", queue.log.version))
    queue.settle((6, 7), cause=Cause.CANCELLATION)
    queue.settle((0, 8), cause=Cause.PURGE)
    queue.settle(reset=9, cause=Cause.RESET)
    names = "LATE_START RESULT NO_RESULT DEAD_WITHOUT_ERROR DEAD FILTERED CANCELLED PURGED RESET"
    assert queue.reasons() == [*[Reason[name] for name in names.split()], OPEN]


def test_retention_ends_jobs_before_the_consumer_group_exists():
    queue = Queue(3)
    queue.trim(2)
    assert not queue.machine.settled.by_partition
    queue.settle((0, 1))  # by a handler that was still running
    assert queue.reasons() == [Reason.RETENTION, Reason.RETENTION, OPEN]


def test_reset_and_retention_keep_the_ending_of_a_reopened_job():
    queue = Queue(3)
    queue.settle((0, 3))
    assert queue.code(CommandKind.DATA, encode_data([queue.record(None)])) == "ok"
    assert queue.reasons() == [OPEN] * 3
    queue.trim(1)
    queue.settle(reset=2, cause=Cause.RESET)
    queue.settle((2, 3), cause=Cause.PURGE)
    assert queue.reasons() == [Reason.NO_RESULT, Reason.NO_RESULT, Reason.PURGED]


def test_result_gets_a_mark_only_when_it_is_reopened():
    queue = Queue(3)
    queue.settle((0, 1), (2, 3), once=True, stores_outcomes=True)
    assert not queue.machine.settled.endings
    assert queue.reasons() == [Reason.RESULT, OPEN, Reason.RESULT]
    queue.settle(reset=0, cause=Cause.RESET)
    queue.trim(3)
    assert queue.reasons() == [Reason.RESULT, Reason.RETENTION, Reason.RESULT]


def test_refused_command_records_nothing():
    queue = Queue(1)
    appends = [queue.record(Settlement(((0, 1),), cause=Cause.PURGE)), (TOPIC, 7, b"")]
    assert queue.code(CommandKind.DATA, encode_data(appends, [guard_producer_at(0, 0)])) != "ok"
    assert not queue.machine.settled.endings


def test_other_consumer_groups_record_nothing():
    queue = Queue()
    queue.settle((0, 3), group="auditors")
    assert not queue.machine.settled.endings


def test_jobs_from_before_level_9_get_no_reason():
    queue = Queue(3, levels.RECORDED_ENDINGS - 1)
    assert queue.record(Settlement(stores_outcomes=True)) == queue.record(Settlement())
    queue.settle((0, 2))
    assert not queue.machine.settled.endings
    queue.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.RECORDED_ENDINGS))
    queue.settle(reset=1, cause=Cause.RESET)
    queue.trim(3)
    assert queue.reasons() == [Reason.NONE, Reason.REOPENED_NONE, Reason.RETENTION]


def test_result_that_overlaps_the_activation_is_not_recorded_as_missing():
    queue = Queue(2, levels.RECORDED_ENDINGS - 1)
    proposed = queue.record(Settlement(((0, 1),), once=True, stores_outcomes=True))
    queue.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.RECORDED_ENDINGS))
    assert queue.code(CommandKind.DATA, encode_data([proposed])) == "ok"
    queue.settle((1, 2), once=True, stores_outcomes=False)
    assert queue.reasons() == [Reason.NONE, Reason.NO_RESULT]


def test_command_forgets_the_endings_beyond_its_limit(monkeypatch):
    monkeypatch.setattr(job_endings, "RANGES_MAX", 2)
    queue = Queue()
    queue.settle((1, 2), (3, 4), (5, 6))
    queue.settle(reset=6, cause=Cause.RESET)
    assert queue.reasons()[::2] == [Reason.RESET, Reason.RESET, Reason.FORGOTTEN]


@given(spans)
def test_replacing_equals_a_list(bounds):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ending_ranges, "CHUNK_ENTRIES", 4)
        endings = NO_ENDINGS.marked([(at, at + 1, MARKS[Reason.DEAD]) for at in range(0, SIZE, 3)])
        naive = [endings.at(at).reason for at in range(SIZE + 1)]
        ranges = list(zip(bounds[::2], bounds[1::2], strict=False))
        for first, end in ranges:
            naive[first:end] = [reason or Reason.RESULT for reason in naive[first:end]]
        endings = endings.replacing(ranges, {Reason.NONE: MARKS[Reason.RESULT]})
        assert [endings.at(at).reason for at in range(SIZE + 1)] == naive
        assert endings.size == sum(len(chunk.marks) for chunk in endings.chunks)


def test_replacing_splices_only_the_chunks_at_its_ends(monkeypatch):
    def counted(chunks, end, runs):
        spliced.extend(runs)
        return rewritten(chunks, end, runs)

    spliced, rewritten = [], ending_ranges._rewritten
    endings = NO_ENDINGS.marked([(at, at + 1, MARKS[Reason.DEAD]) for at in range(0, 10_000, 2)])
    monkeypatch.setattr(ending_ranges, "_rewritten", counted)
    endings.replacing([(0, 10_000)], {Reason.NONE: MARKS[Reason.RESULT]})
    assert len(spliced) <= 2 * ending_ranges.CHUNK_ENTRIES
