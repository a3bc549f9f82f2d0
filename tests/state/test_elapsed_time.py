"""Elapsed time and log time in the state machine."""

from hypothesis import given
from hypothesis import strategies as st
from state_values import encode_log_time

from corgi.base import levels
from corgi.base.cluster.command import (
    ANY_WRITER,
    NO_WRITER,
    CommandKind,
    check_value,
    encode_command,
    encode_value,
    writer_of,
)
from corgi.base.ids import make_ballot, make_origin
from corgi.base.limits import CLOCK_HOLD_S
from corgi.core.state.commands import encode_epoch, encode_feature_level
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer

START_MS = 1_700_000_000_000
YEAR_MS = 365 * 86_400_000


def apply(machine, date_ms=START_MS, passed_ms=0, writer=ANY_WRITER, kind=CommandKind.TICK, body=b""):
    slot = machine.applied + 1
    value = encode_value(date_ms, [encode_command(kind, make_origin(1, 1), slot, slot, body)], passed_ms, writer)
    check_value(value)
    [outcome] = machine.apply(slot, value)
    assert not outcome.error


def at_level(level):
    machine = Machine(0, 1)
    apply(machine, kind=CommandKind.FEATURE_LEVEL, body=encode_feature_level(level))
    return machine


@given(st.lists(st.tuples(st.integers(0, 2 * START_MS), st.integers(0, 2**32 - 1))))
def test_elapsed_time_is_the_sum_of_the_durations_whatever_the_dates(values):
    machine = at_level(levels.ELAPSED_TIME)
    for date_ms, passed_ms in values:
        apply(machine, date_ms, passed_ms)
    assert machine.elapsed_ms == START_MS + sum(passed_ms for _, passed_ms in values)
    assert machine.log_time_max_ms == max([START_MS, *[date_ms for date_ms, _ in values]])


def test_elapsed_time_starts_at_the_log_time_of_the_earlier_level():
    machine = at_level(levels.MOVED_DEADLINES)
    apply(machine, START_MS + YEAR_MS, 5)
    apply(machine, kind=CommandKind.FEATURE_LEVEL, body=encode_feature_level(levels.ELAPSED_TIME))
    assert machine.elapsed_ms == machine.log_time_ms == START_MS + YEAR_MS
    apply(machine, passed_ms=7)
    assert (machine.elapsed_ms, machine.log_time_ms) == (START_MS + YEAR_MS + 7, START_MS)


def test_time_in_a_value_of_a_replaced_leader_is_ignored():
    machine = at_level(levels.ELAPSED_TIME)
    old, new = make_ballot(1, 1), make_ballot(2, 2)
    apply(machine, passed_ms=100, kind=CommandKind.EPOCH, body=encode_epoch(2, new))
    apply(machine, passed_ms=0, writer=NO_WRITER)
    apply(machine, passed_ms=3, writer=writer_of(new))
    apply(machine, passed_ms=20, writer=writer_of(old))
    assert machine.elapsed_ms == START_MS + 103


def test_value_of_another_ballot_stops_the_time_until_the_next_term():
    machine = at_level(levels.ELAPSED_TIME)
    old, new, next_one = make_ballot(1, 1), make_ballot(2, 2), make_ballot(3, 2)
    apply(machine, kind=CommandKind.EPOCH, body=encode_epoch(2, new))
    apply(machine, passed_ms=9, writer=writer_of(old))
    apply(machine, passed_ms=249, writer=writer_of(new))
    assert machine.elapsed_ms == START_MS
    apply(machine, kind=CommandKind.EPOCH, body=encode_epoch(2, next_one))
    apply(machine, passed_ms=5, writer=writer_of(next_one))
    assert machine.elapsed_ms == START_MS + 5


def test_log_time_ignores_the_skew_between_leaders_but_follows_a_step_back():
    machine = at_level(levels.ELAPSED_TIME)
    for back_ms, expected_ms in ((5_000, START_MS), (5_001, START_MS - 5_001)):
        assert machine.log_time_after(START_MS - back_ms) == expected_ms
        apply(machine, START_MS - back_ms)
        assert machine.log_time_ms == expected_ms


def test_late_correction_of_log_time_changes_nothing():
    machine = at_level(levels.ELAPSED_TIME)
    apply(machine, kind=CommandKind.LOG_TIME, body=encode_log_time(START_MS, 5))
    assert machine.elapsed_ms == machine.log_time_ms == START_MS


def test_marks_from_a_wrong_future_are_replaced_after_the_hold_time():
    machine = at_level(levels.ELAPSED_TIME)
    apply(machine, START_MS + YEAR_MS)
    for passed_ms in (0, int(CLOCK_HOLD_S * 1000) - 1):
        apply(machine, START_MS + 2_000, passed_ms)
        assert machine.timeline.marks()[-1] == (2, START_MS + YEAR_MS)
    apply(machine, START_MS + 2_000, 1)
    assert machine.timeline.marks() == [(1, START_MS), (5, START_MS + 2_000)]


def test_snapshot_keeps_both_times():
    machine = at_level(levels.ELAPSED_TIME)
    apply(machine, START_MS + YEAR_MS, 9)
    restorer, copy = Restorer(0, 1), Machine(0, 1)
    for kind, parts in Capture(machine).sections():
        restorer.take(kind, b"".join(parts))
    restorer.finish()
    restorer.adopt_into(copy)
    assert copy.elapsed_ms == START_MS + 9
    assert fingerprint(copy) == fingerprint(machine)


def test_reported_date_of_a_deadline_ignores_rounding_but_follows_an_outage():
    machine = at_level(levels.ELAPSED_TIME)
    deadline = machine.elapsed_ms + 60_000
    apply(machine, START_MS + 5_001, passed_ms=5_000)
    apply(machine, 0, passed_ms=2_000)
    assert machine.date_of(deadline) == START_MS + 60_000
    apply(machine, START_MS + 37_000)
    assert machine.date_of(deadline) == START_MS + 90_000
