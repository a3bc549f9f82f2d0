"""Detection of deadlines that stay in the past because their owner did not clear them, which makes the node spin.

That is our bug, but it only costs CPU time, so it is logged and not fatal.

Invariant: each such deadline is reported once, and only after an ``advance`` has had the chance to clear it.
"""

from collections.abc import Callable

from corgi.base.ids import GroupId
from corgi.broker.paxos_groups.context import NodeContext


class OverdueDeadlines:
    """Checks the deadlines that are earlier than the node's last ``advance``."""

    __slots__ = ("_ctx", "_owner_of", "_seen_at")

    def __init__(self, ctx: NodeContext, owner_of: Callable[[float], str]) -> None:
        self._ctx = ctx
        self._owner_of = owner_of
        self._seen_at = 0.0  # the time of the last ``advance`` when this deadline was first seen

    def check(self, deadline: float, previous: float, advanced_at: float) -> None:
        """Check a next deadline that is before ``advanced_at``.

        If it differs from the ``previous`` one, it gets one more ``advance`` before it is reported.
        """
        if deadline != previous:
            self._seen_at = advanced_at
        elif advanced_at > self._seen_at:
            self._seen_at = float("inf")
            self._ctx.count("overdue_deadlines")
            owner = self._owner_of(deadline)
            self._ctx.note("overdue-deadline", GroupId(0), f"of {owner}, {advanced_at - deadline:.3f} s ago")
