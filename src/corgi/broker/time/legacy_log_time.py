"""Corrections of log time below ``levels.ELAPSED_TIME``, where it measures durations too and never goes back unasked.

Log time gets ahead if a release that did not compare clocks stored a value stamped by a wrong clock, or if most of a
cluster's clocks were wrong for a long time. The group's leader sets it back with a record in the log. Until then,
nothing ages by log time. Waiting loses nothing, so one leader must see it far ahead for ``clock_hold_s``. A date before
EPOCH_MS indicates a dead clock battery, and is ignored.

Invariant: this node has at most one LOG_TIME command per group in flight.
"""

from __future__ import annotations

from collections.abc import Callable

from corgi.base import levels
from corgi.base.command import CommandKind
from corgi.base.ids import GroupId
from corgi.base.limits import CLOCK_STEP_MS
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.service.producer_ids import EPOCH_MS
from corgi.broker.time.timekeeper import Timekeeper
from corgi.core.state.commands import encode_log_time

CHECK_S = 1.0
SUBMIT_TIMEOUT_S = 5.0


class LogTimeCorrector:
    """Checks the log time of the groups that this node leads."""

    def __init__(self, ctx: NodeContext, timekeeper: Timekeeper, submit: Callable[..., None]) -> None:
        self._ctx = ctx
        self._timekeeper = timekeeper
        self._submit = submit
        self._ahead_since: dict[GroupId, float] = {}
        self._watch = ctx.changes.watch()
        self._check_at = 0.0

    def advance(self, now: float) -> None:
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        groups = self._watch.select(lambda group: group.machine.level < levels.ELAPSED_TIME)
        if self._timekeeper.confirmed_from_ms:
            self._catch_up(groups, self._timekeeper.confirmed_from_ms)
            self._timekeeper.confirmed_from_ms = 0
        now_ms, hold_s = self._timekeeper.date_ms() or 0, self._ctx.options.clock_hold_s
        for group in groups:
            ahead_ms = group.machine.log_time_ms - now_ms
            if ahead_ms <= CLOCK_STEP_MS or now_ms < EPOCH_MS or not group.replica.leading:
                self._ahead_since.pop(group.id, None)
            elif group.id not in self._ahead_since:
                self._ahead_since[group.id] = now
                self._ctx.note("log-time-ahead", group.id, f"by {ahead_ms // 1000} s")
            elif now - self._ahead_since[group.id] >= hold_s and group.machine.level >= levels.LOG_TIME:
                self._set_back(group, now_ms)

    def _catch_up(self, groups: list[Group], from_ms: int) -> None:
        """Correct the timelines after a forward step is confirmed.

        Values chosen during the waiting period were dated without the step, so they would seem older than they are.
        """
        for group in groups:
            machine = group.machine
            if machine.log_time_ms >= from_ms:
                machine.timeline.correct(from_ms, machine.applied, self._timekeeper.confirmed_ms())

    def _set_back(self, group: Group, now_ms: int) -> None:
        del self._ahead_since[group.id]  # if the command fails, the waiting period starts again
        was_ms = group.machine.log_time_ms
        self._ctx.note("log-time-set-back", group.id, f"by {(was_ms - now_ms) // 1000} s")
        self._submit(
            group.id,
            CommandKind.LOG_TIME,
            encode_log_time(was_ms, now_ms),
            lambda _outcome: None,
            timeout_s=SUBMIT_TIMEOUT_S,
            frees_space=True,
        )
