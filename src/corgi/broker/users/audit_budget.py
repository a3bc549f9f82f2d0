"""The limit on audit entries for actions on single messages.

An application may cancel a timer for each order, and a retry of dead letters reopens each message with a request of its
own. Unlimited entries would displace all others from the audit log.
"""

from collections import Counter

from corgi.broker.access.entries import Entry

ENTRIES_MAX = 100  # of one user and action on one node in a period
PERIOD_S = 3_600.0
_SUMMARIES = {  # by limited action: the action of the entry that stands for the omitted ones
    "cancel-timer": "cancel-timers",
    "purge-messages": "purge-messages",
    "reopen-messages": "reopen-messages",
}


class AuditBudget:
    """Counts each user's limited actions in the current period."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()
        self._period_ends_at = 0.0

    def admit(self, user: str, entry: Entry, now: float) -> Entry | None:
        """Return what to record for an entry. The first one beyond the limit says that others are omitted."""
        action, subject, _ = entry
        if action not in _SUMMARIES:
            return entry
        if now >= self._period_ends_at:
            self._counts.clear()
            self._period_ends_at = now + PERIOD_S
        self._counts[user, action] += 1
        if self._counts[user, action] <= ENTRIES_MAX:
            return entry
        if self._counts[user, action] == ENTRIES_MAX + 1:
            return _SUMMARIES[action], subject, f"more than {ENTRIES_MAX} in an hour; the others are not recorded"
        return None
