"""The limit on audit entries for cancelled timers.

An application may cancel a timer for each order. Unlimited entries would displace all others from the audit log.
"""

from __future__ import annotations

from collections import Counter

from corgi.broker.access.entries import Entry

ENTRIES_MAX = 100  # of one user on one node in a period
PERIOD_S = 3_600.0


class AuditBudget:
    """Counts each user's cancellations in the current period."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._period_ends_at = 0.0

    def admit(self, user: str, entry: Entry, now: float) -> Entry | None:
        """Return what to record for an entry. The first one beyond the limit says that others are omitted."""
        action, subject, _ = entry
        if action != "cancel-timer":
            return entry
        if now >= self._period_ends_at:
            self._counts.clear()
            self._period_ends_at = now + PERIOD_S
        self._counts[user] += 1
        if self._counts[user] <= ENTRIES_MAX:
            return entry
        if self._counts[user] == ENTRIES_MAX + 1:
            return "cancel-timers", subject, f"more than {ENTRIES_MAX} in an hour; the others are not recorded"
        return None
