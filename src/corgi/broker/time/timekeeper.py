"""The cluster's date on one node. It serves delays, schedules, expiry, retention and credentials (ADR 12).

- A node continues its date on its monotonic clock. Only a majority of the members whose clocks agree can move it.
- A node that has just started has no date. It takes one from such a majority, or else from a peer that has one.
- A forward step of the node's own clock may be the end of a suspension, so it loses its date in the same way.
- Without a majority, the latest date of any peer wins, because a monotonic clock can stand still but cannot run ahead.

Clocks and dates are represented by their origins, as in ``readings``.

Invariant: while a majority of the members' clocks is right, the date is either right or unknown.
"""

from math import inf

from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.base.support.tuples import new
from corgi.base.wake import NO_WAKE
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.time.readings import Reading, agree, bounds, latest_confirmed, latest_date
from corgi.broker.time.steady_clock import SteadyClock
from corgi.core.paxos.node_messages import Gossip, Heartbeat

JITTER_MS = 2  # between two readings of the wall clock and the monotonic clock
MOVED_MS = 250  # a smaller change of an origin is drift or network delay
CHECK_S = 0.25
REPORT_AFTER_S = 5.0  # a node that has just started needs a round of heartbeats


class Timekeeper:
    """Implements ``service.host.Dates``. All results are in ms since 1970.

    Attributes:
        steps: How often this node's own clock has stepped.
    """

    def __init__(self, ctx: NodeContext) -> None:
        self._ctx = ctx
        now = ctx.clock.now()
        self._own = ctx.clock.wall_ms() - int(now * 1000)
        self._readings: dict[NodeId, Reading] = {}
        self._known = False
        self._date: int | None = None  # without ``_known``, the date before the clock stepped
        self._earliest, self._latest = -inf, inf
        self._confirmed: int | None = None
        self._stamp = self._own
        self._timers: SteadyClock | None = None
        self._deletions: SteadyClock | None = None
        self._stepped_at = -inf
        self._changed_at = now  # when the date last stepped, or became known or unknown
        self._check_at = now
        self._reported = {"clock": False, "date": False}
        self.steps = 0
        self.on_moved = NO_WAKE  # the confirmed date has moved against the monotonic clock
        self._update()

    # -- for services --------------------------------------------------------------------------------------------------

    def now_ms(self) -> int:
        """Return the time for stamping values and records. Without a date, it is an estimate."""
        return self._monotonic_ms() + self._stamp

    def date_ms(self) -> int | None:
        now_ms = self._monotonic_ms()
        return now_ms + int(self._earliest) if self._known else None

    def bounds_ms(self) -> tuple[float, float]:
        now_ms = self._monotonic_ms()
        return now_ms + self._earliest, now_ms + self._latest

    def confirmed_ms(self) -> int:
        now_ms = self._monotonic_ms()
        return 0 if self._confirmed is None else now_ms + self._confirmed

    def deletion_ms(self) -> int:
        now_ms = self._monotonic_ms()
        if self._confirmed is None or self._date is None:
            return 0
        if self._deletions is None:
            machines = [group.machine for group in self._ctx.groups]
            if not any(machine.log_time_ms for machine in machines):
                return now_ms + self._confirmed  # nothing is stored yet that could expire
            stored_ms = max(machine.timeline.trusted_ms() for machine in machines)
            self._deletions = SteadyClock(self._ctx.options.clock_hold_s, stored_ms - now_ms)
        judged = self._deletions.judge(self._date, now_ms)
        return now_ms + min(judged, self._confirmed)

    def steady_s(self) -> float:
        self._monotonic_ms()
        return self._ctx.clock.now() - self._changed_at if self._known else 0.0

    def unknown_s(self) -> float:
        return 0.0 if self._known else self._ctx.clock.now() - self._changed_at

    # -- peers ---------------------------------------------------------------------------------------------------------

    def report(self) -> tuple[int, int | None, int | None]:
        """Return what peers are sent: the wall clock, and the shifts from it to the date and to the confirmed date."""
        wall_ms = self._monotonic_ms() + self._own
        date_shift = int(self._earliest) - self._own if self._known else None
        confirmed_shift = None if self._confirmed is None else self._confirmed - self._own
        return wall_ms, date_shift, confirmed_shift

    def heard(self, peer: NodeId, message: Heartbeat | Gossip, read_after: float, valid_s: float) -> None:
        """Record a peer's clock, which it read after the monotonic time ``read_after``."""
        now_ms = self._monotonic_ms()
        earliest = message.wall_ms - now_ms - JITTER_MS
        latest = message.wall_ms - read_after * 1000 + JITTER_MS if read_after > self._stepped_at else inf
        before = self._readings.get(peer)
        expires_at = now_ms / 1000 + valid_s
        self._readings[peer] = new(Reading, (earliest, latest, expires_at, message.date_shift, message.confirmed_shift))
        if before is None or not self._known or abs(earliest - before.earliest) > MOVED_MS:
            self._update()

    def forget(self, peer: NodeId) -> None:
        self._readings.pop(peer, None)

    def offset_ms(self, peer: NodeId) -> float:
        """Return how far a peer's clock is at least ahead of this node's, or behind it if negative."""
        reading = self._readings.get(peer)
        return 0.0 if reading is None else float(_clamp(self._own, reading.earliest, reading.latest) - self._own)

    # -- the date ------------------------------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Follow drift, confirm steps that have lasted, and log changes."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        self._monotonic_ms()
        self._update()
        self.deletion_ms()
        self._log("date", self.unknown_s() > REPORT_AFTER_S, "date-unknown", "date-known", "")
        if self._known:
            ahead_ms = self._own - self._earliest
            where = f"it is {abs(ahead_ms) / 1000:.0f} s {'ahead' if ahead_ms > 0 else 'behind'}"
            self._log("clock", abs(ahead_ms) > CLOCK_SKEW_MS_MAX, "clock-wrong", "clock-right", where)

    def gauges(self) -> dict[str, float]:
        unconfirmed_ms = 0 if self._date is None or self._confirmed is None else self._date - self._confirmed
        return {
            "clock_error_s": (self._own - self._earliest) / 1000 if self._known else 0.0,
            "date_unknown_s": self.unknown_s(),
            "date_unconfirmed_s": unconfirmed_ms / 1000,
        }

    def _log(self, subject: str, is_bad: bool, bad: str, good: str, detail: str) -> None:
        if is_bad != self._reported[subject]:
            self._reported[subject] = is_bad
            self._ctx.note(bad if is_bad else good, GroupId(0), detail if is_bad else "")

    def _monotonic_ms(self) -> int:
        """Return the monotonic time, after handling a step of this node's wall clock. Read origins only after this."""
        clock = self._ctx.clock
        wall_ms = clock.wall_ms()
        step_ms = wall_ms - int(clock.now() * 1000) - self._own
        if not -JITTER_MS <= step_ms <= JITTER_MS:
            self._stepped(step_ms)
        return wall_ms - self._own

    def _stepped(self, step_ms: int) -> None:
        self._own += step_ms
        self.steps += abs(step_ms) > MOVED_MS
        was_known = self._known
        if step_ms > MOVED_MS:  # if the node was suspended, every other origin has moved by as much
            self._stepped_at = self._ctx.clock.now()
            self._readings = {
                peer: reading._replace(latest=inf, date_shift=None) for peer, reading in self._readings.items()
            }
            self._known = False
            self._latest += step_ms
        self._update()
        if was_known and not self._known:
            self._changed_at = self._stepped_at

    def _update(self) -> None:
        ctx, now = self._ctx, self._ctx.clock.now()
        members = ctx.options.members
        self._readings = {peer: one for peer, one in self._readings.items() if one.expires_at > now and peer in members}
        readings = [Reading(self._own, self._own), *self._readings.values()]
        majority = len(members) // 2 + 1
        earliest, latest = bounds(readings, majority)
        agreed = agree(readings, majority)
        if self._known and agreed:
            self._set(_move(self._earliest, earliest, latest), readings, now)
        elif self._known:
            self._set(max(self._earliest, latest_date(readings)[0]), readings, now)
        elif (date := self._first_date(readings, (earliest, latest) if agreed else (-inf, inf))) is not None:
            self._set(date, readings, now)
        elif earliest > -inf:
            self._earliest, self._latest = earliest, latest
        self._stamp = self._stamp_origin()
        ctx.dates_values = self._date is not None

    def _first_date(self, readings: list[Reading], agreed: tuple[float, float]) -> float | None:
        """Return the date for a node that has none, if a peer or a majority provides one."""
        date: float | None = None
        for earliest, latest in (latest_date(readings), agreed):
            if latest - earliest <= 2 * CLOCK_SKEW_MS_MAX:
                preferred = next(one for one in (date, self._date, self._own) if one is not None)
                agrees_to = min(latest, earliest + CLOCK_SKEW_MS_MAX)  # ``latest`` may come from a wrong clock
                date = _move(preferred, earliest, agrees_to)
        return date

    def _set(self, origin: float, readings: list[Reading], now: float) -> None:
        date = int(origin)
        if self._date is None or abs(date - self._date) > CLOCK_SKEW_MS_MAX:
            self._changed_at = now
        self._known = True
        self._date = self._earliest = self._latest = date
        by_peers = latest_confirmed(readings)
        if self._timers is None:
            self._timers = SteadyClock(self._ctx.options.clock_hold_s, by_peers)
        elif by_peers is not None:
            self._timers.confirm(min(by_peers, date))
        confirmed = self._timers.judge(date, int(now * 1000))
        if confirmed != self._confirmed:
            self._confirmed = confirmed
            self.on_moved()

    def _stamp_origin(self) -> int:
        """Return the origin of ``now_ms``. A stamp that is too late only makes a message seem younger."""
        if self._known or self._date is None:
            return int(self._latest) if self._latest < inf else int(max(self._earliest, self._own))
        return self._date


def _clamp(value: float, lowest: float, highest: float) -> float:
    return min(max(value, lowest), highest)


def _move(origin: float, earliest: float, latest: float) -> float:
    """Return the origin if it is in the range. After a step, ``earliest`` is the better estimate."""
    return earliest if origin > latest + MOVED_MS else _clamp(origin, earliest, latest)
