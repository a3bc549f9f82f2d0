"""The timeline, the retry table and corrections of log time, at the exact bounds of their times."""

import pytest
from restarting_driver import RestartingDriver
from state_values import TOPIC, batch, encode_log_time
from transaction_commands import end

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS, Slot
from corgi.base.limits import CLOCK_HOLD_S, CLOCK_STEP_MS
from corgi.core.state.delays.dedup import DedupEntry, DedupIds
from corgi.core.state.queues.retry_table import NO_RETRIES, Try, is_member
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement
from corgi.core.state.timeline import MARK_MS, MARKS_MAX, Timeline

DAY_MS = 86_400_000
HOLD_MS = int(CLOCK_HOLD_S * 1000)


def tick(driver: RestartingDriver, passed_ms: int) -> None:
    driver.now_ms += passed_ms
    driver.run(CommandKind.TICK, b"")


def driver_ahead() -> RestartingDriver:
    """Return a group at level 4 with one message, whose log time is a day ahead."""
    driver = RestartingDriver(levels.MOVED_DEADLINES)
    driver.step_ms = DAY_MS
    driver.append(0, batch())
    return driver


def correct(driver: RestartingDriver, step_ms: int = 0) -> None:
    driver.step_ms = step_ms
    driver.run(CommandKind.LOG_TIME, encode_log_time(driver.machine.log_time_ms, driver.date_ms))


def test_marks_keep_their_minimum_distance() -> None:
    driver = RestartingDriver()
    first_ms = driver.now_ms
    for passed_ms in (MARK_MS - 1, 1):
        tick(driver, passed_ms)
    assert driver.machine.timeline.marks() == [(1, first_ms), (driver.machine.applied, first_ms + MARK_MS)]


def test_timeline_dates_slots_up_to_its_last_mark() -> None:
    timeline = Timeline([(2, 0), (4, MARK_MS)])
    assert [timeline.dates(Slot(slot)) for slot in (1, 4, 5)] == [True, True, False]
    assert not Timeline().dates(Slot(1))
    assert timeline.since(0) == 0


def test_thinning_keeps_the_oldest_and_the_newest_marks() -> None:
    marks = [(slot, slot * MARK_MS) for slot in range(1, MARKS_MAX + 2)]
    thinned = Timeline(marks).marks()
    assert len(thinned) < MARKS_MAX
    assert (thinned[0], thinned[-3:]) == (marks[0], marks[-3:])


def test_forward_jump_counts_after_the_hold_time() -> None:
    steady = [(2 + at, DAY_MS + time_ms) for at, time_ms in enumerate(range(0, HOLD_MS + 1, CLOCK_STEP_MS))]
    assert Timeline([(1, 0), *steady[:-1]]).trusted_ms() == steady[-2][1] - DAY_MS
    assert Timeline([(1, 0), *steady]).trusted_ms() == steady[-1][1]
    assert Timeline([*steady, (99, 2 * DAY_MS)]).trusted_ms() == steady[-1][1]


def test_new_mark_restarts_the_hold_time() -> None:
    timeline = Timeline([(1, DAY_MS)])
    timeline.behind(Slot(2), 5, 0)
    timeline.mark(Slot(3), 2 * DAY_MS)
    timeline.behind(Slot(4), 5, HOLD_MS)
    assert timeline.marks() == [(1, DAY_MS), (3, 2 * DAY_MS)]


@pytest.mark.parametrize(("behind_ms", "kept"), [(CLOCK_STEP_MS, True), (CLOCK_STEP_MS + 1, False)])
def test_only_a_large_step_back_replaces_marks(behind_ms: int, kept: bool) -> None:
    driver = RestartingDriver()
    tick(driver, DAY_MS)
    marks, date_ms = driver.machine.timeline.marks(), driver.machine.timeline.next_ms - behind_ms
    for _ in range(2):
        driver.now_ms += HOLD_MS
        driver.apply(timestamp_ms=date_ms)
    assert (driver.machine.timeline.marks() == marks) == kept


def test_value_without_a_date_keeps_log_time_and_marks() -> None:
    driver = RestartingDriver()
    tick(driver, DAY_MS)
    before = driver.machine.log_time_ms, driver.machine.timeline.marks()
    for _ in range(2):
        driver.step_ms = -driver.now_ms - HOLD_MS
        tick(driver, HOLD_MS)
    assert (driver.machine.log_time_ms, driver.machine.timeline.marks()) == before


def test_correction_clamps_only_later_times() -> None:
    driver = RestartingDriver(levels.ELAPSED_TIME - 1)
    machine, first_ms = driver.machine, driver.now_ms
    for producer, step_ms in ((1, 0), (2, DAY_MS)):
        driver.step_ms = step_ms
        driver.append(0, batch(1, producer, 0, 0))
        end(driver, 1, commit=False, pid=producer)
    correct(driver, 5)
    for table in (driver.log.producers, machine.transactions.fences):
        assert [one.log_time_ms for one in table.values()] == [first_ms, driver.date_ms]


def test_correction_keeps_the_rest_of_a_backoff() -> None:
    driver, key = driver_ahead(), SettledKey("app", TOPIC, 0)
    record = encode_settlement(key, Settlement(tries=((0, driver.date_ms + 7, 1),)), 0)
    assert driver.code(CommandKind.DATA, encode_data([(CHECKPOINTS, 3, record)])) == "ok"
    correct(driver)
    assert driver.machine.settled.find(key).tries[0].not_before_ms == driver.date_ms + 7


def test_correction_clamps_the_tombstone_horizon() -> None:
    driver = driver_ahead()
    driver.log.cleaned = driver.log.cleaned._replace(horizon_ms=driver.date_ms)
    correct(driver)
    assert driver.log.cleaned.horizon_ms == driver.date_ms


def test_correction_reports_a_changed_producer_to_the_snapshot() -> None:
    driver, touched = driver_ahead(), []
    driver.append(0, batch(1, 7, 0, 0))
    driver.machine.take_appended()
    driver.machine.before_change = touched.append
    correct(driver)
    assert touched == [driver.log]


def test_claims_expire_after_a_correction() -> None:
    ids, level, later_ms = DedupIds(), levels.LONGER_HISTORY, 2 * levels.remembered_ms(levels.LONGER_HISTORY)
    ids.add(DedupEntry(bytes(16), bytes(12), 0), 0, DAY_MS, DAY_MS)
    ids.set_time_back(DAY_MS)
    ids.check(DedupEntry(b"\1" * 16, bytes(12), 0), later_ms, level, later_ms)
    assert len(ids) == 0


def test_retry_table_waits_until_its_latest_deadline() -> None:
    table = NO_RETRIES.updated([(1, Try(5, 1)), (2, Try(9, 1))])
    assert [table.waits_after(now_ms) for now_ms in (8, 9)] == [True, False]
    assert table.moved(9, lambda _: 1) is table
    assert dict(table.moved(5, lambda _: 7)) == {1: Try(5, 1), 2: Try(7, 1)}


def test_empty_retry_table_has_no_entries() -> None:
    assert len(NO_RETRIES) == 0
    with pytest.raises(KeyError):
        NO_RETRIES[1]


def test_retry_entries_identify_suspects_and_timed_leases() -> None:
    assert [Try(deadline_ms, 1).suspect for deadline_ms in (0, 1)] == [True, False]
    assert [is_member(holder) for holder in (0, 1 << 16, 1 << 16 | 1)] == [False, False, True]


def test_removing_absent_offsets_keeps_the_table() -> None:
    table = NO_RETRIES.updated([(1, Try(5, 1)), (5, Try(9, 1))])
    assert table.without([(2, 5)]) is table
