"""Judging by true time: which clocks count, how long an exemption lasts, and what the observer records."""

from math import inf

import pytest
from check_support import Scene

from corgi.base.ids import NodeId
from corgi.base.limits import CLOCK_HOLD_S, CLOCK_SKEW_MS_MAX, CLOCK_STEP_MS
from corgi.lab.sim.checks import true_time
from corgi.lab.sim.checks.true_time import OUTAGE, WRONG_CLOCKS, Deadline, Error, Kind, Span, agreed_error
from corgi.lab.sim.clock_faults import YEAR_MS, ClockFaults
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.observer import Observer
from corgi.lab.sim.world import SimClock, World

ONE, TWO, THREE = map(NodeId, (1, 2, 3))


def test_limits_are_those_of_the_product() -> None:
    limits = (CLOCK_SKEW_MS_MAX / 1000, CLOCK_STEP_MS / 1000, CLOCK_HOLD_S)
    assert limits == (true_time.AGREE_S, true_time.STEP_S, true_time.HOLD_S)


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([0, 0, 3600], Error(0, 0)),
        ([-20, 0, 0.5], Error(0, 0.5)),
        ([-1, 0, 3], Error(1, 3)),
        ([0, 60, 60], Error(0, 60)),
        ([-60, 0, 60], None),
        ([0, 0, 60, 60], None),
        ([0, 0, 0, 60, 60], Error(0, 0)),
        ([-7], Error(7, 0)),
    ],
)
def test_only_an_agreeing_majority_moves_the_date(errors: list[float], expected: Error | None) -> None:
    assert agreed_error(errors) == expected


def with_error(error: Error, first: float = 10.0, last: float = 20.0) -> Scene:
    scene = Scene()
    scene.time.errors.append((Span(first, last), error))
    return scene


@pytest.mark.parametrize(
    ("kind", "error", "early"),
    [
        (Kind.DATE, Error(0, 3), False),
        (Kind.DATE, Error(0, 1), True),
        (Kind.DATE, Error(3, 0), True),
        (Kind.DELAY, Error(3, 0), False),
        (Kind.DURATION, Error(3600, 3600), True),
    ],
)
def test_two_seconds_early(kind: Kind, error: Error, *, early: bool) -> None:
    scene = with_error(error)
    assert scene.time.too_early("early", Deadline(kind, 11.0, 17.0), 15.0) is early
    assert scene.tally.judged == {"early": 1}


def test_wrong_majority_excuses_only_messages_of_its_interval() -> None:
    scene = with_error(Error(0, 30))
    assert scene.time.too_early("early", Deadline(Kind.DATE, 1.0, 12.0), 9.0)
    assert not scene.time.too_early("early", Deadline(Kind.DATE, 1.0, 30.0), 15.0)
    assert scene.time.too_early("early", Deadline(Kind.DATE, 1.0, 3600.0), 15.0)
    assert scene.time.too_early("early", Deadline(Kind.DATE, 21.0, 30.0), 25.0)
    assert scene.tally.excused == {"early": {WRONG_CLOCKS: 1}}


@pytest.mark.parametrize("kind", Kind)
def test_only_working_time_makes_late(kind: Kind) -> None:
    scene, deadline = Scene(), Deadline(kind, 5.0, 7.0)
    assert not scene.time.too_late("late", deadline, 9.0)
    assert scene.time.too_late("late", deadline, 11.0)
    for periods in (scene.time.working, scene.time.dated):
        periods.note(7.0, holds=False)
        periods.note(20.0, holds=True)
    assert not scene.time.too_late("late", deadline, 23.0)
    assert scene.time.too_late("late", deadline, 25.0)
    assert scene.tally.excused == {"late": {OUTAGE: 1}}


def test_large_step_of_a_majority_holds_dates_but_no_durations() -> None:
    time = with_error(Error(3600, 0)).time
    assert not time.too_late("late", Deadline(Kind.DATE, 30.0, 31.0), 99.0)
    assert time.too_late("late", Deadline(Kind.DURATION, 30.0, 31.0), 99.0)
    assert time.too_late("late", Deadline(Kind.DATE, 630.0, 631.0), 699.0)


def test_outage_does_not_prolong_a_token() -> None:
    time = with_error(Error(1, 0)).time
    time.dated.note(0.0, holds=False)
    assert not time.outlives("token", Deadline(Kind.DELAY, 11.0, 12.0), 12.9)
    assert time.outlives("token", Deadline(Kind.DELAY, 11.0, 12.0), 13.1)


def test_suspension_stops_only_the_monotonic_clock() -> None:
    world = World(1)
    clock = SimClock(world, offset=100.0)
    world.now = 1.0
    clock.suspend()
    world.now = 8.0
    assert (clock.now(), clock.error_s()) == (101.0, 0.0)
    clock.resume()
    world.now = 9.0
    assert (clock.now(), clock.true_time(103.0)) == (102.0, 10.0)


class Observed:
    """Three nodes with exact clocks that have run for two seconds."""

    def __init__(self) -> None:
        self.world = World(1)
        self.cluster = Cluster(self.world, ClusterOptions(groups=1, clock_skew=False))
        self.time = self.cluster.findings.time
        observer = Observer(self.cluster)
        self.clocks = ClockFaults(self.cluster, observer, self.world.after)
        self.cluster.start_all()
        observer.start()
        self.run(2.0)

    def run(self, seconds: float) -> None:
        assert not self.world.run(self.world.now + seconds), self.cluster.findings.violations

    def error_now(self) -> float:
        return max(self.time.error(self.world.now, self.world.now))


def test_one_wrong_clock_and_one_stopped_node_excuse_nothing() -> None:
    run = Observed()
    run.clocks.set([ONE], -YEAR_MS)
    run.cluster.kill(TWO)
    run.run(1.0)
    assert run.error_now() < 0.1
    assert run.time.dated.since < inf


def test_restarted_node_has_no_date_without_an_agreeing_majority() -> None:
    run = Observed()
    run.clocks.set([ONE], -YEAR_MS)
    for node in (TWO, THREE):
        run.cluster.kill(node)
    run.cluster.start(THREE)
    run.run(2.0)
    assert run.time.working.since < inf
    assert run.time.dated.since == inf


def test_wrong_date_lasts_until_every_node_has_heard_the_correction() -> None:
    run = Observed()
    run.clocks.set([ONE, TWO], 20_000)
    run.cluster.network.block(ONE, THREE)
    run.clocks.heal()
    run.run(3.0)
    assert run.error_now() == pytest.approx(20.0, abs=0.1)
    run.cluster.network.unblock_all()
    run.run(1.5)
    assert run.error_now() < 0.1


def test_wrong_minority_outlasts_healing() -> None:
    run = Observed()
    run.clocks.set(run.clocks.unreliable, YEAR_MS)
    run.clocks.heal()
    assert run.cluster.computers[run.clocks.unreliable[0]].clock.error_s() == pytest.approx(YEAR_MS / 1000)
