"""Wall clocks that are wrong by a year, combined with retention by age. Drawn from a separate random stream.

Either a minority of the clocks is wrong, or all are, as on a single machine. The error lasts 10 ms, a second or as long
as ``clock_faults`` allows, in either direction.
The topic retains one week. Its producers (``records.date``) date some records two
weeks back, which may be deleted, and some a year ahead. No younger record may ever be deleted (``lost-write``), and log
time must not run ahead while most clocks are right (``log-time-ahead``).
"""

from corgi.lab.sim.checks.true_time import Deadline, Kind
from corgi.lab.sim.clients.context import RunContext, Topic
from corgi.lab.sim.clients.records import WEEK_MS
from corgi.lab.sim.clock_faults import YEAR_MS, ClockFaults
from corgi.lab.sim.cluster import Cluster
from corgi.lab.sim.world import true_s

SHARE = 0.2  # of all runs


class Years:
    """The clock faults and their topic. ``topic`` is None in a run without them."""

    def __init__(self, cluster: Cluster, context: RunContext, clocks: ClockFaults, wanted: bool | None = None) -> None:
        """With ``wanted`` None, the seed decides whether the run has these faults."""
        self._cluster = cluster
        self._context = context
        self._clocks = clocks
        self._world = context.world
        self._chance = chance = context.world.stream("years")
        self.topic: Topic | None = None
        drawn = chance.random() < SHARE
        if drawn if wanted is None else wanted:
            self.topic = Topic("dated", chance.choice((1, 2)), config={"retention_ms": str(WEEK_MS)})
        together = not clocks.unreliable or chance.random() < 0.3
        self._wrong = cluster.members if together else clocks.unreliable

    def start(self, until: float) -> None:
        """Schedule a few clock jumps before ``until`` (s)."""
        if self.topic is not None:
            for _ in range(self._chance.choice((1, 3, 6))):
                self._world.at(2.0 + self._chance.random() * (until - 2.0), self._jump)

    def _jump(self) -> None:
        self._clocks.set(self._wrong, self._chance.choice((YEAR_MS, YEAR_MS, -YEAR_MS)))
        self._cluster.count("wrong_years")
        lasts_s = self._chance.choice((0.01, 1.0, None))
        if lasts_s is not None:
            self._world.after(lasts_s, self._clocks.set, self._wrong, 0)

    def verify(self) -> None:
        """Check at the end of a run that log time is not further ahead than a majority of the clocks ever was."""
        now, time = self._world.now, self._context.time
        for process in filter(None, map(self._cluster.process_of, self._cluster.up())):
            for group in process.node.groups:
                stamped = true_s(group.machine.log_time_ms)
                if group.is_serving and time.too_early("log-time-ahead", Deadline(Kind.DATE, 0.0, stamped), now):
                    text = f"log time of group {group.id} is {stamped - now:.1f} s ahead at node {process.id}"
                    self._context.violate("log-time-ahead", text)
