"""Mutants of the cluster's date and of each Paxos group's elapsed time."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

from corgi.base.cluster.command import ANY_WRITER, Buffer
from corgi.broker.paxos_groups.group import Group
from corgi.broker.time import timekeeper
from corgi.broker.time.elapsed import ElapsedTime
from corgi.broker.time.readings import Reading
from corgi.broker.time.ticks import Ticks
from corgi.broker.time.timekeeper import Timekeeper
from corgi.core.state.machine import Machine
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Callable[..., Any]]


def _own_clock(self: Timekeeper) -> int:
    return self._ctx.clock.wall_ms()


def stamp_by_the_own_clock() -> Patch:
    return Timekeeper, "now_ms", _own_clock


def forget_by_the_own_clock() -> Patch:
    return Timekeeper, "deletion_ms", _own_clock


def agree_without_a_majority() -> Patch:
    return timekeeper, "agree", lambda _readings, _majority: True


def follow_the_middle_running_clock() -> Patch:
    def middle(readings: Sequence[Reading], _majority: int) -> tuple[float, float]:
        reading = sorted(readings, key=lambda one: one.earliest)[(len(readings) - 1) // 2]
        return reading.earliest, reading.latest

    return timekeeper, "bounds", middle


def keep_the_date_after_a_suspension() -> Patch:
    def unsuspecting(self: Timekeeper, step_ms: int) -> None:
        self._own += step_ms

    return Timekeeper, "_stepped", unsuspecting


def count_steps_of_the_wall_clock() -> Patch:
    value = ElapsedTime.value
    origins: WeakKeyDictionary[ElapsedTime, dict[int, int]] = WeakKeyDictionary()

    def stepping(self: ElapsedTime, group: Group, *rest: Any) -> bytes:
        clock, by_group = self._ctx.clock, origins.setdefault(self, {})
        origin_ms = clock.wall_ms() - int(clock.now() * 1000)
        step_ms = origin_ms - by_group.get(group.id, origin_ms)
        by_group[group.id] = origin_ms
        if step_ms > timekeeper.MOVED_MS:
            group.stopwatch.proposed_at -= step_ms
        return value(self, group, *rest)

    return ElapsedTime, "value", stepping


def count_values_of_every_ballot() -> Patch:
    pass_time = Machine._pass_time

    def any_ballot(self: Machine, date_ms: int, passed_ms: int, _writer: int) -> None:
        pass_time(self, date_ms, passed_ms, ANY_WRITER)

    return Machine, "_pass_time", any_ballot


def restart_the_stopwatch_in_each_term() -> Patch:
    first_value = ElapsedTime.first_value

    def restarting(self: ElapsedTime, group: Group, command: Buffer, **_: bool) -> bytes:
        return first_value(self, group, command, follows_applied=False)

    return ElapsedTime, "first_value", restarting


def write_no_ticks() -> Patch:
    return Ticks, "_is_pending", lambda _self, _machine: False


YEARS = replace(PLAIN, years=True, nodes=3, short=True, faults=("kill", "isolate"))
_STEPS = Options(focus="clocks", faults=("clock-jump",), shrink=False)
_IDLE = Options(focus="durations", faults=("clock-jump",), shrink=False)

TIME_MUTANTS: dict[str, Mutant] = {
    "stamp-by-own-clock": Mutant(
        "values are stamped with the cluster's date", (stamp_by_the_own_clock,), ("log-time-ahead",), 0.3, YEARS
    ),
    "forget-by-own-clock": Mutant(
        "retention measures age by the cluster's date",
        (forget_by_the_own_clock,),
        ("log-start", "lost-write"),
        0.3,
        YEARS,
    ),
    "minority-moves-date": Mutant(
        "only a majority of the members' clocks moves the date",
        (agree_without_a_majority, follow_the_middle_running_clock),
        ("early", "late", "schedule-missed", "log-time-ahead"),
        0.3,
        _STEPS,
    ),
    "date-survives-suspension": Mutant(
        "a node that may have been suspended has no date",
        (keep_the_date_after_a_suspension,),
        ("access-not-revoked",),
        0.2,
        Options(focus="users", faults=("suspend",), shrink=False),
    ),
    "elapsed-by-wall-clock": Mutant(
        "no wall clock affects elapsed time", (count_steps_of_the_wall_clock,), ("elapsed-ahead",), 0.4, _STEPS
    ),
    "elapsed-counted-twice": Mutant(
        "a value of an earlier ballot adds no time",
        (count_values_of_every_ballot,),
        ("elapsed-ahead",),
        0.2,
        _IDLE,
    ),
    "stopwatch-restarts": Mutant(
        "a new leader counts the time since the last value",
        (restart_the_stopwatch_in_each_term,),
        ("duration-late",),
        0.25,
        _IDLE,
    ),
    "no-ticks": Mutant(
        "an idle leader records elapsed time while a deadline is pending",
        (write_no_ticks,),
        ("duration-late",),
        0.25,
        _IDLE,
    ),
}
