"""The focus on growth: nodes join a cluster with skewed topics, and in the end none may carry much more than its share.

The check does not use the figures that the nodes report. It adds up the acknowledged messages of each leader, and the
live values on each disk.

Three nodes grow to six, and get more Paxos groups, while topics with skewed traffic and retention are written.
``tests/sim/test_thirty_nodes.py`` repeats it with 30 nodes.

Once nothing moves, no node has over 1.5 times the mean in the traffic that it leads, or in live bytes (``unbalanced``).
"""

import asyncio
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import ClassVar, override

from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import GROUPS_DEFAULT, KIB
from corgi.broker.node.node import Node
from corgi.client.admin.nodes import Nodes
from corgi.client.consume.api import ConsumerApi
from corgi.client.tasks import start_task
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import attempt, until_done
from corgi.lab.sim.cluster import ClusterOptions, address_of
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.scenario import Scenario
from corgi.wire.node_messages import JoinCluster

LOAD_MAX = 1.5  # times the mean
MESSAGE_BYTES = 3_000  # in the busiest partition
RETENTION_BYTES = 150 * KIB  # of the topic that keeps most
PACE_S = 0.25
WINDOW_S = 2.0  # of one measurement
PATIENCE = 3  # measurements above the limit, while nothing moves


class Growth(Scenario):
    """Grows a cluster to ``nodes`` and ``groups``. One topic spans the first groups, and each added group gets one."""

    nodes: ClassVar[int] = 6
    groups: ClassVar[int] = 18
    workloads: ClassVar[Mapping[str, object]] = {"chunks": False, "shrink": False}
    fault_kinds = ("kill", "power", "pause", "isolate", "hand-over")
    paces_s = (1.0, 2.0)
    faults_s = 4.0
    settle_s = 120.0
    required = ("loads_measured",)
    checks = ("unbalanced",)

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self.cluster.sets_change = True
        self._written: Counter[tuple[str, int]] = Counter()  # by topic and partition
        self._writers: list[asyncio.Future[None]] = []
        self._writing = True

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(
            drawn,
            groups=GROUPS_DEFAULT,
            segment_bytes=ClusterOptions().segment_bytes,
            network=replace(drawn.network, bytes_per_s=ClusterOptions().network.bytes_per_s),
            load_smoothing_s=1.5,
            imbalance_traffic_min=KIB,
            imbalance_bytes_min=32 * KIB,
        )

    @override
    def start(self) -> None:
        self.spawn("operator", self._operate)

    async def _operate(self, machine: Machine) -> None:
        mq, admin = ConsumerApi(machine.shell), Nodes(machine.shell)
        traffic, sizes = self._skewed(), self._skewed()
        await self._start_topic(mq, "old", [traffic.pop() for _ in range(GROUPS_DEFAULT)], sizes.pop())
        await self._add_nodes(admin)
        await until_done(partial(admin.set_groups, self.groups))
        while traffic:
            await self._start_topic(mq, f"new-{len(traffic)}", [traffic.pop()], sizes.pop())
        await self._judge()
        self._writing = False
        await asyncio.gather(*self._writers)

    def _skewed(self) -> list[float]:
        """Return shares that fall exponentially, in random order. The largest, 1, is about a node's part of the sum."""
        shares = [math.exp(-rank / self.nodes) for rank in range(self.groups)]
        self.chance.shuffle(shares)
        return shares

    async def _start_topic(self, mq: ConsumerApi, name: str, traffic: Sequence[float], size: float) -> None:
        """Create a topic, and write to each partition with its share of the traffic."""
        kept = int(size * RETENTION_BYTES)
        await until_done(partial(mq.topics.create, name, partitions=len(traffic), exist_ok=True, retention_bytes=kept))
        for partition, share in enumerate(traffic):
            writing = self._write(mq, name, partition, bytes(int(share * MESSAGE_BYTES)))
            self._writers.append(start_task(writing))

    async def _write(self, mq: ConsumerApi, topic: str, partition: int, value: bytes) -> None:
        await asyncio.sleep(self.chance.random() * PACE_S)
        while self._writing:
            pause = start_task(asyncio.sleep(PACE_S))
            if await attempt(mq.publish(topic, value, partition=partition)) is not None:
                self._written[topic, partition] += len(value)
                self.context.history.other_operations += 1
            await pause

    async def _add_nodes(self, admin: Nodes) -> None:
        await until_done(partial(admin.set_replicas, 3))
        token = await until_done(partial(admin.invite, count=self.nodes))
        for node in map(NodeId, range(len(self.cluster.members) + 1, self.nodes + 1)):
            address, incarnation = address_of(node), self.chance.randbytes(16)
            await until_done(partial(admin.join, JoinCluster(token, incarnation, address, address, f"host-{node}")))
            self.cluster.join(node, incarnation)
            self.context.nodes = self.cluster.members

    async def _judge(self) -> None:
        """Measure until the cluster is at rest and balanced, or has stayed at rest although it is not."""
        failures, ratios = 0, dict[str, float]()
        while failures < PATIENCE:
            before = self._resting_leaders()
            self._written.clear()
            await asyncio.sleep(WINDOW_S)
            if not before or before != self._resting_leaders() or not self._written:
                failures = 0
                continue
            ratios = self._ratios(before)
            if max(ratios.values()) <= LOAD_MAX:
                break
            failures += 1
        self.cluster.count("loads_measured")
        for name, ratio in ratios.items():
            self.cluster.count(f"highest_{name}_percent_of_mean", round(100 * ratio))
            if self.tally.fails("unbalanced", ratio > LOAD_MAX):
                self.context.violate("unbalanced", f"a node has {ratio:.2f} times the mean {name}, and nothing moves")

    def _running(self) -> list[Node]:
        return [process.node for process in map(self.cluster.process_of, self.cluster.members) if process]

    def _resting_leaders(self) -> dict[GroupId, NodeId]:
        """Return each group's leader, or nothing while there is a fault or a group is not where it should be."""
        nodes, places = self._running(), self.cluster.recorded().places
        if not self.faults.healed or len(nodes) < len(self.cluster.members):
            return {}
        leaders = {}
        for node in nodes:
            for group in node.groups:
                place, own = places.get(group.id), node.options.node
                if place is None or place.goal or group.is_serving != (own in place.nodes) or group.slots.missing:
                    return {}
                if group.replica.leading != (own == place.nodes[0]):
                    return {}
                leaders[group.id] = place.nodes[0]
        return leaders

    def _ratios(self, leaders: Mapping[GroupId, NodeId]) -> dict[str, float]:
        """Return the highest load of any node over the mean."""
        traffic = dict.fromkeys(self.cluster.members, 0)
        topics = self._running()[0].meta.topics.by_name
        for (topic, partition), written in self._written.items():
            traffic[leaders[topics[topic].group_of(partition)]] += written
        stored = [sum(group.slots.live_bytes for group in node.groups) for node in self._running()]
        loads = {"traffic": list(traffic.values()), "bytes": stored}
        return {name: max(each) * len(each) / sum(each) for name, each in loads.items()}
