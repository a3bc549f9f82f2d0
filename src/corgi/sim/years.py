"""Wall clocks that are wrong by a year, combined with retention by age. Drawn from a separate random stream.

Either one fixed node's clock is wrong, or all clocks are, as on a single machine. The error lasts 10 ms, a second or
permanently, in either direction. The topic retains one week. Its producers (``records.date``) date some records two
weeks back, which may be deleted, and some a year ahead. No younger record may ever be deleted (``lost-write``), and log
time must not run ahead while most clocks are right (``log-time-ahead``).
"""

from __future__ import annotations

from corgi.sim.clients.context import RunContext, Topic
from corgi.sim.clients.records import WEEK_MS
from corgi.sim.cluster import Cluster
from corgi.sim.world import WALL_AT_ZERO_MS

SHARE = 0.2  # of all runs
DAY_MS = 86_400_000
YEAR_MS = 365 * DAY_MS


class Years:
    """The clock faults and their topic. ``topic`` is None in a run without them."""

    def __init__(self, cluster: Cluster, context: RunContext, wanted: bool | None = None) -> None:
        """With ``wanted`` None, the seed decides whether the run has these faults."""
        self._cluster = cluster
        self._context = context
        self._world = context.world
        self._chance = chance = context.world.stream("years")
        self.topic: Topic | None = None
        drawn = chance.random() < SHARE
        if drawn if wanted is None else wanted:
            self.topic = Topic("dated", chance.choice((1, 2)), config={"retention_ms": str(WEEK_MS)})
        members = cluster.members
        self._together = len(members) == 1 or chance.random() < 0.3
        self._wrong = members if self._together else (chance.choice(members),)
        self._ahead_ms = 0  # the current error of the affected clocks

    def start(self, until: float) -> None:
        """Schedule a few clock jumps before ``until`` (s)."""
        if self.topic is not None:
            for _ in range(self._chance.choice((1, 3, 6))):
                self._world.at(2.0 + self._chance.random() * (until - 2.0), self._jump)

    def _jump(self) -> None:
        self._set(self._chance.choice((YEAR_MS, YEAR_MS, -YEAR_MS)))
        self._cluster.count("wrong_years")
        lasts_s = self._chance.choice((0.01, 1.0, None))
        if lasts_s is not None:
            self._world.after(lasts_s, self._set, 0)

    def _set(self, ahead_ms: int) -> None:
        self._world.note("years", f"clocks of {self._wrong} are {ahead_ms // DAY_MS} days ahead")
        for node in self._wrong:
            self._cluster.computers[node].clock.jump(ahead_ms - self._ahead_ms)
        self._ahead_ms = ahead_ms

    def log_time_is_ahead(self) -> bool:
        """Return whether a leader's log time is far ahead of its own time."""
        nodes = [process.node for process in map(self._cluster.process_of, self._cluster.members) if process]
        led = [(node, group) for node in nodes for group in node.groups if group.replica.leading]
        return any(group.machine.log_time_ms > node.timekeeper.latest_ms() + DAY_MS for node, group in led)

    def verify(self) -> None:
        """Check at the end of a run that log time has not run ahead."""
        true_ms = WALL_AT_ZERO_MS + int(self._world.now * 1000)
        if self.topic is None or self._together:
            return  # a node that starts while all clocks are wrong cannot know the right time
        for node in self._cluster.up():
            process = self._cluster.process_of(node)
            for group in process.node.groups if process is not None else ():
                ahead_ms = group.machine.log_time_ms - true_ms
                self._context.tally.judge("log-time-ahead")
                if ahead_ms > DAY_MS:
                    text = f"log time of group {group.id} is {ahead_ms // DAY_MS} days ahead at node {node}"
                    self._context.violate("log-time-ahead", text)
