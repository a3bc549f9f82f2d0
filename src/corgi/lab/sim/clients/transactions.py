"""Transactional clients that commit, abort, stall and disappear.

A client performs one operation after another: an atomic block (one command or two phases); a step-by-step transaction
that it commits, aborts or lets time out; a prepared message; or a transform, which stores results and the checkpoint of
their inputs in one block. Some clients share a transactional name and so fence each other.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from random import Random

from corgi.base import errors
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.records import RecordFields, encode_batch, restamped
from corgi.client.core.links import Answer
from corgi.client.publish.atomic import AtomicBlocks
from corgi.client.publish.publishing import Publisher
from corgi.client.transport.requests import ask_for
from corgi.lab.history.model import EXACTLY_ONCE, FAILED, NEVER, OK, OPEN, UNKNOWN, Checkpoint, Partition, Result
from corgi.lab.history.model import Transaction as TransactionLine
from corgi.lab.sim.clients.consumers import INPUT
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.world import WALL_AT_ZERO_MS
from corgi.wire import transaction_messages as t
from corgi.wire.group_messages import CursorInfo, Cursors, CursorsReply
from corgi.wire.messages import Produce, ProduceReply, WireMessage

TOPIC = "acts"
TRANSFORMED = "ferry"
NOBODY = "nobody"  # a consumer group whose checkpoint never moves
PATIENCE_MS = 2_500
LIFE_MS = (400, 1_200, 3_000)
BETWEEN_S = 0.3
LATE_S = 1.5  # after its timeout plus this, a transaction has certainly ended
QUORUM = 2

PartitionRef = tuple[Partition, TopicId]


@dataclass(frozen=True, slots=True)
class TransactionPlan:
    """``name`` is the transactional name, possibly shared. ``life_s`` is the mean time between faults of the client."""

    number: int
    name: str
    life_s: float
    transforms: bool


@dataclass(slots=True)
class Transaction:
    """The messages of a transaction, and its known outcome."""

    process: str
    messages: tuple[tuple[Partition, bytes], ...]
    invoked: float
    decided: float = NEVER
    status: str = OPEN
    ended: float = NEVER

    def entry(self) -> TransactionLine:
        """Return the history entry. A transaction whose commit was never requested counts as failed."""
        status = self.status
        if status == OPEN:
            status = UNKNOWN if self.decided != NEVER else FAILED
        ended = max(self.ended, self.invoked)
        return TransactionLine(self.process, self.messages, self.decided, status, self.invoked, ended)


def draw(chance: Random, count: int, *, transforms: bool) -> list[TransactionPlan]:
    """Draw the plans of the clients."""
    shared = chance.random() < 0.4
    return [
        TransactionPlan(n, "shared" if shared else f"tx{n}", chance.choice((2.0, 5.0, 15.0)), transforms)
        for n in range(count)
    ]


class _ApplicationError(Exception):
    """An application error that aborts an atomic block."""


class TransactionalClient:
    """One transactional client, across all its restarts."""

    def __init__(self, context: RunContext, plan: TransactionPlan) -> None:
        self.context = context
        self.world = context.world
        self.plan = plan
        self.name = f"a{plan.number}"
        self.chance = self.world.stream(f"transactor/{self.name}")
        self.machine: Machine | None = None
        self.machines: list[Machine] = []
        self.transactions: list[Transaction] = []
        self.healed = False
        self._lives = 0
        self._made = 0
        self._current: Transaction | None = None

    def start(self, until: float) -> None:
        self.world.after(0.5 + self.chance.random() ** 2 * until, self.begin)

    def heal(self) -> None:
        self.healed = True
        self.begin()

    def idle(self) -> bool:
        return self.machine is None

    # ---- process lifecycle

    def begin(self) -> None:
        if self.machine is not None or not self.context.producing:
            return
        if not self.context.topics[TOPIC].id:
            self.world.after(0.2, self.begin)
            return
        self._lives += 1
        self.machine = Machine(self.context, f"{self.name}.{self._lives}", self._work, self._ended)
        self.machines.append(self.machine)
        self.machine.asked = self._asked
        self.machine.saw = self._saw
        self.world.after(self.chance.expovariate(1 / self.plan.life_s), self._inject_fault, self.machine)

    def _inject_fault(self, machine: Machine) -> None:
        if machine is not self.machine or not machine.alive or self.healed:
            return
        fate = self.chance.random()
        if not self.transactions:  # a short run could end before the first one
            self.world.after(self.chance.expovariate(1 / self.plan.life_s), self._inject_fault, machine)
        elif fate < 0.5:
            machine.loop.stand_still(self.chance.choice((0.3, 1.5, 5.0)))
            self.world.after(self.chance.expovariate(1 / self.plan.life_s), self._inject_fault, machine)
        else:
            self._count("transactor_kills")
            self._current = None
            machine.kill(silently=fate < 0.75)
            self._ended(machine)

    def _ended(self, machine: Machine) -> None:
        if machine is self.machine:
            self.machine = None
            self.world.after(self.chance.choice((0.05, 0.5, 2.0)), self.begin)

    # ---- the program

    async def _work(self, machine: Machine) -> None:
        blocks = AtomicBlocks(machine.shell, Publisher(machine.shell))
        choices: list[Callable[[Machine, AtomicBlocks], Awaitable[None]]] = [
            self._atomic,
            self._atomic,
            self._step_by_step,
            self._prepare,
        ]
        if self.plan.transforms:
            choices += [self._transform, self._transform]
        while True:
            await asyncio.sleep(BETWEEN_S * (0.5 + self.chance.random()))
            if not self.context.producing or not machine.alive:  # a task group may have swallowed the cancellation
                return
            try:
                await self.chance.choice(choices)(machine, blocks)
            except CorgiError as error:
                self.world.note(machine.name, f"met {error.code}: {error.message}")
                if error.code == "transaction-fenced":
                    self._count("producers_fenced")
                    blocks = AtomicBlocks(machine.shell, Publisher(machine.shell))
                elif not error.retryable and error.code not in _EXPECTED and machine.alive:
                    self.context.violate("unjustified-refusal", f"{machine.name}: {error}")
            finally:
                if self.machine is machine:  # unless a later process has taken over
                    self._current = None

    async def _atomic(self, machine: Machine, blocks: AtomicBlocks) -> None:
        """Run an atomic block. Sometimes an exception aborts it before anything is sent."""
        transaction = self._new(machine, self._places())
        try:
            name = self.plan.name if self.chance.random() < 0.7 else ""
            async with blocks.block(name, f"{PATIENCE_MS}ms") as block:
                for partition, value in transaction.messages:
                    block.publish(partition.topic, value, partition=partition.number)
                if self.chance.random() < 0.1:
                    raise _ApplicationError
                if self.chance.random() < 0.1:  # one Paxos group refuses it, so none may apply it
                    partition = transaction.messages[0][0]
                    block.checkpoint(NOBODY, partition.topic, partition.number, 0, version=1)
                    self._count("acts_refused_in_one_place")
        except _ApplicationError:
            self._settle(transaction, FAILED)
            return
        except CorgiError as error:
            self._failed(transaction, error)
            raise
        self._count("acts_in_two_phases" if block.receipt.two_phase else "acts_in_one")
        self._settle(transaction, OK)

    async def _transform(self, machine: Machine, blocks: AtomicBlocks) -> None:
        """Store the results of a few offsets together with the checkpoint after them, without joining a group."""
        places = [place for place in self.context.partitions() if place[0].topic == INPUT]
        if not places:
            return
        source, topic = self.chance.choice(places)
        asked = Cursors(TRANSFORMED, ((topic, source.number, 0),), PATIENCE_MS)
        [cursor] = (await ask_for(machine.shell, asked, CursorsReply)).cursors
        first, end = max(cursor.offset, 0), min(max(cursor.offset, 0) + 3, cursor.end)
        if first >= end:
            return
        made = [(offset, f"{TRANSFORMED}<{source}<{offset}".encode()) for offset in range(first, end)]
        for offset, value in made:
            result = Result(TRANSFORMED, machine.name, source, offset, (value,), self.world.now)
            self.context.history.results.append(result)
        targets = [partition for partition, _ in self._places()]
        async with blocks.block("", f"{PATIENCE_MS}ms") as block:
            for _, value in made:
                target = self.chance.choice(targets)
                block.publish(target.topic, value, partition=target.number)
            block.checkpoint(TRANSFORMED, source.topic, source.number, end, version=cursor.version,
                             owner_epoch=cursor.owner_epoch, member=cursor.member)  # fmt: skip
        self._count("ferries_in_two_phases" if block.receipt.two_phase else "ferries_in_one")

    async def _step_by_step(self, machine: Machine, blocks: AtomicBlocks) -> None:
        """Run a transaction step by step, and commit it, abort it or let it time out."""
        shell, name = machine.shell, self.plan.name
        places = self._places()
        begun = await ask_for(shell, t.InitTransactions(name, PATIENCE_MS), t.InitTransactionsReply)
        who = (name, begun.producer_id, begun.producer_epoch, begun.number + 1)
        life_ms = self.chance.choice(LIFE_MS)
        transaction = self._new(machine, places)
        try:
            where = tuple([(topic, partition.number) for partition, topic in places])
            await ask_for(shell, t.OpenTransaction(*who, where, (), life_ms, PATIENCE_MS), t.OpenTransactionReply)
            await self._append(machine, transaction, places, begun)
            end = self.chance.random()
            if end < 0.3:
                await asyncio.sleep(life_ms / 1000 + LATE_S)
                self._count("transactions_left_open")
            elif end < 0.5:
                await ask_for(shell, t.EndTransaction(*who, False, PATIENCE_MS), t.EndTransactionReply)
                self._settle(transaction, FAILED)
                return
            await ask_for(shell, t.EndTransaction(*who, True, PATIENCE_MS), t.EndTransactionReply)
        except CorgiError as error:
            self._failed(transaction, error)
            raise
        self._settle(transaction, OK)

    async def _append(
        self,
        machine: Machine,
        transaction: Transaction,
        places: Sequence[PartitionRef],
        begun: t.InitTransactionsReply,
    ) -> None:
        time_ms = WALL_AT_ZERO_MS + int(self.world.now * 1000)
        for partition, topic in places:
            records: list[RecordFields] = [
                (None, value, [], time_ms) for where, value in transaction.messages if where == partition
            ]
            identity = (begun.producer_id, begun.producer_epoch)
            batch = bytes(restamped(encode_batch(records), *identity, 0, transactional=True))
            message = Produce(QUORUM, PATIENCE_MS, ((topic, partition.number, len(batch)),))
            await ask_for(machine.shell, message, ProduceReply, payload=[batch])

    async def _prepare(self, machine: Machine, blocks: AtomicBlocks) -> None:
        """Prepare a message and then commit or roll it back, before any check-back is due."""
        partition, topic = self._places()[0]
        transaction = self._new(machine, [(partition, topic)], most=1)
        batch = encode_batch([(None, transaction.messages[0][1], (), WALL_AT_ZERO_MS + int(self.world.now * 1000))])
        id_ = transaction.messages[0][1].decode()
        wanted = t.Prepare(id_, self.name, topic, partition.number, len(batch), 60_000, 1, PATIENCE_MS)
        try:
            await ask_for(machine.shell, wanted, t.PrepareReply, payload=[batch])
            commit = self.chance.random() < 0.7
            settling = t.Settle(id_, topic, partition.number, commit, PATIENCE_MS)
            await ask_for(machine.shell, settling, t.SettleReply)
        except CorgiError as error:
            self._failed(transaction, error)
            raise
        self._count("prepared_committed" if commit else "prepared_rolled_back")
        self._settle(transaction, OK if commit else FAILED)

    # ---- recording

    def _places(self) -> list[PartitionRef]:
        """Draw some partitions, often of several Paxos groups."""
        places = [place for place in self.context.partitions() if place[0].topic == TOPIC]
        return self.chance.sample(places, min(len(places), self.chance.choice((1, 2, 2, 3))))

    def _new(self, machine: Machine, places: Sequence[PartitionRef], most: int = 2) -> Transaction:
        messages = []
        for partition, _ in places:
            for _ in range(self.chance.randint(1, most)):
                self._made += 1
                messages.append((partition, f"{self.name}.{self._made}".encode()))
        transaction = self._current = Transaction(machine.name, tuple(messages), self.world.now)
        self.transactions.append(transaction)
        return transaction

    def _asked(self, message: WireMessage) -> None:
        """Record when the commit is requested. From then on the messages may be visible."""
        transaction = self._current
        if transaction is None or transaction.decided != NEVER:
            return
        if isinstance(message, t.Atomic | t.Transact) or (
            isinstance(message, t.EndTransaction | t.Settle) and message.commit
        ):
            transaction.decided = self.world.now

    def _settle(self, transaction: Transaction, status: str) -> None:
        transaction.status, transaction.ended = status, self.world.now
        if status == OK:
            self._count("transactions_committed")
        elif transaction.decided == NEVER:
            self._count("transactions_aborted")

    def _failed(self, transaction: Transaction, error: CorgiError) -> None:
        if transaction.decided == NEVER:
            self._settle(transaction, FAILED)
        elif error.code == "transaction-aborted":
            self._count("transactions_timed_out")
            self._settle(transaction, FAILED)
        else:
            self._settle(transaction, UNKNOWN)

    def _saw(self, message: WireMessage, answer: Answer) -> None:
        if getattr(answer, "error", 0) == errors.TRANSACTION_FENCED:
            self._count("zombies_refused")
        if isinstance(answer, t.TransactReply):
            self._count(
                "sent_whole_aborted" if answer.aborted else "sent_whole_in_doubt" if answer.error else "sent_whole"
            )

    def _count(self, name: str) -> None:
        self.context.connections.cluster.count(name)


# Errors that a client may get if it shares a name or a cursor, or is too late.
_EXPECTED = frozenset({
    "outcome-unknown", "transaction-aborted", "transaction-ended", "checkpoint-moved", "closed", "unknown-transaction",
})  # fmt: skip


def transform_checkpoints(context: RunContext, cursors: Sequence[CursorInfo]) -> list[Checkpoint]:
    """Return the final checkpoints of the transforms."""
    topic = context.topics[INPUT]
    return [
        Checkpoint(TRANSFORMED, Partition(INPUT, cursor.partition), max(0, cursor.offset), cursor.ranges, EXACTLY_ONCE)
        for cursor in cursors
        if cursor.topic == topic.id
    ]
