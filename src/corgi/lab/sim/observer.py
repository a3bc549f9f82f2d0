"""The observer that records for ``checks.true_time`` how wrong the clocks are, and when the cluster can work.

It reads the simulated hardware and which nodes vote, but never a node's idea of the time. It changes nothing.
"""

from math import ceil

from corgi.lab.sim.checks.true_time import Error, Periods, Span, agreed_error
from corgi.lab.sim.cluster import Cluster
from corgi.lab.sim.process import Process

SAMPLE_S = 0.1
SPREAD_S = 1.0  # for connected nodes to hear of each other's clocks
RESOLUTION_S = 0.02  # of recorded errors, so that drift seldom changes them


class Observer:
    """Samples the cluster periodically. Call ``sample`` after setting a clock, and ``disturbed`` after other faults."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._time = cluster.findings.time
        self._whole = Periods()  # all nodes run and hear each other
        self._running: list[Process] = []
        self._have_date: list[Process] = []
        self._starts = 0

    def start(self) -> None:
        self.sample()
        self._world.after(SAMPLE_S, self.start)

    def disturbed(self) -> None:
        """End the current period of working time, because a fault may cause a failover."""
        for periods in (self._whole, self._time.working, self._time.dated):
            periods.note(self._world.now, holds=False)

    def sample(self) -> None:
        cluster, time, now = self._cluster, self._time, self._world.now
        computers = [cluster.computers[node] for node in cluster.members]
        running = [one.process for one in computers if one.process is not None and not one.process.paused]
        if running != self._running:
            self._running = running
            self.disturbed()
        starts = sum(one.starts for one in cluster.computers.values())
        time.starts += [now] * (starts - self._starts)
        self._starts = starts
        connected = self._links_are_sound()
        self._whole.note(now, holds=connected and len(running) == len(computers))
        self._note_error(agreed_error([one.clock.error_s() for one in computers]))
        working = connected and self._disks_are_sound() and self._majority_votes()
        if working and self._clocks_agree():
            self._have_date = running
        time.working.note(now, holds=working)
        time.dated.note(now, holds=working and all(process in self._have_date for process in running))
        time.full_disks.note(now, holds=any(one.disk.full for one in computers))

    def _note_error(self, exact: Error | None) -> None:
        """Record the current error. Earlier ones last until all nodes have heard of it, since a node keeps its date."""
        errors, now = self._time.errors, self._world.now
        if exact is None:
            return
        error = Error(*[ceil(side / RESOLUTION_S) * RESOLUTION_S for side in exact])
        if not errors or errors[-1][1] != error:
            errors.append((Span(now), error))
        if max(self._whole.since, errors[-1][0].began) + SPREAD_S <= now:
            for span, _ in errors[:-1]:
                span.ended = min(span.ended, now)

    def _links_are_sound(self) -> bool:
        network = self._cluster.network
        return not (network.blocked or network.slow or network.loss or network.trouble or network.defects)

    def _disks_are_sound(self) -> bool:
        disks = [process.computer.disk for process in self._running]
        return not any(disk.slow or disk.full or disk.stuck_until > self._world.now for disk in disks)

    def _majority_votes(self) -> bool:
        """Return whether every Paxos group has a majority. All nodes count if they differ in what they hold."""
        cluster = self._cluster
        voters = sum(cluster.trusted(process.id) for process in self._running)
        damaged = any(process.computer.disk.damaged for process in self._running)
        if damaged or cluster.sets_change or cluster.founders != cluster.members:
            return voters == len(cluster.members)
        return 2 * voters > len(cluster.members)

    def _clocks_agree(self) -> bool:
        """Return whether the clocks of the running nodes include an agreeing majority of all members."""
        absent = len(self._cluster.members) - len(self._running)
        errors = [process.clock.error_s() for process in self._running]
        return agreed_error([*errors, *[1e12 * (number + 1) for number in range(absent)]]) is not None
