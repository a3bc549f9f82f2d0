"""The focus on compaction: plain and transactional writes to a few keys of one partition, trims, and readers.

After every compaction command and trim, the committed table equals a naive model's (``lost-key``,
``deleted-key-back``), and a Kafka client would skip exactly the aborted records (``aborted-range``). Readers build the
same table, and are not refused before their first message (``earliest-refused``). No waste remains at the end
(``not-compacted``).
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from math import inf
from random import Random
from typing import ClassVar, NamedTuple, override

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.records import RecordFields, encode_batch, restamped
from corgi.client.consume.replay import replay
from corgi.client.messages import Message
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for
from corgi.lab.sim.checks.compacted_log import COMMITTED, CompactedLog, table_of
from corgi.lab.sim.checks.true_time import Deadline, Kind
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import until_done
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.world import WALL_AT_ZERO_MS
from corgi.wire import transaction_messages as t
from corgi.wire.messages import Produce, ProduceReply

TOPIC = "changelog"
KEYS = 12
QUORUM = 2
PATIENCE_MS = 1_000
LIFE_MS = 800  # of a transaction
CLEAN_S = 40.0  # for compaction to remove all waste; with little memory for keys it needs many passes

Action = Callable[[Machine], Awaitable[None]]


class _Reading(NamedTuple):
    """A complete replay of committed messages up to the offset ``end``."""

    messages: list[Message[bytes]]
    end: int
    began: float
    ended: float


class Compaction(Scenario):
    """Checks every compaction command, and the tables that readers build, against ``CompactedLog``."""

    faults_s = 3.5
    settle_s = CLEAN_S
    required: ClassVar[tuple[str, ...]] = ("changelog_records",)
    checks: ClassVar[tuple[str, ...]] = ("deleted-key-back", "aborted-range", "earliest-refused", "not-compacted")
    trim_share = 0.4  # of the seeds

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self.model = CompactedLog(self.world, self.cluster.findings)
        self.topic = TopicId(0)
        self._retention_ms = self.chance.choice((0, 0, 600))
        self._made = 0
        self._readings: list[_Reading] = []
        self._clean_by = inf

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        """Compact whatever can be removed, in one Paxos group."""
        return replace(drawn, groups=1, clock_skew=False, compaction_bytes_min=1)

    @override
    def start(self) -> None:
        self.cluster.on_apply.append(self.model.applied)
        self.spawn("application", self._run)

    def timestamp(self) -> int:
        return WALL_AT_ZERO_MS + int(self.world.now * 1000)

    async def _run(self, machine: Machine) -> None:
        topics = Topics(machine.shell)
        create = partial(topics.create, TOPIC, partitions=1, exist_ok=True, cleanup="compact")
        created = await until_done(partial(create, delete_retention_ms=self._retention_ms, min_cleanable_dirty_ratio=0))
        self.topic = TopicId(created.id)
        loops: list[Action] = [self._write, self._read, *[partial(self._transact, name) for name in ("one", "two")]]
        if self.chance.random() < self.trim_share:
            loops.append(self._trim)
        await asyncio.gather(*[self._repeat(machine, action) for action in loops])

    async def _repeat(self, machine: Machine, action: Action) -> None:
        while self.context.producing:
            try:
                await action(machine)
            except CorgiError as error:
                if not error.retryable and error.code not in _EXPECTED:
                    raise
            await asyncio.sleep(0.5 * self.chance.random())

    # ---- writers

    def _batch(self) -> bytes:
        records: list[RecordFields] = []
        for _ in range(self.chance.choice((1, 2, 3))):
            self._made += 1
            value = None if self.chance.random() < 0.35 else b"%d" % self._made
            records.append((b"k%d" % self.chance.randrange(KEYS), value, (), self.timestamp()))
        return encode_batch(records)

    async def _append(self, machine: Machine, batch: bytes) -> bool:
        message = Produce(QUORUM, PATIENCE_MS, ((self.topic, 0, len(batch)),))
        reply = await ask_for(machine.shell, message, ProduceReply, payload=[batch])
        return not reply.results[0][0]

    async def _write(self, machine: Machine) -> None:
        await self._append(machine, self._batch())

    async def _transact(self, name: str, machine: Machine) -> None:
        """Write a transaction, and commit it, abort it or leave it open."""
        shell = machine.shell
        begun = await ask_for(shell, t.InitTransactions(name, PATIENCE_MS), t.InitTransactionsReply)
        producer = (begun.producer_id, begun.producer_epoch)
        who = (name, *producer, begun.number + 1)
        await ask_for(
            shell, t.OpenTransaction(*who, ((self.topic, 0),), (), LIFE_MS, PATIENCE_MS), t.OpenTransactionReply
        )
        sequence = 0
        for _ in range(self.chance.choice((1, 2))):
            made, batch = self._made, self._batch()
            count = self._made - made
            if not await self._append(machine, bytes(restamped(batch, *producer, sequence, transactional=True))):
                return
            sequence += count
            await asyncio.sleep(self.chance.choice((0.0, 0.0, 0.3)))
        if (end := self.chance.random()) < 0.9:
            await ask_for(shell, t.EndTransaction(*who, end < 0.55, PATIENCE_MS), t.EndTransactionReply)

    async def _trim(self, machine: Machine) -> None:
        start, end = self.model.start, len(self.model.records)
        await Topics(machine.shell).trim(TOPIC, {0: min(end, start + self.chance.randrange(8))})
        await asyncio.sleep(self.chance.choice((0.0, 1.0)))

    # ---- readers

    async def _read(self, machine: Machine) -> None:
        topics, began, messages = Topics(machine.shell), self.world.now, []
        end = await topics.offsets(TOPIC)
        self.tally.judge("earliest-refused")
        try:
            async for message in replay(machine.shell, topics, TOPIC, "earliest", end, None, committed=True):
                messages.append(message)  # noqa: PERF401 - the messages before an error count
        except CorgiError as error:
            if error.code != "offset-out-of-range":
                raise
            if not messages:
                self.context.violate("earliest-refused", f"a replay failed before its first message: {error}")
        else:
            self._readings.append(_Reading(messages, end[0], began, self.world.now))
        await asyncio.sleep(0.5)

    # ---- the end of the run

    def _waste(self) -> list[str]:
        """Describe what compaction has yet to remove."""
        for node in self.cluster.up():
            process = self.cluster.process_of(node)
            machine = process.node.groups[0].machine if process is not None else None
            log = None if machine is None else machine.partitions.get((self.topic, 0))
            if machine is not None and log is not None and log.end == len(self.model.records):
                return [f"{one} is still stored at level {machine.level}" for one in self.model.waste(log)[:1]]
        return []

    @override
    def unfinished(self) -> list[str]:
        waiting = super().unfinished()
        if self.model.stable < len(self.model.records):
            waiting.append("a transaction is open")
        if waiting:
            return waiting
        self._clean_by = min(self._clean_by, self.world.now + CLEAN_S)
        return self._waste() if self.world.now < self._clean_by else []

    @override
    def verify(self) -> None:
        records = self.model.records
        self.cluster.count("changelog_records", len(records))
        self.context.history.other_operations += len(records) + len(self._readings)
        self.tally.judge("not-compacted")
        if self.world.now >= self._clean_by:
            for text in self._waste():
                self.context.violate("not-compacted", text)
        for reading in self._readings:
            self._check(reading)

    def _check(self, reading: _Reading) -> None:
        """Check a reader's messages, and its table if it read quickly enough to see all tombstones."""
        records = self.model.records
        for message in reading.messages:
            one = records[message.offset]
            if (one.state, one.key, one.value) != (COMMITTED, message.key, message.value):
                self.context.violate("aborted-read", f"a read-committed reader got {message}, which is {one}")
        tombstones = Deadline(Kind.DURATION, reading.began, reading.began + self._retention_ms / 1000)
        if reading.ended + self.time.early_by(tombstones, reading.ended)[0] >= tombstones.due:
            self.tally.excuse("deleted-key-back", "reader slower than tombstones")
            return
        newest = {one.key: one for one in records if one.state == COMMITTED}
        final = {key: one for key, one in newest.items() if self.model.start <= one.offset < reading.end}
        found = table_of((message.key, message.value) for message in reading.messages if message.key in final)
        self.model.compare(found, table_of((key, one.value) for key, one in final.items()), "a reader's table")
        self.cluster.count("changelog_tables_compared")


# Errors of a transaction that is too slow, or of a request whose response was lost.
_EXPECTED = frozenset({"outcome-unknown", "transaction-aborted", "transaction-ended", "transaction-fenced"})
