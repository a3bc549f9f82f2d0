"""The consumers of the queue topic: workers that run a handler over all queues, and readers of single queues.

Each process is eventually killed, vanishes, stalls or stops gracefully, and is then restarted. Handlers take time and
sometimes fail. Some messages always fail, and some kill the worker that handles them.
"""

import asyncio
import zlib
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, ballot_node
from corgi.client.consume.options import Semantics
from corgi.client.consume.queue_reader import QueueReader, read_queue
from corgi.client.consume.run import run_handler
from corgi.client.core.links import Answer
from corgi.client.messages import Message
from corgi.lab.history.model import AT_LEAST_ONCE, AT_MOST_ONCE, EXACTLY_ONCE, HANDLING_DONE, HANDLING_FAILED
from corgi.lab.sim.checks.queues import DIED, HANDLER_ERROR, LEFT, Handled, MessageId, Term
from corgi.lab.sim.clients.machines import Machine, SimulatedError
from corgi.lab.sim.clients.queue_context import ATTEMPTS, KEYS, RESULTS, TOPIC, QueueContext
from corgi.lab.sim.clients.queue_features import RECREATE, RETENTION
from corgi.wire.messages import WireMessage
from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply, Work, WorkReply

POISONED = 67  # one in this many messages always fails
DEADLY = b"deadly"  # the prefix of values that kill their worker
SLOW = 0.05  # share of the handlers that take SLOW_S longer, possibly beyond the session timeout
LONG_BACKOFF_SHARE = 0.25  # of the consumer groups
SLUGGISH = 0.5  # the same, high enough for retention to delete messages in flight,
SLUGGISH_SHARE = 0.5  # in this share of the consumer groups of a topic with retention
SLOW_S = (0.5, 1.5, 4.0)
SEMANTICS: tuple[Semantics, ...] = (AT_LEAST_ONCE, AT_LEAST_ONCE, EXACTLY_ONCE, AT_MOST_ONCE)
# Errors with which a consumer may exit: a newer reader took its queue, or the cluster was unavailable.
ENDS = frozenset(
    {"consumer-fenced", "unreachable", "timeout", "closed", "not-leader", "overloaded", "disk-full", "no-quorum"}
)


@dataclass(frozen=True, slots=True)
class WorkPlan:
    """The behaviour of a consumer group. ``readers`` read single queues. Times are in seconds."""

    group: str
    semantics: Semantics
    workers: int
    readers: int
    concurrency: int
    session_s: float
    work_s: float
    fails: float
    stalls: bool
    life_s: float


def draw(chance: Random, number: int) -> WorkPlan:
    """Draw the plan of a group."""
    semantics = chance.choice(SEMANTICS)
    # At most once, a worker that stalls between settling and handling would legitimately handle a message late.
    stalls = chance.random() < 0.5 and semantics != AT_MOST_ONCE
    return WorkPlan(
        group=f"w{number}",
        semantics=semantics,
        workers=chance.choice((1, 2, 3, 4)),
        readers=chance.choice((0, 1, 2)) if semantics == AT_LEAST_ONCE else 0,
        concurrency=chance.choice((1, 4, 20)),
        session_s=chance.choice((0.5, 1.0, 2.5)),
        work_s=chance.choice((0.0, 0.01, 0.05)),
        fails=chance.choice((0.0, 0.02, 0.1)),
        stalls=stalls,
        life_s=chance.choice((1.5, 4.0, 10.0)),
    )


class AttachedTerms:
    """The terms in which a process has attached. A newer leader may exist, but does not know the process yet."""

    def __init__(self) -> None:
        self._topic = 0
        self._ballots: dict[int, int] = {}  # by partition

    def note(self, request: Work, reply: WorkReply) -> None:
        """Record an attachment. Like the SDK, ignore the late reply of a deposed leader."""
        if reply.error or request.topic < self._topic:
            return
        if request.topic > self._topic:  # it was created again, and may be in other Paxos groups
            self._topic = request.topic
            self._ballots.clear()
        self._ballots[request.partition] = max(reply.term, self._ballots.get(request.partition, 0))

    def of(self, partition: int) -> Term:
        ballot = Ballot(self._ballots.get(partition, 0))
        return Term(ballot_node(ballot), ballot)


class QueueWorker:
    """One consumer, across all its restarts. With ``reads`` it reads one queue at a time."""

    def __init__(self, topic: QueueContext, plan: WorkPlan, number: int, *, reads: bool) -> None:
        self.topic = topic
        self.plan = plan
        self.reads = reads
        self.context = topic.context
        self.world = topic.context.world
        self.name = f"{plan.group}{'r' if reads else 'c'}{number}"
        self.chance = self.world.stream(f"queue worker/{self.name}")
        self.machine: Machine | None = None
        long = self.world.stream(f"queue backoff/{plan.group}").random() < LONG_BACKOFF_SHARE
        self._backoff = "3s" if long else "20ms"  # a long one exceeds the skew of the clocks, so it can be checked
        sluggish = self.world.stream(f"queue sluggish/{plan.group}").random() < SLUGGISH_SHARE
        self._slow = SLUGGISH if sluggish and RETENTION in topic.features else SLOW
        self._lives = 0
        self._working: dict[int, Handled] = {}
        self._counted = 0
        self._terms = AttachedTerms()  # of the present process

    # ---- process lifecycle

    def begin(self) -> None:
        if self.machine is not None or not self.topic.open:
            return
        self._lives += 1
        self.machine = Machine(self.context, f"{self.name}.{self._lives}", self._work, self._ended)
        self._terms = AttachedTerms()
        self.machine.saw = partial(self._saw, self._terms)
        self.topic.machines.append(self.machine)
        if self.plan.semantics != AT_MOST_ONCE:  # at most once, the next message may start as soon as one is delivered
            self.topic.leases.watch(self.machine)
        self._schedule_fault(self.machine)

    def _schedule_fault(self, machine: Machine) -> None:
        """Schedule the next fault of this process. It is skipped after healing."""
        self.world.after(
            self.chance.expovariate(1 / self.plan.life_s), self._inject_fault, machine, self.chance.random()
        )

    def _inject_fault(self, machine: Machine, fate: float) -> None:
        if machine is not self.machine or not machine.alive or self.topic.healed:
            return
        if self.plan.stalls and fate < 0.4:
            self._count("queue_worker_stalls")
            self.topic.interrupted(machine)
            machine.loop.stand_still(self.chance.choice((0.3, 1.5, 4.0)))
            self._schedule_fault(machine)
        elif fate < 0.75:
            self._count("queue_worker_kills")
            self._die(machine, silently=fate < 0.5)
        else:
            self._count("queue_worker_leaves")
            machine.ask_to_stop()

    def _die(self, machine: Machine, *, silently: bool) -> None:
        if machine.alive:
            for number in list(self._working):
                self._note(number, DIED)
            self.topic.interrupted(machine)
            machine.kill(silently=silently)
            self._ended(machine)

    def _ended(self, machine: Machine) -> None:
        if machine is self.machine:
            self.topic.interrupted(machine)
            self.machine = None
            pause = 0.05 if self.topic.healed else self.chance.choice((0.05, 0.5, 2.0))
            self.world.after(pause, self.begin)

    # ---- the program

    async def _work(self, machine: Machine) -> None:
        try:
            await (self._read(machine) if self.reads else self._run(machine))
        except CorgiError as error:
            self.world.note(machine.name, f"ends: {error}")
            deleted = RECREATE in self.topic.features and error.code == "unknown-topic"
            if machine.alive and error.code not in ENDS and not deleted:
                self.context.violate("unjustified-refusal", f"{machine.name} consuming: {error}")

    async def _run(self, machine: Machine) -> None:
        plan = self.plan
        await run_handler(
            machine.shell,
            machine.checked(self._handle),
            TOPIC,
            group=plan.group,
            concurrency=plan.concurrency,
            order="key",
            semantics=plan.semantics,
            sharing="partition",
            slices=0,
            start="earliest",
            instance="",
            mode="cluster",
            attempts=ATTEMPTS,
            backoff=self._backoff,
            backoff_max="200ms",
            retry=None,
            handler_timeout=None,
            session_timeout=f"{plan.session_s}s",
            rebalance_timeout="1s",
            commit_interval="1s",
            prefetch_bytes=0,
            read="committed",
            stop=machine.stop,
        )

    async def _read(self, machine: Machine) -> None:
        """Take over one queue after another, leaving each after a while."""
        while machine.alive and not machine.stop.is_set():
            reader: QueueReader[bytes] = read_queue(
                machine.shell,
                TOPIC,
                f"k{self.chance.randrange(KEYS // 4)}",
                self.plan.group,
                attempts=ATTEMPTS,
                backoff=self._backoff,
                backoff_max="200ms",
                session_timeout=f"{self.plan.session_s}s",
            )
            try:
                async with asyncio.timeout(self.chance.choice((0.2, 1.0, 3.0))), reader:
                    async for message in reader:
                        async with message:
                            await self._handle(message)
            except TimeoutError:
                self._count("queues_left")
            except CorgiError as error:
                if error.code not in ("consumer-fenced", "not-delivered"):
                    raise
                self._count("queues_taken_over" if error.code == "consumer-fenced" else "queues_lost")
            await asyncio.sleep(0.3 * self.chance.random())

    async def _handle(self, message: Any) -> Any:
        machine, plan = self.machine, self.plan
        if machine is None or not machine.alive:
            raise SimulatedError("the process is dead")
        self._counted += 1
        number = self._counted
        place = MessageId(plan.group, message.partition, message.offset)
        term, now = self._terms.of(message.partition), self.world.now
        taken = self.topic.leases.taken_at(machine, message.partition, message.offset)
        self._working[number] = Handled(
            place,
            message.key.decode(),
            machine.name,
            message.attempt,
            term,
            now,
            now,
            HANDLING_DONE,
            taken,
            message.value,
            self.topic.rebuilds(term),
        )
        outcome = LEFT
        try:
            if message.value.startswith(DEADLY):
                self._count("deadly_messages")
                self.world.after(0.0, self._fall, machine)
                await asyncio.sleep(60.0)
            pause = self.chance.random() * plan.work_s if self.context.producing else 0.0  # no delay while draining
            if pause and self.chance.random() < self._slow:
                pause += self.chance.choice(SLOW_S)
            if pause:
                await asyncio.sleep(pause)
            poisoned = zlib.crc32(message.value) % POISONED == 0
            if poisoned or self.chance.random() < plan.fails:
                outcome = HANDLING_FAILED
                raise SimulatedError(HANDLER_ERROR)
            outcome = HANDLING_DONE
        finally:
            if self._note(number, outcome):
                self.topic.leases.handled(machine, message.partition, message.offset)
        if plan.semantics != EXACTLY_ONCE:
            return None
        return [
            Message(RESULTS, message.partition, key=message.key, value=b"%s<%s" % (plan.group.encode(), message.value))
        ]

    def _fall(self, machine: Machine) -> None:
        self._die(machine, silently=False)

    def _note(self, number: int, outcome: str) -> bool:
        """Record the end of an attempt. Return False if it was already recorded."""
        work = self._working.pop(number, None)
        if work is None:
            return False
        self.topic.history.handled.append(work._replace(ended=self.world.now, outcome=outcome))
        return True

    def _saw(self, terms: AttachedTerms, message: WireMessage, answer: Answer) -> None:
        """Record when the cluster confirms attachments and acknowledgements."""
        if isinstance(message, Work) and isinstance(answer, WorkReply):
            terms.note(message, answer)
        if isinstance(message, SettleMessages) and isinstance(answer, SettleMessagesReply) and not answer.error:
            for offset in message.done:
                place = MessageId(message.group, message.partition, offset)
                self.topic.history.settled_in.setdefault(message.topic, {}).setdefault(place, self.world.now)

    def _count(self, name: str) -> None:
        self.context.connections.cluster.count(name)
