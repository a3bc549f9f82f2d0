"""The focus on `corgi cluster recover`: what the manual promises of a cluster that was rebuilt from surviving disks.

The product's ``corgi cluster recover`` rebuilds a node from copies of one or two disks, in a temporary folder. A second
cluster starts from it and grows, while its nodes restart. The old one continues to issue receipts.

Acknowledged messages keep their offsets, unless the report says that their Paxos group is incomplete or a survivor's
disk had been replaced (``recovery-lost``). The reported end divides old messages from new ones, and none is repeated
(``recovery-invented``). Old receipts are refused, those of release 0.4.0 settle no new job, and every job is delivered
(``stale-receipt``).
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from functools import partial
from itertools import count, permutations
from typing import NamedTuple, override

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.client.consume.api import ConsumerApi
from corgi.client.consume.leases.polls import PollTerms
from corgi.client.consume.leases.receipts import Receipt, Verdict, parse_receipt
from corgi.client.consume.replay import replay
from corgi.client.consume.timed import Leases, poll_leases
from corgi.client.transport.requests import ask_for, info_of
from corgi.lab.history.model import History
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import attempt, is_transient, until_done
from corgi.lab.sim.clients.sessions import Connections
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.recovered_cluster import RecoveredCluster
from corgi.lab.sim.focus.scenario import Scenario
from corgi.server.backup.salvage import Salvage
from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply

EVENTS, JOBS = "events", "jobs"
PARTITIONS = 2
TERMS = PollTerms("workers", 10, 1.0, 0.2)
PAUSE_S = 0.1
OLD_RUNS_S = 0.6  # how long the old cluster issues further receipts before the new one sees them
LAG_S, LAG_SHARE = 0.6, 0.6  # a survivor is cut off for this long, in this share of the seeds
NEW_MESSAGES = 12
NEW_FAULTS, NEW_FAULTS_S, DOWN_S = 2, 2.0, 0.3  # restarts while the new cluster grows from one replica
DELIVERY_S = 10.0  # within which a recovered cluster delivers every unsettled job

Location = tuple[int, int]  # a partition of EVENTS, and an offset


class Report(NamedTuple):
    """What the recovery reports of one partition."""

    end: int = 0
    complete: bool = False
    damaged: bool = False


class Recovery(Scenario):
    """Recovers from one or two disks while clients work, and then checks the new cluster as its clients see it."""

    fault_kinds = ("kill", "power", "isolate", "depose", "slow-disk", "kill-in-flight")
    faults_s = 4.0
    settle_s = 45.0
    required = ("clusters_recovered",)
    checks = ("recovery-lost", "recovery-invented", "stale-receipt")

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self._numbers = count()
        self._sent: set[bytes] = set()
        self._acknowledged: dict[Location, bytes] = {}
        self._receipts: list[str] = []
        self._new: RecoveredCluster | None = None

    @override
    def start(self) -> None:
        self.spawn("old publisher", self._publish_old)
        self.spawn("old worker", self._lease_old)
        self.world.at(self.chance.uniform(1.0, self.faults_s - OLD_RUNS_S - LAG_S), self._choose_survivors)

    @override
    def unfinished(self) -> list[str]:
        if self._new is None:
            return ["no recovery has succeeded"]
        return super().unfinished() + ([] if self._is_healthy(self._new) else self._new.describe())

    @override
    def replicas_equal(self) -> bool:
        return super().replicas_equal() and (self._new is None or self._new.replicas_equal())

    @override
    def verify(self) -> None:
        if self._new is not None:
            self._new.compare_states()
            self._new.check_repairs()
            self._new.finish()

    # -- the old cluster -----------------------------------------------------------------------------------------------

    async def _publish_old(self, machine: Machine) -> None:
        mq = await _with_topics(machine)
        while self.context.producing:
            value = self._next_value(b"old")
            self._sent.add(value)
            if (receipt := await attempt(mq.publish(EVENTS, value, key=value))) is not None:
                self._acknowledged[receipt.partition, receipt.offset] = value
            await attempt(mq.publish(JOBS, b"job"))
            await asyncio.sleep(PAUSE_S * self.chance.random())

    async def _lease_old(self, machine: Machine) -> None:
        """Collect receipts, and settle none."""
        await _with_topics(machine)
        leases = Leases(machine.shell)
        while self.context.producing:
            found = await attempt(poll_leases(leases, JOBS, TERMS))
            self._receipts += [leased.receipt for leased in found or ()]
            await asyncio.sleep(PAUSE_S)

    def _next_value(self, prefix: bytes) -> bytes:
        self.context.history.other_operations += 1
        return b"%s %d" % (prefix, next(self._numbers))

    # -- the recovery --------------------------------------------------------------------------------------------------

    def _choose_survivors(self) -> None:
        """Schedule the recovery. Often one survivor is cut off until then, so that it misses acknowledged writes."""
        members, network = self.cluster.members, self.cluster.network
        survivors = self.chance.sample(members, min(self.chance.choice((1, 1, 2)), len(members)))
        self.world.after(LAG_S, self._recover, survivors)
        if self.chance.random() < LAG_SHARE:
            self.faults.observer.disturbed()
            for way in [way for way in permutations(members, 2) if survivors[0] in way]:
                network.block(*way, reset=True)
                self.world.after(LAG_S, network.unblock, *way)

    def _recover(self, survivors: list[NodeId]) -> None:
        old = self.cluster
        try:
            new = self._new = RecoveredCluster(old, survivors)
        except CorgiError as error:
            computers = [old.computers[node] for node in survivors]
            if error.code != "log-damaged" or not any(one.disk.damaged or one.doubted for one in computers):
                raise
            self._choose_survivors()
            return
        old.count("clusters_recovered")
        self.world.note("faults", f"recover from the disks of {survivors}")
        new.start_all()
        for _ in range(self.chance.randint(0, NEW_FAULTS)):
            self.world.after(self.chance.random() * NEW_FAULTS_S, self._restart, new, self.chance.choice(new.members))
        context = RunContext(self.world, Connections(new), new.members, History(), self.context.violate)
        rolled_back = any(old.computers[node].doubted for node in survivors)
        program = partial(self._check_new, new.salvage, set(self._sent), dict(self._acknowledged), rolled_back)
        self.machines.append(Machine(context, "new client", program, lambda _: None))

    def _restart(self, new: RecoveredCluster, node: NodeId) -> None:
        new.kill(node, power=self.chance.random() < 0.5)
        self.world.after(DOWN_S, new.start, node)

    @staticmethod
    def _is_healthy(new: RecoveredCluster) -> bool:
        """Return whether every Paxos group is on three nodes again, or on all, and its replicas are equal."""
        processes = list(filter(None, map(new.process_of, new.members)))
        groups = [group for process in processes for group in process.node.groups if group.is_serving]
        lost = any(group.lost for group in new.salvage.groups)
        grown = lost or all(len(group.replica.replicas) >= min(3, len(new.members)) for group in groups)
        return grown and new.replicas_equal()

    # -- the new cluster -----------------------------------------------------------------------------------------------

    async def _check_new(
        self,
        salvage: Salvage,
        sent: set[bytes],
        acknowledged: Mapping[Location, bytes],
        rolled_back: bool,
        machine: Machine,
    ) -> None:
        """``sent`` and ``acknowledged`` are as of the recovery. ``rolled_back``: a survivor's disk had lost votes."""
        await asyncio.sleep(OLD_RUNS_S)
        mq = await _with_topics(machine)
        reports = [_report(salvage, EVENTS, partition) for partition in range(PARTITIONS)]
        added = await self._publish_new(mq)
        for partition, report in enumerate(reports):
            if report.damaged:
                self.tally.excuse("recovery-lost", "values reported as lost")
                continue
            stored = await until_done(partial(_read, machine, mq, partition))
            self._check_origins(stored, report.end, sent)
            exemption = "reported as incomplete" if not report.complete else "replaced disk" if rolled_back else ""
            self._check_kept(stored, partition, acknowledged, exemption)
            self._check_kept(stored, partition, added, "")
        await self._check_receipts(machine, mq, _report(salvage, JOBS, 0))

    async def _publish_new(self, mq: ConsumerApi) -> dict[Location, bytes]:
        added: dict[Location, bytes] = {}
        while len(added) < NEW_MESSAGES:
            value = self._next_value(b"new")
            if (receipt := await attempt(mq.publish(EVENTS, value, key=value))) is not None:
                added[receipt.partition, receipt.offset] = value
            await asyncio.sleep(PAUSE_S * self.chance.random())
        return added

    def _check_origins(self, stored: Mapping[int, bytes], end: int, sent: set[bytes]) -> None:
        """Check that the reported end divides old messages from new ones, and that none is stored twice."""
        copies = Counter(stored.values())
        for offset, value in stored.items():
            genuine = value in sent if offset < end else value.startswith(b"new")
            if self.tally.fails("recovery-invented", not genuine or copies[value] > 1):
                text = f"offset {offset} has {value!r}, stored {copies[value]} times; the reported end was {end}"
                self.context.violate("recovery-invented", text)

    def _check_kept(
        self, stored: Mapping[int, bytes], partition: int, acknowledged: Mapping[Location, bytes], exemption: str
    ) -> None:
        for (where, offset), value in acknowledged.items():
            if where == partition and self.tally.fails("recovery-lost", stored.get(offset) != value, exemption):
                text = f"{value!r} was acknowledged at {partition}@{offset}, which has {stored.get(offset)!r}"
                self.context.violate("recovery-lost", text)

    async def _check_receipts(self, machine: Machine, mq: ConsumerApi, report: Report) -> None:
        """Use the offsets of old receipts again, present those receipts, and expect every job to be delivered."""
        receipts = {one.offset: one for one in map(parse_receipt, self._receipts)}
        last = -1
        while last < max(receipts, default=0):
            if (published := await attempt(mq.publish(JOBS, b"job"))) is not None:
                last = published.offset
        for offset, receipt in receipts.items():
            await self._present(machine, receipt)
            if offset >= report.end:  # below it, a receipt of release 0.4.0 may settle its own surviving lease
                await until_done(partial(_settle, machine, replace(receipt, history="")))
        if report.damaged:
            self.tally.excuse("stale-receipt", "values reported as lost")
            return
        missing = await self._undelivered(machine, set(range(last + 1)))
        self.tally.judge("stale-receipt", last + 1)
        if missing:
            self.context.violate("stale-receipt", f"the jobs {sorted(missing)} are not delivered after the recovery")

    async def _present(self, machine: Machine, receipt: Receipt) -> None:
        """Acknowledge through the SDK, which checks the history itself, and directly. Both must be refused."""
        [by_sdk] = await until_done(partial(Leases(machine.shell).settle, JOBS, [Verdict(str(receipt), "ack")]))
        by_node = await until_done(partial(_settle, machine, receipt))
        if self.tally.fails("stale-receipt", by_sdk is None or by_node is None):
            self.context.violate("stale-receipt", f"{receipt!r} was accepted: SDK {by_sdk}, node {by_node}")

    async def _undelivered(self, machine: Machine, offsets: set[int]) -> set[int]:
        leases, until = Leases(machine.shell), self.world.now + DELIVERY_S
        while offsets and self.world.now < until:
            found = await attempt(poll_leases(leases, JOBS, TERMS)) or ()
            offsets -= {leased.message.offset for leased in found}
            await attempt(leases.settle(JOBS, [Verdict(leased.receipt, "ack") for leased in found]))
        return offsets


async def _with_topics(machine: Machine) -> ConsumerApi:
    mq = ConsumerApi(machine.shell)
    await until_done(partial(mq.topics.create, EVENTS, partitions=PARTITIONS, exist_ok=True))
    await until_done(partial(mq.topics.create, JOBS, partitions=1, queues=True, keyless=True, exist_ok=True))
    return mq


async def _read(machine: Machine, mq: ConsumerApi, partition: int) -> dict[int, bytes]:
    messages = replay(machine.shell, mq.topics, EVENTS, "earliest", "latest", [partition], committed=True)
    return {message.offset: message.value or b"" async for message in messages}


async def _settle(machine: Machine, receipt: Receipt) -> CorgiError | None:
    """Send an acknowledgement without the SDK's checks. Return the node's refusal."""
    offset, topic = Offset(receipt.offset), await info_of(machine.shell, JOBS)
    request = SettleMessages(
        TopicId(receipt.topic_id),
        receipt.partition,
        receipt.group,
        done=(offset,),
        holder=receipt.holder,
        attempts=((offset, receipt.attempt),),
        resets=receipt.resets,
        attempts_max=receipt.attempts,
        polled=receipt.polled,
        history=receipt.history,
    )
    try:
        await ask_for(machine.shell, request, SettleMessagesReply, group=topic.groups[0])
    except CorgiError as error:
        if is_transient(error):
            raise
        return error
    return None


def _report(salvage: Salvage, name: str, partition: int) -> Report:
    meta = salvage.groups[0]
    topic = None if meta.machine.topics is None else meta.machine.topics.by_name.get(name)
    if topic is None:
        return Report(complete=meta.complete)
    group = salvage.groups[topic.group_of(partition)]
    log = group.machine.partitions.get((topic.topic, partition))
    return Report(0 if log is None else log.end, group.complete, bool(group.lost))
