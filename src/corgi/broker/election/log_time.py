"""Log time that ran ahead goes back: whoever leads a group has it set right, by a record in the group's log.

How it came to be ahead: a release before clocks were compared stored a value stamped by a wrong one, or all clocks of
a cluster were wrong, and that held. What grows old by log time stands still until then, and nothing is lost by waiting:
so it has to be far ahead for CLOCK_HOLD_S, as seen from one leader. A clock before EPOCH_MS is that of a machine whose
battery is empty, and says nothing.

Invariant: at most one LOG_TIME per group is in flight from here.
"""

from __future__ import annotations

from corgi.base import levels
from corgi.base.command import CommandKind
from corgi.base.ids import GroupId
from corgi.base.limits import CLOCK_HOLD_S, CLOCK_STEP_MS
from corgi.broker.context import NodeContext
from corgi.broker.election.timekeeper import Timekeeper
from corgi.broker.replication.group import Group
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.producer_ids import EPOCH_MS
from corgi.state.commands import encode_log_time

CHECK_S = 1.0
SUBMIT_TIMEOUT_S = 5.0


class LogTimeCorrector:
    """Looks at the groups that this node leads."""

    def __init__(self, ctx: NodeContext, timekeeper: Timekeeper, submitter: Submitter) -> None:
        self._ctx = ctx
        self._timekeeper = timekeeper
        self._submitter = submitter
        self._ahead_since: dict[GroupId, float] = {}
        self._check_at = 0.0

    def advance(self, now: float) -> None:
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        self._timekeeper.check()
        now_ms = self._timekeeper.latest_ms()
        for group in self._ctx.groups:
            ahead_ms = group.machine.log_time_ms - now_ms
            if ahead_ms <= CLOCK_STEP_MS or now_ms < EPOCH_MS or not group.replica.leading:
                self._ahead_since.pop(group.id, None)
            elif group.id not in self._ahead_since:
                self._ahead_since[group.id] = now
                self._ctx.note("log-time-ahead", group.id, f"by {ahead_ms // 1000} s")
            elif now - self._ahead_since[group.id] >= CLOCK_HOLD_S and group.machine.level >= levels.LOG_TIME:
                self._set_back(group, now_ms)

    def _set_back(self, group: Group, now_ms: int) -> None:
        del self._ahead_since[group.id]  # if it comes to nothing, it has to hold anew
        was_ms = group.machine.log_time_ms
        self._ctx.note("log-time-set-back", group.id, f"by {(was_ms - now_ms) // 1000} s")
        self._submitter.submit(
            group.id,
            CommandKind.LOG_TIME,
            encode_log_time(was_ms, now_ms),
            lambda _outcome: None,
            timeout_s=SUBMIT_TIMEOUT_S,
            makes_room=True,
        )
