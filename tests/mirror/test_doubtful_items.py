"""Which items of job state may concern a message in a gap, and the timers that stand in for them."""

from types import SimpleNamespace

import pytest

from corgi.base.jobs.origin_headers import SCHEDULE, SCHEDULED_AT
from corgi.base.mirroring.job_state import CopiedSchedule, CopiedTimer, DedupRows, Progress
from corgi.base.records import encode_batch, read_batch
from corgi.mirror.job_partition import JobPartition
from corgi.mirror.source import SourceTopic
from corgi.mirror.stand_ins import RUNS_MAX, stand_ins

BATCH = encode_batch([(b"key", b"value", (), 0)])
MINUTE_MS = 60_000
NOW_MS = 5 * MINUTE_MS


@pytest.fixture
def partition():
    """A partition with unknown gaps that was taken over at time 0."""
    found = JobPartition(SourceTopic("t", "c", "1", ()), (1, 0), 0, SimpleNamespace(topic=1, groups=(0,)))
    found.can_have_gaps = True
    found.take_over(SimpleNamespace(jobs_round=0, early_jobs_ms=-1, end=0, gap_end=-1), 0.0)
    return found


def cycle(partition, began, *read):
    """Run a cycle whose cut is incomplete, and return the items that it writes."""
    partition.begin_cycle()
    for item in read:
        partition.defer(item)
    partition.read_at = began
    partition.find_doubtful()
    if partition.doubtful:
        partition.drop_doubtful()
    written = partition.due
    partition.note_due_copied("missing")
    return written


def end_of(number):
    return CopiedTimer(b"%d" % number, False)


def written_ends(partition, gap_at):
    """Read the end of one timer at each time from 1 to 6, and find a gap at ``gap_at``."""
    written = []
    for time in range(1, 7):
        if gap_at is not None and time == int(gap_at):
            partition.gap_at = gap_at
        written += cycle(partition, time, end_of(time))
    return [int(item.id) for item in written]


def test_only_the_first_reading_after_a_takeover_is_doubtful(partition):
    assert written_ends(partition, None) == [2, 3, 4, 5]


def test_doubt_lasts_up_to_the_first_reading_after_a_gap(partition):
    partition.clear_doubts()
    assert written_ends(partition, 3.5) == [1, 5]


def test_nothing_is_doubtful_after_a_complete_cut(partition):
    partition.clear_doubts()
    assert written_ends(partition, None) == [1, 2, 3, 4, 5]


def test_settlements_and_named_ends_are_written_despite_a_gap(partition):
    kept = [Progress("g", 0, 1, None), CopiedTimer(b"name", True)]
    cycle(partition, 1, DedupRows(b""), *kept)
    assert cycle(partition, 2) == kept


def test_dropped_items_are_read_again_after_a_complete_cut(partition):
    written_ends(partition, None)
    assert partition.needs_cut
    partition.clear_doubts()
    assert partition.round is None


def schedule(missed="once", **fields):
    return CopiedSchedule("tick", BATCH, "* * * * *", "UTC", missed, **{"next_ms": MINUTE_MS} | fields)


@pytest.mark.parametrize(
    ("read", "is_doubtful"),
    [
        (schedule(), False),
        (schedule("all"), False),
        (schedule(next_ms=2 * MINUTE_MS), True),
        (CopiedSchedule("tick"), True),
        (CopiedSchedule("new", BATCH, next_ms=1), False),
    ],
    ids=["unchanged", "edited", "advanced", "deleted", "new"],
)
def test_schedule_is_doubtful_if_it_may_have_run(partition, read, is_doubtful):
    partition.note_copied(schedule())
    partition.defer(read)
    partition.find_doubtful()
    assert bool(partition.stand_ins_for(schedule(), NOW_MS)) == is_doubtful


@pytest.mark.parametrize(("missed", "minutes"), [("once", [1]), ("all", [1, 2, 3]), ("skip", [])])
def test_runs_are_repeated_as_after_an_outage(missed, minutes):
    timers = stand_ins("t/0", schedule(missed), schedule(missed, last_ms=3 * MINUTE_MS), NOW_MS)
    assert [timer.due_ms // MINUTE_MS for timer in timers] == minutes
    assert len({timer.id for timer in timers}) == len(minutes)
    for timer in timers:
        [record] = read_batch(timer.batch)
        assert (record.key, record.value) == (b"key", b"value")
        assert dict(record.headers) == {SCHEDULE: b"tick", SCHEDULED_AT: b"%d" % timer.due_ms}


def test_repeated_runs_are_limited():
    assert len(stand_ins("t/0", schedule("all"), schedule("all", last_ms=2**50), NOW_MS)) == RUNS_MAX


@pytest.mark.parametrize(
    "fields", [{"owner": "removed"}, {"next_ms": -1}, {"next_ms": 2**40}], ids=["suspended", "finished", "not due"]
)
def test_schedule_that_cannot_have_run_has_no_stand_in(fields):
    assert stand_ins("t/0", schedule(**fields), CopiedSchedule("tick"), NOW_MS) == []


def test_stand_ins_of_equal_timers_with_different_names_differ():
    [one], [other], [again] = [
        stand_ins("t/0", CopiedTimer(name, True, 5, BATCH), None, NOW_MS) for name in (b"a", b"b", b"a")
    ]
    assert (one.named, one.due_ms, one.batch) == (False, 5, BATCH)
    assert one == again != other


def test_deleted_schedule_repeats_all_runs_up_to_now():
    assert len(stand_ins("t/0", schedule("all"), CopiedSchedule("tick"), NOW_MS)) == 5


@pytest.mark.parametrize("now_ms", [-(2**40), 0])
def test_recorded_run_is_repeated_whatever_the_mirrors_clock_says(now_ms):
    assert len(stand_ins("t/0", schedule(), schedule(last_ms=MINUTE_MS), now_ms)) == 1
