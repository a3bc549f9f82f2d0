"""The focus on a half-broken node: the fault lasts, and the cluster routes around it within two seconds.

Plain, deduplicated and transactional writes, jobs, and writes that may be spooled, while one node has a ``limp`` fault
for nine seconds, or all have the same one. It has no other faults.

Each write takes at most 2 s (``limping-gap``). The node loses its leadership (``limping-leads``), and only it is
reported (``limping-unnamed``). Then leaders stay, and with equal faults they never change (``limping-takeover``).
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, override

from corgi.base.cluster.impairments import Impairment
from corgi.base.ids import NodeId, ballot_node
from corgi.client.consume.api import ConsumerApi
from corgi.client.publish.transaction_api import TransactionApi
from corgi.client.tasks import start_task
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import until_done
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.limping import CAUSES, Limp
from corgi.lab.sim.network import NetworkOptions

TOPIC = "orders"
JOBS = "jobs"
AVAILABLE = "events"
PARTITIONS = 3
VALUE_BYTES = 1500  # more than a packet
LOAD_FROM_S = 5.5  # by then each node leads a Paxos group
BEGIN_S = 6.0
PAUSE_MAX_S = 2.0
SETTLED_AFTER_S = 6.5  # slowness is noticed later than a stall
EVERYWHERE_SHARE = 0.2  # of the runs give all nodes the same fault
EVERYWHERE = ("narrow-data", "crawling-disk", "stalled-data")
WATCH_S = 0.1
WRITES = ("plain", "plain", "deduplicated", "available", "plain", "job", "available")


class _Client(ConsumerApi, TransactionApi):
    """The parts of the SDK that need no endpoint."""


class Limping(Scenario):
    """One node has a fault of ``sim.limping`` until the end, or all nodes have the same one."""

    fault_kinds = ()
    mixes_faults = False  # its bounds hold for one fault
    faults_s = 15.5
    settle_s = 30.0
    required = ("limping_writes",)
    checks = ("limping-gap", "limping-unnamed", "limping-leads", "limping-takeover")

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        usual = ClusterOptions()
        return replace(
            drawn,
            groups=3,
            clock_skew=False,
            network=NetworkOptions(),
            segment_bytes=usual.segment_bytes,
            value_bytes_max=usual.value_bytes_max,
            flight_bytes_max=usual.flight_bytes_max,
            apply_per_turn=usual.apply_per_turn,
        )

    @override
    def start(self) -> None:
        self._everywhere = self.chance.random() < EVERYWHERE_SHARE
        self._kind = self.chance.choice(EVERYWHERE if self._everywhere else list(CAUSES))
        nodes = self.cluster.members if self._everywhere else [self.chance.choice(self.cluster.members[:PARTITIONS])]
        self._limps = [Limp(self.cluster, node, self._kind, self.chance, until=self.faults_s) for node in nodes]
        self._writes: list[tuple[float, float, str]] = []  # start, end and kind
        self._handled: set[bytes] = set()
        self._leaders: list[tuple[float, tuple[NodeId, ...]]] = []  # of the Paxos groups, at each change
        self._reported: set[Impairment] = set()  # since the cluster has had time to settle
        self.faults.injected += 1
        self._began_at = BEGIN_S + self.chance.random()
        self.world.at(self._began_at, self._begin)
        self._watch()
        self.spawn("publisher", self._publish)

    def _begin(self) -> None:
        self.faults.observer.disturbed()
        self.cluster.count(f"limping {self._kind}")
        for limp in self._limps:
            limp.begin()

    @override
    def heal(self) -> None:
        for limp in self._limps:
            limp.end()

    async def _publish(self, machine: Machine) -> None:
        mq = _Client(machine.shell)
        await until_done(lambda: mq.topics.create(TOPIC, partitions=PARTITIONS, exist_ok=True))
        await until_done(lambda: mq.topics.create(JOBS, partitions=PARTITIONS, queues=True, exist_ok=True))
        await until_done(
            lambda: mq.topics.create(AVAILABLE, partitions=PARTITIONS, availability="available", exist_ok=True)
        )
        self._worker = self.spawn("worker", self._work)
        await asyncio.sleep(LOAD_FROM_S - self.world.now)
        tasks = [start_task(self._transact(mq), loop=machine.loop)]
        while self._is_loaded:
            key = b"%d" % len(tasks)
            kind = WRITES[len(tasks) % len(WRITES)]
            tasks.append(start_task(self._timed(kind, partial(self._write, mq, kind, key)), loop=machine.loop))
            await asyncio.sleep(0.025)
        await asyncio.gather(*tasks)
        self._worker.ask_to_stop()

    @property
    def _is_loaded(self) -> bool:
        return self.world.now < self.faults_s - PAUSE_MAX_S

    async def _write(self, mq: _Client, kind: str, key: bytes) -> None:
        if kind == "job":
            await mq.publish(JOBS, key, key=key, timestamp=0)
            while key not in self._handled:  # noqa: ASYNC110 - the worker is another process
                await asyncio.sleep(WATCH_S)
        elif kind == "available":
            await mq.publish(AVAILABLE, bytes(VALUE_BYTES), key=key, timestamp=0)
        else:
            dedup_id = key.decode() if kind == "deduplicated" else None
            await mq.publish(TOPIC, bytes(VALUE_BYTES), key=key, timestamp=0, dedup_id=dedup_id)

    async def _transact(self, mq: _Client) -> None:
        async def write_everywhere() -> None:
            async with mq.atomic("limping") as transaction:
                for partition in range(PARTITIONS):
                    transaction.publish(TOPIC, b"part", partition=partition, timestamp=0)

        while self._is_loaded:
            await self._timed("transactional", write_everywhere)
            await asyncio.sleep(0.2)

    async def _work(self, machine: Machine) -> None:
        async def handle(message: Any) -> None:
            self._handled.add(message.value)

        await ConsumerApi(machine.shell).run(handle, JOBS, group="app", stop=machine.stop)

    async def _timed(self, kind: str, write: Callable[[], Awaitable[Any]]) -> None:
        began_at = self.world.now
        await until_done(write)
        self._writes.append((began_at, self.world.now, kind))
        self.cluster.count("limping_writes")

    def _watch(self) -> None:
        """Record the leaders by their ballots, and what the nodes report."""
        if self.faults.healed:
            return
        self.world.after(WATCH_S, self._watch)
        nodes = [process.node for process in map(self.cluster.process_of, self.cluster.members) if process]
        if not nodes:
            return
        ballots = [max([node.groups[group.id].replica.ballot for node in nodes]) for group in nodes[0].groups]
        leaders = tuple(map(ballot_node, ballots))
        if not self._leaders or self._leaders[-1][1] != leaders:
            self._leaders.append((self.world.now, leaders))
        if self.world.now > self._began_at + SETTLED_AFTER_S:
            self._reported.update(*[node.election.progress.impairments() for node in nodes])

    @override
    def verify(self) -> None:
        since = self._began_at + (0.0 if self._everywhere else SETTLED_AFTER_S)
        changes = [change for change in self._leaders if change[0] > since]
        self._check("limping-takeover", changes, f"the leaders changed: {changes}")
        if self._everywhere:
            return
        for began_at, ended_at, kind in self._writes:
            text = f"a {kind} write took from {began_at:.2f} s to {ended_at:.2f} s"
            self._check("limping-gap", ended_at - began_at > PAUSE_MAX_S, text)
        node = self._limps[0].node
        about_it = {report for report in self._reported if node in (report.node, report.peer)}
        is_named = any(report.cause in CAUSES[self._kind] for report in about_it)
        text = f"the nodes reported {sorted(self._reported)}"
        self._check("limping-unnamed", about_it != self._reported or not is_named, text)
        may_lead = self._kind == "unresolved-name" and node == 2  # it still dials node 3
        leaders = self._leaders[-1][1]
        self._check("limping-leads", node in leaders and not may_lead, f"the leaders are {leaders}")

    def _check(self, name: str, broken: object, text: str) -> None:
        if self.tally.fails(name, broken) and not self.cluster.findings.violations:
            nodes = [limp.node for limp in self._limps]
            self.context.violate(name, f"with {self._kind} on nodes {nodes} since {self._began_at:.2f} s, {text}")
