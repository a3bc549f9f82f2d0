"""The focus on starved nodes: without enough CPU time or disk bandwidth, a cluster slows down and does nothing else."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from corgi.base.ids import NodeId
from corgi.client.consume.api import ConsumerApi
from corgi.sim.clients.machines import Machine
from corgi.sim.cluster import ClusterOptions
from corgi.sim.focus.scenario import Scenario, until_done

TOPIC, GROUP = "jobs", "app"
BEGIN_S = 1.5
ADAPT_S = 4.0  # for the nodes to learn how long stalls last
TAKEOVERS_MAX = 2  # after that, because a stall may be longer than all earlier ones
BACKLOG_S = 7.0  # longer than the tolerated difference between clocks


class Starved(Scenario):
    """Nodes run in slices, as under a CPU limit, and its disk may be slow.

    In some runs the nodes' messages finally fall seconds behind, as they do when a node cannot keep up with its input.
    """

    fault_kinds = ()
    faults_s = 16.0
    settle_s = 30.0
    required = ("starved_jobs",)

    @classmethod
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, groups=3, clock_skew=False)

    def start(self) -> None:
        longest_s = self.chance.choice((0.09, 0.5, 0.9))
        self._stall_s = {node: longest_s * self.chance.choice((0.3, 1.0, 1.0)) for node in self.cluster.members}
        self._run_s = self.chance.choice((0.01, 0.5, 1.0))
        self._published: list[bytes] = []
        self._runs: Counter[tuple[bytes, int]] = Counter()  # by offset too: a publish that timed out is repeated
        self._backlog_at = self.faults_s - BACKLOG_S - 1 if self.chance.random() < 0.4 else self.faults_s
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
            tasks.append(machine.loop.create_task(until_done(publish)))
            await asyncio.sleep(0.1)
        await asyncio.gather(*tasks)

    async def _work(self, machine: Machine) -> None:
        async def handle(message: Any) -> None:
            self._runs[message.value, message.offset] += 1
            self.cluster.count("starved_jobs")

        await ConsumerApi(machine.shell).run(handle, TOPIC, group=GROUP, stop=machine.stop)

    def unfinished(self) -> list[str]:
        if self._publisher.alive or {job for job, _ in self._runs} != set(self._published):
            return ["jobs are waiting"]
        for machine in self.machines:
            machine.ask_to_stop()
        return super().unfinished()

    def verify(self) -> None:
        nodes = [process.node for node in self.cluster.members if (process := self.cluster.process_of(node))]
        events = [event for node in nodes for event in node.events]
        if blamed := [detail for _, name, _, detail in events if name == "clock-wrong"]:
            self.context.violate("starved-clock", f"a node blamed its correct clock: {blamed[0]}")
        lost = [at for at, name, _, _ in events if name == "leader-lost" and BEGIN_S + ADAPT_S < at < self._backlog_at]
        self.cluster.count("starved_takeovers", len(lost))
        if len(lost) > TAKEOVERS_MAX:
            self.context.violate("starved-takeovers", f"leaders were suspected {len(lost)} times")
        if self._backlog_at == self.faults_s and (twice := [job for job, runs in self._runs.items() if runs > 1]):
            self.context.violate("starved-repeat", f"jobs ran twice: {twice}")
