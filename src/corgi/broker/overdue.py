"""Notices deadlines that stay in the past: somebody has not cleared them, and the node wakes up for them without end.

That is a fault of ours which costs nothing but time, so it is told and not fatal. Invariant: one such deadline is told
once, and none that an ``advance`` has not had the chance to clear.
"""

from __future__ import annotations

from collections.abc import Callable

from corgi.base.ids import GroupId
from corgi.broker.context import NodeContext


class OverdueDeadlines:
    """Looks at deadlines that lie before the node's last ``advance``."""

    __slots__ = ("_ctx", "_deadline", "_owner_of", "_seen_at")

    def __init__(self, ctx: NodeContext, owner_of: Callable[[float], str]) -> None:
        self._ctx = ctx
        self._owner_of = owner_of
        self._deadline = float("-inf")
        self._seen_at = 0.0  # when the node had advanced last as this deadline was first seen

    def check(self, deadline: float, advanced_at: float) -> None:
        """``deadline`` is the node's next one, before ``advanced_at``: what came up since then has another turn."""
        if deadline != self._deadline:
            self._deadline, self._seen_at = deadline, advanced_at
        elif advanced_at > self._seen_at:
            self._seen_at = float("inf")
            self._ctx.count("overdue_deadlines")
            owner = self._owner_of(deadline)
            self._ctx.note("overdue-deadline", GroupId(0), f"of {owner}, {advanced_at - deadline:.3f} s ago")
