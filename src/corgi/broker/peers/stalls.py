"""The record of recent stalls, from which an overloaded node derives its patience with its peers.

A takeover helps when one node has failed. It does not help when nodes stall again and again, because they lack CPU time
or share a slow disk: the successor stalls too, and each takeover adds work. One stall says nothing about the next, so
only stalls that have occurred in REPEATS different seconds count.
"""

WINDOW_S = 15
REPEATS = 3
MARGIN_FACTOR = 3.0  # a round trip may meet a stall on each side
MARGIN_MAX = 8.0  # in suspicion times


class Stalls:
    """``margin_s`` is the silence to tolerate in addition to the usual one."""

    __slots__ = ("_longest", "_own", "_suspicion_s", "margin_s", "own_at", "own_total_s")

    def __init__(self, suspicion_s: float) -> None:
        self.margin_s = 0.0
        self.own_total_s = 0.0
        self.own_at = float("-inf")  # when this node's event loop was last late
        self._suspicion_s = suspicion_s
        self._longest: dict[int, float] = {}  # the longest stall that ended in each second
        self._own: dict[int, float] = {}  # the total of this node's stalls that ended in each second

    @property
    def repeated(self) -> bool:
        """Whether stalls that could be taken for a failure keep occurring."""
        return self.margin_s >= MARGIN_FACTOR * self._suspicion_s

    @property
    def own_share(self) -> float:
        """The share of the recent past in which this node's event loop was late. One long stall counts as a second."""
        return sum([min(seconds, 1.0) for seconds in self._own.values()]) / WINDOW_S

    def own(self, now: float, seconds: float) -> None:
        """Record that this node's event loop was late."""
        self.own_total_s += seconds
        self.own_at = now
        self._own[int(now)] = self._own.get(int(now), 0.0) + seconds
        self._record(now, seconds)

    def untimed(self, seconds: float) -> None:
        """Record a long time between two timers, which made neither late. A starved node spends most of its time so."""
        self.own_total_s += seconds

    def peer(self, now: float, seconds: float) -> None:
        """Record that a peer has answered again after the suspicion time. After a long one, a takeover was right."""
        if seconds < MARGIN_MAX * self._suspicion_s:
            self._record(now, seconds)

    def forget_old(self, now: float) -> None:
        if self._longest and next(iter(self._longest)) <= now - WINDOW_S:
            self._longest = {at: seconds for at, seconds in self._longest.items() if at > now - WINDOW_S}
            self._own = {at: seconds for at, seconds in self._own.items() if at > now - WINDOW_S}
            self._update()

    def _record(self, now: float, seconds: float) -> None:
        self._longest[int(now)] = max(seconds, self._longest.get(int(now), 0.0))
        self._update()

    def _update(self) -> None:
        stalls = sorted(self._longest.values())
        usual_s = stalls[-REPEATS] if len(stalls) >= REPEATS else 0.0
        self.margin_s = min(MARGIN_FACTOR * usual_s, MARGIN_MAX * self._suspicion_s)
