"""The focus on new voters: the replica count changes back and forth, while announcements to learners are delayed.

Every member of a chosen replica set has a copy, unless it has lost its disk (``voter-without-copy``).
"""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import override

from corgi.base.ids import GroupId, NodeId
from corgi.broker.paxos_groups.group import Group
from corgi.client.transport.requests import ask
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import attempt
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.scenario import Scenario
from corgi.wire.node_messages import SetReplicas

NODES = 4
POLL_S = 0.002
CHECK_S = 0.02
MOVE_S = 1.0  # how long the operator waits for replicas to be added or dropped
COPY_S = 0.05  # for a learner to complete its copy
PLAN_S = 0.15  # for a new plan to be announced
LAGS_S = (0.5, 1.0)


class Voters(Scenario):
    """Checks that a node has a copy of each Paxos group whose latest replica set contains it."""

    fault_kinds = ("kill", "power", "cut", "hand-over", "slow-disk")
    paces_s = (1.0, 2.0)
    faults_s = 8.0
    settle_s = 30.0
    checks = ("voter-without-copy",)

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self.cluster.sets_change = True

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, nodes=NODES)

    @override
    def start(self) -> None:
        self.spawn("operator", self._operate)
        self._check()

    async def _operate(self, machine: Machine) -> None:
        while not self.faults.healed:
            await self._set_replicas(machine, NODES - 1)
            await asyncio.sleep(MOVE_S)
            await self._set_replicas(machine, NODES)
            if (learner := await self._next_learner()) is not None:
                await self._hesitate(machine, learner)
            await asyncio.sleep(MOVE_S)

    async def _set_replicas(self, machine: Machine, replicas: int) -> None:
        await attempt(ask(machine.shell, SetReplicas(replicas, 500), timeout_s=0.5))
        self.context.history.other_operations += 1

    async def _next_learner(self) -> NodeId | None:
        """Wait until a node has installed a group in which it does not vote yet."""
        for _ in range(int(MOVE_S / POLL_S)):
            for node, group in self._copies():
                if group.wanted and not group.is_absent and not group.replica.votes:
                    return node
            await asyncio.sleep(POLL_S)
        return None

    async def _hesitate(self, machine: Machine, learner: NodeId) -> None:
        """Withdraw the plan and restore it, while the learner's messages are slow and the data links to it lag."""
        network, lag_s = self.cluster.network, self.chance.choice(LAGS_S)
        others = [node for node in self.cluster.members if node != learner]
        self.cluster.count("plans_withdrawn")
        self.faults.observer.disturbed()
        network.slow[learner] = PLAN_S
        await asyncio.sleep(COPY_S)
        for other in others:
            network.lag(other, learner, lag_s)
        for replicas in (NODES - 1, NODES):
            await self._set_replicas(machine, replicas)
            await asyncio.sleep(PLAN_S)
        network.slow.pop(learner, None)

    def _copies(self) -> Iterator[tuple[NodeId, Group]]:
        for process in filter(None, map(self.cluster.process_of, self.cluster.members)):
            for group in process.node.groups:
                yield process.id, group

    def _check(self) -> None:
        self.world.after(CHECK_S, self._check)
        for node, group in self._copies():
            if node in self._voters(group.id):
                exemption = "lost disk" if self.cluster.computers[node].doubted else ""
                if self.tally.fails("voter-without-copy", group.is_absent, exemption):
                    self.context.violate("voter-without-copy", f"node {node} votes in group {group.id} without a copy")

    def _voters(self, group: GroupId) -> tuple[NodeId, ...]:
        """Return the latest replica set that the durable votes have chosen."""
        return self.cluster.ledger.votes.latest_set(group).nodes
