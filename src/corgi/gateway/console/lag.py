"""A consumer group's lag in seconds, its history, and the diagnosis that the two give."""

from typing import NamedTuple

from corgi import GroupDescription, Lateness, OldestMessage, QueueStats
from corgi.gateway.console.formats import count, duration
from corgi.gateway.console.series import Series, slope

UNITS_MAX = 32  # the partitions with the most lag, whose oldest message is read
TOPICS_MAX = 32  # of a group of queue workers, those with the most lag are diagnosed
CURRENT_S = 3.0  # commits are periodic, so a smaller lag means nothing
TREND_S = 30.0
TREND_MIN_S = 4.0
STUCK_S = 15.0
RATE_MIN_S = 1.5
START_WORKER = "Start one with: corgi worker MODULE:APP"


class Trend(NamedTuple):
    """A diagnosis. ``tone`` is "good", "warn", "bad" or "idle"."""

    label: str
    tone: str
    detail: str


_UP_TO_DATE = Trend("Up to date", "good", "Messages are handled as they arrive.")
_TONES = ("bad", "warn", "idle", "good")


class GroupLag:
    """The latest description of a consumer group, and the history of its lag and rates.

    Queue workers often serve unrelated topics, like all functions of all apps. So each topic is diagnosed separately.

    Attributes:
        topics: For queue workers, the parts of the topics that lag.
        topic: The topic of such a part, or "".
        counts: The jobs of such a part, if the topic is a function's queue.
    """

    def __init__(self, description: GroupDescription, topic: str = "") -> None:
        self.description = description
        self.topics: dict[str, GroupLag] = {}
        self.topic = topic
        self.counts: QueueStats | None = None
        self.oldest: list[OldestMessage] = []  # oldest first
        self.behind_s = 0.0
        self.seconds, self.messages, self.incoming, self.finished = Series(), Series(), Series(), Series()
        self.at = 0.0
        self._oldest_since = 0.0
        self._totals: tuple[float, int, int, int] | None = None  # time, partitions, end offsets, lag

    def record(self, at: float, description: GroupDescription, oldest: list[OldestMessage]) -> None:
        """Add a sample."""
        if oldest[:1] != self.oldest[:1]:
            self._oldest_since = at
        self.at, self.description, self.oldest = at, description, oldest
        self.behind_s = Lateness.estimate(oldest, description.lag, 0.0, at).behind_s
        self.seconds.add(at, self.behind_s)
        self.messages.add(at, description.lag)
        ends = {(unit.topic, unit.partition): unit.end for unit in description.units}
        before, now = self._totals, (at, len(ends), sum(ends.values()), description.lag)
        if before is None or before[1] != now[1]:
            self._totals = now
        elif (elapsed_s := at - before[0]) >= RATE_MIN_S:
            self._totals, published = now, now[2] - before[2]
            self.incoming.add(at, max(published, 0) / elapsed_s)
            self.finished.add(at, max(published - (now[3] - before[3]), 0) / elapsed_s)

    @property
    def behind(self) -> str:
        """The lag in time, for display. It is unknown to a user who may not read the messages."""
        return "unknown" if self.description.lag and not self.oldest else duration(self.behind_s)

    @property
    def consumers(self) -> int:
        """The number of members, or of queue workers."""
        workers = {name for unit in self.description.units for name in unit.member.split(", ") if name}
        return len(self.description.members) or len(workers)

    @property
    def trend(self) -> Trend:
        """Whether the lag is getting better, and why not."""
        if self.topics:
            worst = min(self.topics.values(), key=lambda part: (_TONES.index(part.trend.tone), -part.behind_s))
            trend = worst.trend
            return trend if trend == _UP_TO_DATE else trend._replace(detail=f"{worst.topic}: {trend.detail}")
        lag = self.description.lag
        if not lag or (self.oldest and self.behind_s < CURRENT_S):
            return _UP_TO_DATE
        if (of_function := self._trend_of_function()) is not None:
            return of_function
        points = self.messages.since(self.at - TREND_S)
        moving = any(rate for _, rate in self.finished.since(self.at - STUCK_S))
        if not self.consumers and not moving:
            return Trend("No consumers", "bad", "Messages are waiting, and no consumer is running. Start one.")
        if not points or self.at - points[0][0] < TREND_MIN_S:
            return Trend("Measuring", "idle", "The trend appears after a few seconds.")
        if self.oldest and self.at - self._oldest_since >= STUCK_S:
            if moving:
                return Trend("Stuck on a key", "warn", "The oldest message is blocked, while others are handled.")
            return Trend("Stalled", "bad", "Consumers are connected, but they finish no messages.")
        growth = slope(points)
        if abs(growth) * TREND_S < max(lag * 0.1, 2):
            return Trend("Steady", "idle", "Consumers keep pace, but the backlog is not shrinking.")
        if ready_in_s := Lateness.estimate(self.oldest, lag, growth, self.at).ready_in_s:
            return Trend("Catching up", "good", f"At this rate, the backlog is gone in {duration(ready_in_s)}.")
        return Trend("Falling behind", "warn", f"The backlog grows by {growth:,.1f} messages per second.")

    def _trend_of_function(self) -> Trend | None:
        """Return the diagnosis that a function's counts give, if any. A flow may run long after its submission."""
        if (counts := self.counts) is None:
            return None
        if counts.paused:
            return Trend("Paused", "warn", "Its jobs start when you resume it.")
        if not self.consumers:
            return Trend("No worker", "bad", f"No worker runs it. {START_WORKER}")
        if counts.retrying:
            return Trend("Failing", "warn", f"{count(counts.retrying, 'job')} failed, and will be retried.")
        return None if counts.ready else Trend("Running", "good", "Workers have all jobs that are due.")
