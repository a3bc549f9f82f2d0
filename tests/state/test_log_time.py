"""Log time: the timeline of when slots were decided, and the command that sets the time back."""

from hypothesis import given
from hypothesis import strategies as st
from state_values import TOPIC, Driver, batch, data, encode_log_time

from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind, encode_value
from corgi.base.ids import CHECKPOINTS, TRANSACTIONS, GroupId, Offset, Slot
from corgi.base.limits import CLOCK_HOLD_S, CLOCK_STEP_MS
from corgi.core.state.atomic.transaction_records import PREPARED, encode_record
from corgi.core.state.commands import encode_feature_level
from corgi.core.state.consumers.cursors import CheckpointRecord, CursorKey, encode_checkpoint
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.index import Cleaned
from corgi.core.state.rules import MALFORMED, UNSUPPORTED
from corgi.core.state.timeline import MARK_MS, MARKS_MAX, PART, Timeline

LOG_TIME = CommandKind.LOG_TIME
NOW_MS, AHEAD_MS = 10**12, 2 * 10**12


def driver_ahead() -> Driver:
    """Return a group whose log time has run ahead, at a feature level that supports setting it back."""
    driver = Driver(3)
    driver.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.LOG_TIME))
    driver.apply(driver.command(CommandKind.TICK, b""), timestamp_ms=AHEAD_MS)
    return driver


def test_log_time_goes_back_once() -> None:
    driver = driver_ahead()
    back = encode_log_time(AHEAD_MS, NOW_MS)
    assert driver.run(LOG_TIME, back).timestamp_ms == NOW_MS
    assert driver.machine.log_time_was_ms == AHEAD_MS, "producer IDs were derived from the old time"
    driver.apply(driver.command(CommandKind.TICK, b""), timestamp_ms=NOW_MS + 5000)
    assert driver.run(LOG_TIME, back).timestamp_ms == NOW_MS + 5000, "a late duplicate has no effect"
    assert driver.run(LOG_TIME, b"\x91\x01").error == MALFORMED
    assert driver.machine.log_time_ms == NOW_MS + 5000


def test_reset_is_refused_below_its_feature_level() -> None:
    driver = Driver(3)
    driver.apply(driver.command(CommandKind.TICK, b""), timestamp_ms=AHEAD_MS)
    for body in (encode_log_time(AHEAD_MS, NOW_MS), b"\x91\x01"):
        outcome = driver.run(LOG_TIME, body)
        assert (outcome.error, outcome.detail) == (UNSUPPORTED, "commands of kind 15 have no rule yet")
    assert driver.machine.log_time_ms == AHEAD_MS


def test_timestamps_from_the_wrong_time_age_normally_after_a_reset() -> None:
    driver = driver_ahead()
    machine = driver.machine
    assert driver.append(3, batch(producer=7, epoch=0, sequence=0)) == (errors.OK, 0)
    key = CursorKey("readers", TOPIC, 3, 0)
    records = [
        (CHECKPOINTS, encode_checkpoint(key, CheckpointRecord(0, "", 1), 0)),
        (TRANSACTIONS, encode_record(PREPARED + b"one", b"body", 0)),
    ]
    for topic, record in records:
        assert driver.run(CommandKind.DATA, data((3, record), topic=topic)).error == errors.OK
    log = machine.partitions[TOPIC, 3]
    log.cleaned = Cleaned(1, Offset(1), Offset(1), AHEAD_MS)
    touched = []
    machine.before_change = touched.append
    driver.run(LOG_TIME, encode_log_time(AHEAD_MS, NOW_MS))
    assert touched == [log], "a snapshot in progress sees the old state"
    assert log.producers[7].log_time_ms == log.cleaned.horizon_ms == NOW_MS
    assert machine.cursors.get(key).log_time_ms == NOW_MS
    assert machine.transaction_records.by_key[PREPARED + b"one"].log_time_ms == NOW_MS
    assert machine.timeline.since(NOW_MS + 1) == machine.applied + 1


@given(
    st.lists(st.tuples(st.integers(1, 3), st.integers(0, 4 * MARK_MS), st.booleans()), max_size=60),
    st.integers(0, 100 * MARK_MS),
)
def test_timeline_never_overestimates_age(steps: list[tuple[int, int, bool]], asked_ms: int) -> None:
    """Compare the timeline with a list of the decision time of each slot."""
    timeline, decided = Timeline(), list[int]()
    time_ms = 0
    for slots, by_ms, back in steps:
        for _ in range(slots):
            decided.append(time_ms + by_ms)
            if time_ms + by_ms >= timeline.next_ms:
                timeline.mark(Slot(len(decided)), time_ms + by_ms)
        time_ms = time_ms // 2 if back else time_ms + by_ms
        if back:
            decided = [min(at, time_ms) for at in decided]
            timeline.correct(time_ms, Slot(len(decided)), time_ms)
    truth = next((slot for slot, at in enumerate(decided, 1) if at >= asked_ms), len(decided) + 1)
    assert timeline.since(asked_ms) <= truth
    assert Timeline(timeline.marks()).since(asked_ms) == timeline.since(asked_ms)


def test_first_values_without_a_date_do_not_postpone_deletions() -> None:
    machine = Machine(GroupId(1), 4)
    for slot, date_ms in enumerate((0, 0, NOW_MS), 1):
        machine.apply(Slot(slot), encode_value(date_ms, []))
    assert machine.timeline.trusted_ms() == NOW_MS
    assert [machine.timeline.since(NOW_MS + later_ms) for later_ms in (-1, 1)] == [0, 4]


def test_only_stable_log_time_counts_at_startup() -> None:
    hold_ms = int(CLOCK_HOLD_S * 1000)
    steady = [(1 + i, NOW_MS + i * CLOCK_STEP_MS) for i in range(6)]
    assert Timeline().trusted_ms() == 0
    assert Timeline(steady).trusted_ms() == steady[-1][1]
    ahead = [(10, AHEAD_MS), (11, AHEAD_MS + 2_000)]
    assert Timeline([*steady, *ahead]).trusted_ms() == steady[-1][1] + 2_000
    assert Timeline([*steady, *ahead][1:]).trusted_ms() == 0, "the earlier history is unknown"
    longer = [(12 + i, AHEAD_MS + 2_000 + i * CLOCK_STEP_MS) for i in range(hold_ms // CLOCK_STEP_MS + 1)]
    assert Timeline([*ahead, *longer]).trusted_ms() == longer[-1][1]


def test_marks_are_bounded_and_sparse_only_when_old() -> None:
    timeline = Timeline()
    for slot in range(1, 100_000):
        timeline.mark(Slot(slot), slot * MARK_MS)
    assert len(timeline.marks()) <= MARKS_MAX
    for age in (1, 10, 100, 1_000, 10_000, 90_000):
        asked = 100_000 - age
        assert asked - timeline.since(asked * MARK_MS) <= age / PART + 1
