"""The focus on clocks: delays, schedules, windows and leases while clocks are wrong, often with a node down.

The ``timers`` and ``polls`` workloads for 12 virtual seconds under clock faults. In most seeds a node with a right
clock is down for 9 s.
"""

from typing import override

from corgi.lab.sim.clients.poll_topic import PollTopic
from corgi.lab.sim.clients.timed_topic import TimedTopic
from corgi.lab.sim.faults import CLOCK_KINDS
from corgi.lab.sim.focus.scenario import Scenario

OUTAGE_SHARE = 0.6  # of the seeds
OUTAGE_S = 9.0


class Clocks(Scenario):
    """Faults are far enough apart that lateness shows."""

    fault_kinds = (*CLOCK_KINDS, "clock-jump", "hand-over", "kill")
    paces_s = (1.0, 3.0)
    faults_s = 12.0
    calm_s = 2.0
    settle_s = 15.0
    required = ("messages_polled",)
    checks = ("early", "late", "schedule-missed", "dedup-late", "poll-early", "poll-late", "waits-for-clocks")

    @override
    def start(self) -> None:
        self.spawn("timer client", TimedTopic(self.context).run)
        self.spawn("job publisher", PollTopic(self.context, self.spawn).run)
        if self.faults.clocks.unreliable and self.chance.random() < OUTAGE_SHARE:
            self.world.at(1.0 + self.chance.random() * (self.faults_s - OUTAGE_S - 1.0), self._outage)

    def _outage(self) -> None:
        """Stop a node whose clock is right, so that the right clocks that remain may be no majority."""
        node = self.chance.choice([node for node in self.cluster.members if node not in self.faults.clocks.unreliable])
        self.cluster.kill(node)
        self.world.after(OUTAGE_S, self.cluster.start, node)
