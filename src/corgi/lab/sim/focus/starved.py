"""The focus on starved nodes: without enough CPU time or disk bandwidth, a cluster slows down and does nothing else.

Jobs, while the nodes run in slices for 15 virtual seconds, on slow disks. Their messages may finally fall seven seconds
behind.

Takeovers cease (``starved-takeovers``), no clock is blamed (``starved-clock``), and no job runs twice
(``starved-repeat``).
"""

import asyncio
from dataclasses import replace
from functools import partial
from math import inf
from random import Random
from typing import Any, override

from corgi.base.ids import NodeId
from corgi.client.consume.api import ConsumerApi
from corgi.client.tasks import start_task
from corgi.lab.sim.checks.true_time import AGREE_S
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import until_done
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.process import Process

TOPIC, GROUP = "jobs", "app"
BEGIN_S = 1.5
ADAPT_S = 4.0  # for the nodes to learn how long stalls last
TAKEOVERS_MAX = 2  # after that, because a stall may be longer than all earlier ones
BACKLOG_S = 7.0  # longer than the tolerated difference between clocks
WATCH_S = 0.1
AFTERMATH_S = 8.0  # the longest that another fault and the recovery from it take


class Starved(Scenario):
    """Nodes run in slices, as under a CPU limit, and its disk may be slow.

    In some runs the nodes' messages finally fall seconds behind, as they do when a node cannot keep up with its input.
    """

    fault_kinds = ()
    faults_s = 16.0
    settle_s = 30.0
    required = ("starved_jobs",)
    checks = ("starved-clock", "starved-takeovers", "starved-repeat")
    paces_s = (3.0, 6.0)

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, groups=3, clock_skew=False)

    @override
    def start(self) -> None:
        longest_s = self.chance.choice((0.09, 0.5, 0.9))
        self._stall_s = {node: longest_s * self.chance.choice((0.3, 1.0, 1.0)) for node in self.cluster.members}
        self._run_s = self.chance.choice((0.01, 0.5, 1.0))
        self._published: list[bytes] = []
        self._runs: dict[tuple[bytes, int], list[float]] = {}  # by offset too: a publish that timed out is repeated
        self._events: list[tuple[float, NodeId, str, str]] = []  # true time, node, name, detail
        self._seen: dict[Process, float] = {}
        self._backlog_at = self.faults_s - BACKLOG_S - 1 if self.chance.random() < 0.4 else self.faults_s
        self._watch()
        self._publisher = self.spawn("publisher", self._publish)
        for node in self.cluster.members:
            self.world.at(BEGIN_S + self.chance.random() * longest_s, self._stall, node)
            self.world.at(BEGIN_S, setattr, self.cluster.computers[node].disk, "slow", self.chance.choice((0.0, 0.1)))
            if self._backlog_at < self.faults_s:
                self.world.at(self._backlog_at, self.cluster.network.slow.__setitem__, node, BACKLOG_S)

    def _stall(self, node: NodeId) -> None:
        if not self.faults.healed:
            self.faults.injected += 1
            self.cluster.pause(node)
            self.world.after(self._stall_s[node] * self.chance.uniform(0.5, 1.0), self._run, node)

    def _run(self, node: NodeId) -> None:
        self.cluster.resume(node)
        self.world.after(self._run_s * self.chance.uniform(0.5, 1.5), self._stall, node)

    async def _publish(self, machine: Machine) -> None:
        mq = ConsumerApi(machine.shell)
        await until_done(lambda: mq.topics.create(TOPIC, partitions=3, queues=True, exist_ok=True))
        self.spawn("worker", self._work)
        tasks = []
        while self.world.now < self._backlog_at:
            self._published.append(job := b"%d" % len(self._published))
            publish = partial(mq.publish, TOPIC, job, key=job, timestamp=0)
            tasks.append(start_task(until_done(publish), loop=machine.loop))
            await asyncio.sleep(0.1)
        await asyncio.gather(*tasks)

    async def _work(self, machine: Machine) -> None:
        async def handle(message: Any) -> None:
            self._runs.setdefault((message.value, message.offset), []).append(self.world.now)
            self.cluster.count("starved_jobs")

        await ConsumerApi(machine.shell).run(handle, TOPIC, group=GROUP, stop=machine.stop)

    @override
    def unfinished(self) -> list[str]:
        if self._publisher.alive or {job for job, _ in self._runs} != set(self._published):
            return ["jobs are waiting"]
        for machine in self.machines:
            machine.ask_to_stop()
        return super().unfinished()

    def _watch(self) -> None:
        """Collect the nodes' events with their true times. Those of a node's own clock stop while it is suspended."""
        self.world.after(WATCH_S, self._watch)
        for process in filter(None, map(self.cluster.process_of, self.cluster.members)):
            since = self._seen.get(process, -inf)
            fresh = [event for event in process.node.events if event[0] > since]
            self._events += [(self.world.now, process.id, name, detail) for _, name, _, detail in fresh]
            self._seen[process] = max([since, *[event[0] for event in fresh]])

    def _other_fault(self, first: float, last: float) -> str:
        """Return an exemption if a fault other than starvation may explain what happened between two times."""
        return "other fault" if any(first - AFTERMATH_S <= at <= last for at, _ in self.faults.log) else ""

    @override
    def verify(self) -> None:
        for node in self.cluster.members:
            blamed = [(at, text) for at, where, name, text in self._events if (where, name) == (node, "clock-wrong")]
            wrong = blamed and (
                self.faults.clocks.was_set(node, blamed[0][0]) or max(self.time.error(0.0, blamed[0][0])) > AGREE_S / 2
            )
            if self.tally.fails("starved-clock", blamed, "clock fault" if wrong else ""):
                self.context.violate("starved-clock", f"node {node} blamed its correct clock: {blamed[0]}")
        lost = [at for at, _, name, _ in self._events if name == "leader-lost"]
        lost = [at for at in lost if BEGIN_S + ADAPT_S < at < self._backlog_at]
        unexplained = [at for at in lost if not self._other_fault(at, at)]
        self.cluster.count("starved_takeovers", len(unexplained))
        self.tally.excuse("starved-takeovers", "other fault", len(lost) - len(unexplained))
        if self.tally.fails("starved-takeovers", len(unexplained) > TAKEOVERS_MAX):
            self.context.violate("starved-takeovers", f"leaders were suspected {len(unexplained)} times")
        for job, times in self._runs.items():
            backlog = self._backlog_at < min(self.faults_s, times[-1])
            exemption = "messages seconds behind" if backlog else self._other_fault(times[0], times[-1])
            if self.tally.fails("starved-repeat", len(times) > 1, exemption):
                self.context.violate("starved-repeat", f"{job} ran at {times}")
