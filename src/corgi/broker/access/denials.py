"""A node's recent denials and failed logins, for operators. Equal ones are counted, and logging is rate-limited."""

from typing import NamedTuple

from corgi.base.ids import GroupId
from corgi.broker.service.host import ServiceHost
from corgi.wire.user_messages import DenialInfo

DENIALS_MAX = 500
TEXT_CHARACTERS_MAX = 255
LOG_BURST = 20  # lines, and then one per LOG_INTERVAL_S
LOG_INTERVAL_S = 1.0
REPEAT_S = 60.0  # an equal denial is logged again after this long
LOGIN = "login"  # the operation of a failed login


class Denial(NamedTuple):
    """What was denied. ``enforced`` is False if the listener only audits."""

    user: str
    address: str
    request: str
    operation: str
    resource: str
    name: str
    enforced: bool = True


class RateLimitedLog:
    """Writes events to the server's log, and counts those that it drops."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._spent_to = float("-inf")
        self._dropped = 0

    def write(self, event: str, detail: str) -> None:
        now = self._host.clock.now()
        spent_to = max(self._spent_to, now - LOG_BURST * LOG_INTERVAL_S) + LOG_INTERVAL_S
        if spent_to > now:
            self._dropped += 1
            return
        self._spent_to = spent_to
        more = f" ({self._dropped} earlier events were not logged)" if self._dropped else ""
        self._dropped = 0
        self._host.note(event, GroupId(0), detail + more)


class Denials:
    """The last DENIALS_MAX different denials."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._log = RateLimitedLog(host)
        self._recent: dict[Denial, tuple[int, int, float]] = {}  # count, last time in ms, when it was last logged

    def record(self, denial: Denial) -> None:
        """Count a denial. Its names come from a client, so they are cut and made printable."""
        denial = denial._replace(user=_tame(denial.user), name=_tame(denial.name))
        now = self._host.clock.now()
        count, _, logged_at = self._recent.pop(denial, (0, 0, float("-inf")))
        refusal = "login-failed" if denial.operation == LOGIN else "denied"
        event = refusal if denial.enforced else "would-be-denied"
        self._host.count(_COUNTERS[event])
        if now - logged_at >= REPEAT_S:
            logged_at = now
            what = f"{denial.operation} {denial.resource} {denial.name!r}" if denial.resource else denial.name
            self._log.write(event, f"user {denial.user!r} at {denial.address}, {denial.request}: {what}")
        if len(self._recent) >= DENIALS_MAX:
            del self._recent[next(iter(self._recent))]
        self._recent[denial] = (count + 1, self._host.wall_ms(), logged_at)

    def recent(self) -> tuple[DenialInfo, ...]:
        """Return the denials, newest first."""
        return tuple(
            DenialInfo(time_ms, *denial[:6], count, denial.enforced)
            for denial, (count, time_ms, _) in reversed(self._recent.items())
        )


_COUNTERS = {
    "login-failed": "logins_failed",
    "denied": "requests_denied",
    "would-be-denied": "requests_would_be_denied",
}


def _tame(text: str) -> str:
    text = text[:TEXT_CHARACTERS_MAX]
    return text if text.isprintable() else "".join([one if one.isprintable() else "?" for one in text])
