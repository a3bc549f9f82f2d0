"""Correction of schedules whose next time was planned while the date was in the future.

Such a schedule would be silent until that future arrives. It is planned again only after the date has been steady for
``clock_hold_s``, because a date that is briefly behind looks the same, and its times would then be published twice.

Invariant: a leader reviews each schedule once per term and per step of the date.
"""

from collections.abc import Iterator
from math import inf
from typing import override

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId
from corgi.base.jobs.cron import next_time_ms
from corgi.base.limits import CLOCK_STEP_MS
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.schedules import Fired, Schedule
from corgi.core.state.outcomes import Outcome

CHECK_S = 1.0
SUBMIT_TIMEOUT_S = 5.0


class Replanning(Service):
    """Reviews the schedules of the Paxos groups that this node leads."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._reviewed: dict[GroupId, tuple[Ballot, float]] = {}  # the term and the time of the last review
        self._running: set[GroupId] = set()
        self._watch = host.changes.watch()
        self._check_at = 0.0

    @override
    def advance(self, now: float) -> None:
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        for group in self._watch.select(lambda group: group.machine.schedules.by_key and group.replica.leading):
            if self._is_due(group, now):
                self._reviewed[group.id] = group.replica.ballot, now
                self._running.add(group.id)
                self._host.steps.run(self._review(group))

    @override
    def discard(self) -> None:
        self._reviewed.clear()
        self._running.clear()

    def _is_due(self, group: PaxosGroup, now: float) -> bool:
        steady_s = self._host.timekeeper.steady_s()
        if steady_s <= self._host.options.clock_hold_s or group.machine.backups.paused or group.id in self._running:
            return False
        ballot, reviewed_at = self._reviewed.get(group.id, (None, -inf))
        return ballot != group.replica.ballot or reviewed_at < now - steady_s

    def _review(self, group: PaxosGroup) -> Iterator[None]:
        timekeeper = self._host.timekeeper
        for schedule in list(group.machine.schedules.by_key.values()):
            date_ms = timekeeper.date_ms()
            if date_ms is None or timekeeper.steady_s() <= self._host.options.clock_hold_s or not group.replica.leading:
                break
            try:
                if not group.machine.is_dormant(schedule.topic) and _is_too_late(schedule, date_ms):
                    self._replan(group.id, schedule, date_ms)
            except Exception as error:  # noqa: BLE001 - passed to the scope
                self._host.scopes.work_failed(f"review of schedule {schedule.name!r}", schedule, error)
            yield
        self._running.discard(group.id)

    def _replan(self, group: GroupId, schedule: Schedule, date_ms: int) -> None:
        def decided(outcome: Outcome) -> None:
            if outcome.error:
                self._reviewed.pop(group, None)
            else:
                self._host.note("schedule-replanned", group, f"schedule {schedule.name!r} was planned by a wrong date")

        next_ms = next_time_ms(schedule.cron, schedule.zone, date_ms)
        moved = Fired(schedule.topic, schedule.name, schedule.version, schedule.next_ms, -1, next_ms)
        body = encode_data([], records=[data_record(moved)])
        self._host.submit(group, CommandKind.DATA, body, decided, timeout_s=SUBMIT_TIMEOUT_S)


def _is_too_late(schedule: Schedule, date_ms: int) -> bool:
    """Return whether the expression has a time before the planned one, other than one that may have just fired."""
    planned_ms = schedule.next_ms if schedule.next_ms >= 0 else inf
    after_ms = date_ms + CLOCK_STEP_MS
    try:
        return planned_ms > after_ms and 0 <= next_time_ms(schedule.cron, schedule.zone, after_ms) < planned_ms
    except CorgiError:  # the scheduler reports a time zone that this node does not know
        return False
