"""The focus on idle clusters: everything that time drives must happen although no client is connected.

A client starts a few timers and leaves. The checks then read the replicas' state directly, because a request would wake
the cluster, and could advance log time.

A client starts one or two timers of up to 90 s and leaves: retention, tombstones, the compaction lag, a queue's age
limit, a delay, a schedule or a transaction timeout.

Each takes effect on every replica without any request (``idle-timer``).
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from math import inf
from random import Random
from typing import NamedTuple, override

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.limits import CLOCK_HOLD_S, CLOCK_STEP_MS
from corgi.base.records import encode_batch, restamped
from corgi.client.admin.schedules import Schedules
from corgi.client.consume.api import ConsumerApi
from corgi.client.topics.generated_settings import TopicSettings
from corgi.client.transport.requests import ask_for
from corgi.core.state.partitions.index import PartitionLog
from corgi.lab.sim.checks.true_time import AGREE_S, Deadline, Kind
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import until_done
from corgi.lab.sim.clock_faults import YEAR_MS
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.world import WALL_AT_ZERO_MS
from corgi.wire import transaction_messages as t
from corgi.wire.messages import Produce, ProduceReply

WAITS_MS = (2_000, 3_000, 5_000, 20_000, 90_000)  # the duration of a run's timers
LATE_S = 12.0  # how late a timer may be: a new leader may be needed, and compaction rests after a failed pass
PATIENCE_MS = 1_000
QUORUM = 2


class _Timer(NamedTuple):
    """Something that time drives: the settings of its topic, how to start it, and its effect on the partition."""

    config: TopicSettings
    begin: Callable[[Machine, str], Awaitable[object]]
    happened: Callable[[PartitionLog], bool]


class Idle(Scenario):
    """Starts one or two timers, each in a topic of its own."""

    fault_kinds = ("kill", "power", "power-all", "stop", "pause", "isolate")
    faults_s = 2.0
    settle_s = max(WAITS_MS) / 1000 + 2 * (LATE_S + AGREE_S) + CLOCK_HOLD_S
    required = ("idle_timers",)
    checks = ("idle-timer",)

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self._wait_ms = wait = self.chance.choice(WAITS_MS)
        compact: TopicSettings = {"cleanup": "compact", "min_cleanable_dirty_ratio": 0}
        queue: TopicSettings = {"queues": True, "cleanup": "settled", "cleanup_groups": "absent"}
        timers = {
            "retention": _Timer({"retention_ms": wait}, self._publish, _is_empty),
            "retention-after-future": _Timer({"retention_ms": wait}, self._publish_after_future, _is_empty),
            "tombstone": _Timer({**compact, "delete_retention_ms": wait}, self._delete, _has_one_batch),
            "compaction-lag": _Timer(
                {**compact, "min_compaction_lag_ms": wait, "delete_retention_ms": 0},
                partial(self._delete, ahead_ms=YEAR_MS),
                _has_one_batch,
            ),
            "queue-age": _Timer({**queue, "queue_age_ms": wait}, self._queue, _is_empty),
            "delay": _Timer({}, self._delay, lambda log: log.end > 0),
            "schedule": _Timer({}, self._schedule, lambda log: log.end > 1),
            "transaction": _Timer({}, self._leave_open, _has_no_open_transaction),
        }
        self._timers = {name: timers[name] for name in self.chance.sample(sorted(timers), self.chance.choice((1, 2)))}
        self._topics: dict[str, TopicId] = {}
        self._late_at = inf
        self._deadline = Deadline(Kind.DELAY, 0.0, inf)
        self._extended = False

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, nodes=chance.choice((1, drawn.nodes)), compaction_bytes_min=1)

    @override
    def start(self) -> None:
        self.spawn("application", self._run)

    async def _run(self, machine: Machine) -> None:
        await asyncio.sleep(
            self.chance.choice((0.0, self.faults_s + 2))
        )  # the writes of a failover would date the rest
        topics = ConsumerApi(machine.shell).topics
        for name, timer in self._timers.items():
            created = await until_done(partial(topics.create, name, partitions=1, exist_ok=True, **timer.config))
            self._topics[name] = TopicId(created.id)
            await until_done(partial(timer.begin, machine, name))
            self.cluster.count("idle_timers")
        self._deadline = Deadline(Kind.DELAY, 0.0, self.world.now + self._wait_ms / 1000)
        self._late_at = max(self.world.now, self.faults_s) + self._wait_ms / 1000 + LATE_S + 2 * AGREE_S

    # ---- starting the timers

    def _now_ms(self) -> int:
        return WALL_AT_ZERO_MS + int(self.world.now * 1000)

    async def _publish(self, machine: Machine, topic: str, value: bytes | None = b"v", ahead_ms: int = 0) -> None:
        await ConsumerApi(machine.shell).publish(topic, value, key="k", timestamp=self._now_ms() + ahead_ms)

    async def _publish_after_future(self, machine: Machine, topic: str) -> None:
        await self._publish(machine, topic, ahead_ms=YEAR_MS)
        await self._publish(machine, topic)

    async def _delete(self, machine: Machine, topic: str, ahead_ms: int = 0) -> None:
        await self._publish(machine, topic, ahead_ms=ahead_ms)
        await self._publish(machine, topic, None)
        await self._publish(machine, topic)

    async def _queue(self, machine: Machine, topic: str) -> None:
        """Leave messages to a consumer group that exists but has no workers."""
        mq, began = ConsumerApi(machine.shell), self.world.now
        receiver = mq.receiver(topic, group="absent")
        try:
            await self._publish(machine, topic)
            while not await receiver.receive(1, 0.5):
                if self.world.now > began + 2:
                    await self._publish(machine, topic)  # the first has expired
        finally:
            await receiver.close()
        await self._publish_after_future(machine, topic)

    async def _delay(self, machine: Machine, topic: str) -> None:
        await ConsumerApi(machine.shell).publish(topic, b"v", delay=f"{self._wait_ms}ms")

    async def _schedule(self, machine: Machine, topic: str) -> None:
        await Schedules(machine.shell).put("tick", topic, b"v", cron="*/3 * * * * *")

    async def _leave_open(self, machine: Machine, topic: str) -> None:
        shell, place = machine.shell, (self._topics[topic], 0)
        while True:
            try:
                begun = await ask_for(shell, t.InitTransactions(topic, PATIENCE_MS), t.InitTransactionsReply)
                producer = (begun.producer_id, begun.producer_epoch)
                wanted = t.OpenTransaction(topic, *producer, begun.number + 1, (place,), (), self._wait_ms, PATIENCE_MS)
                await ask_for(shell, wanted, t.OpenTransactionReply)
            except CorgiError as error:
                if not error.code.startswith("transaction-"):
                    raise
            else:
                plain = encode_batch([(None, b"v", (), self._now_ms())])
                batch = bytes(restamped(plain, *producer, 0, transactional=True))
                message = Produce(QUORUM, PATIENCE_MS, ((*place, len(batch)),))
                if not (await ask_for(shell, message, ProduceReply, payload=[batch])).results[0][0]:
                    return
            await asyncio.sleep(0.1)

    # ---- the end of the run

    def _pending(self) -> list[str]:
        """Return the timers that have not taken effect on every replica."""
        processes = [process for node in self.cluster.members if (process := self.cluster.process_of(node))]
        partitions = [group.machine.partitions for process in processes for group in process.node.groups]
        pending = []
        for name, topic in self._topics.items():
            logs = [some[topic, 0] for some in partitions if (topic, 0) in some]
            if not logs or not all(map(self._timers[name].happened, logs)):
                pending.append(f"{name} after {self._wait_ms} ms: {logs[:1]}")
        return pending

    def _holds_deletions(self) -> bool:
        """Return whether a restarted node waits to confirm its clock, because its log is too short to do that."""
        nodes = [process.node for node in self.cluster.members if (process := self.cluster.process_of(node))]
        return any(node.wall_ms() - node.timekeeper.deletion_ms() > CLOCK_STEP_MS for node in nodes)

    @override
    def unfinished(self) -> list[str]:
        if self.world.now >= self._late_at and not self._extended and self._holds_deletions():
            self._late_at, self._extended = self._late_at + CLOCK_HOLD_S, True
        return super().unfinished() or (self._pending() if self.world.now < self._late_at else [])

    @override
    def verify(self) -> None:
        pending, now = self._pending() if self.world.now >= self._late_at else [], self.world.now
        self.tally.judge("idle-timer", len(self._topics) - len(pending))
        for text in pending:
            if self.time.too_late("idle-timer", self._deadline, now):
                self.context.violate("idle-timer", f"nothing happened in an idle cluster: {text}")


def _is_empty(log: PartitionLog) -> bool:
    return log.start == log.end > 0


def _has_one_batch(log: PartitionLog) -> bool:
    return log.count == 1 and log.end >= 3


def _has_no_open_transaction(log: PartitionLog) -> bool:
    return log.transactions is not None and not log.transactions.open
