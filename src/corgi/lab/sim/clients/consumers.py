"""Consumer groups whose members run handlers through the SDK, and join, leave, stall or are killed.

Handlers take time, sometimes fail, and are recorded as soon as they end. A member that exits is restarted until the
group is closed. A handler's results depend only on the message.
"""

import asyncio
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Literal

from corgi.base import errors
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.topics.murmur2 import slice_of
from corgi.client.consume.options import Semantics
from corgi.client.consume.run import run_handler
from corgi.client.core.links import Answer
from corgi.client.core.slices import SLICES_SHARED
from corgi.client.messages import Message
from corgi.lab.history.model import (
    AT_LEAST_ONCE,
    AT_MOST_ONCE,
    EXACTLY_ONCE,
    HANDLING_DONE,
    HANDLING_FAILED,
    HANDLING_GIVEN_UP,
    OK,
    Checkpoint,
    Handling,
    Partition,
    Result,
    Value,
)
from corgi.lab.sim.clients.context import RunContext, Topic
from corgi.lab.sim.clients.machines import Machine, SimulatedError
from corgi.lab.sim.clients.records import key_of
from corgi.wire.group_messages import Commit, CommitReply, CursorInfo, GroupHeartbeat, GroupHeartbeatReply
from corgi.wire.messages import WireMessage
from corgi.wire.transaction_messages import EndTransaction, Transact

UNKNOWN_MEMBER = errors.BY_CODE["unknown-member"].number
INPUT, RESULTS = "work", "made"  # topics; the results may or may not be colocated with the input
POLL_S = 0.2
ATTEMPTS = 3
LATE_COMMITS = 0.03
POISONED = 97  # one in this many values always fails
SLOW = 0.01  # share of the handlers that take SLOW_S longer
SLOW_S = 1.2
SEMANTICS: tuple[Semantics, ...] = (AT_LEAST_ONCE, AT_MOST_ONCE, EXACTLY_ONCE)
# Errors with which a consumer may exit: another process took its instance name, or the cluster was unavailable.
ENDS = frozenset(
    {"consumer-fenced", "unreachable", "timeout", "closed", "unknown-topic", "not-leader", "overloaded", "disk-full"}
)


@dataclass(frozen=True, slots=True)
class Plan:
    """The behaviour of a group. With ``slices`` 1, whole partitions are assigned. Times are in seconds."""

    group: str
    semantics: Semantics
    slices: int
    members: int
    concurrency: int
    session_s: float
    rebalance_s: float
    commit_s: float
    work_s: float
    fails: float
    named: bool  # members have static instance names
    stalls: bool
    life_s: float

    @property
    def sharing(self) -> Literal["key", "partition"]:
        return "key" if self.slices > 1 else "partition"


def draw(chance: Random, number: int, semantics: Semantics) -> Plan:
    """Draw the plan of a group."""
    shared = chance.random() < 0.5
    # At most once, a member that stalls between its commit and its handler would legitimately handle a message late.
    stalls = chance.random() < 0.4 and semantics != AT_MOST_ONCE
    return Plan(
        group=f"g{number}",
        semantics=semantics,
        slices=SLICES_SHARED if shared else 1,
        members=chance.choice((1, 2, 2, 3, 4)),
        concurrency=chance.choice((1, 4, 8)),
        session_s=chance.choice((1.0, 2.0, 3.5)),
        rebalance_s=chance.choice((1.0, 2.0, 4.0)),
        commit_s=chance.choice((0.005, 0.05, 0.2)),
        # A stalled process may continue handlers that it had started, so its handlers take no time.
        work_s=0.0 if stalls else chance.choice((0.0, 0.002, 0.02, 0.1)),
        fails=chance.choice((0.0, 0.02, 0.1)),
        named=chance.random() < 0.25,
        stalls=stalls,
        life_s=chance.choice((2.0, 4.0, 10.0)),
    )


def results_of(plan: Plan, value: Value) -> tuple[bytes, ...]:
    """Return the exactly-once results of a message: zero, one or two records."""
    text = value if isinstance(value, bytes) else value.encode()
    return tuple([b"%s<%d<%s" % (plan.group.encode(), n, text) for n in range((1, 1, 1, 0, 2)[zlib.crc32(text) % 5])])


@dataclass(slots=True)
class Work:
    """A running handler."""

    process: str
    partition: Partition
    key: str
    offset: int
    started: float
    attempt: int


class Member:
    """One consumer, across all its restarts."""

    def __init__(self, group: SimGroup, number: int) -> None:
        self.group = group
        self.context = group.context
        self.world = group.context.world
        self.name = f"{group.plan.group}m{number}"
        self.instance = self.name if group.plan.named else ""
        self.chance = self.world.stream(f"member/{self.name}")
        self.machine: Machine | None = None
        self.lives = 0
        self._working: dict[int, Work] = {}
        # by partition and slice: the assignment, and its number
        self._held: dict[tuple[int, int], tuple[Any, int]] = {}
        self._counted = 0

    # ---- process lifecycle

    def begin(self) -> None:
        if self.machine is not None or not self.group.open:
            return
        if not self.context.topics[INPUT].id:
            self.world.after(POLL_S, self.begin)
            return
        self.lives += 1
        self.machine = Machine(self.context, f"{self.name}.{self.lives}", self._consume, self._ended)
        self.machine.saw = self._saw
        self.machine.asked = partial(self._asks, self.machine)
        self.group.every.append(self.machine)
        self._held.clear()
        self._schedule_fault(self.machine)

    def _schedule_fault(self, machine: Machine) -> None:
        """Schedule the next fault of this process. It is skipped after healing."""
        after = self.chance.expovariate(1 / self.group.plan.life_s)
        self.world.after(after, self._inject_fault, machine, self.chance.random())

    def _inject_fault(self, machine: Machine, fate: float) -> None:
        if machine is not self.machine or not machine.alive or self.group.healed:
            return
        if self.group.plan.stalls and fate < 0.4:
            self._count("member_stalls")
            machine.loop.stand_still(self.chance.choice((0.3, 1.5, 4.0, 6.0)))
            self._schedule_fault(machine)
        elif fate < 0.75:
            self._count("member_kills")
            self._cut_short()
            machine.kill(silently=fate < 0.5)
            self._ended(machine)
        else:
            self._count("member_leaves")
            machine.ask_to_stop()

    def _asks(self, machine: Machine, message: WireMessage) -> None:
        """Sometimes stall just before sending a commit, until other members have taken over the partitions."""
        may = isinstance(message, Commit) and self.group.plan.stalls and not self.group.healed
        if may and self.chance.random() < LATE_COMMITS:
            self._count("member_stalls")
            machine.loop.stand_still(6.0)

    def _ended(self, machine: Machine) -> None:
        if machine is self.machine:
            self.machine = None
            self.world.after(self.chance.choice((0.05, 0.5, 3.0)), self.begin)

    def _cut_short(self) -> None:
        """Record the running handlers as failed, because their process dies."""
        for work in list(self._working.values()):
            self._note(work, HANDLING_FAILED)
        self._working.clear()

    # ---- the program

    async def _consume(self, machine: Machine) -> None:
        plan = self.group.plan
        try:
            await run_handler(
                machine.shell,
                machine.checked(self._handle),
                INPUT,
                group=plan.group,
                concurrency=plan.concurrency,
                order="key",
                semantics=plan.semantics,
                sharing=plan.sharing,
                slices=plan.slices if plan.slices > 1 else 0,
                start="earliest",
                instance=self.instance,
                mode="cluster",
                attempts=ATTEMPTS,
                backoff="20ms",
                backoff_max="200ms",
                retry=None,
                handler_timeout=None,
                session_timeout=f"{plan.session_s}s",
                rebalance_timeout=f"{plan.rebalance_s}s",
                commit_interval=f"{plan.commit_s}s",
                prefetch_bytes=0,
                read="committed",
                stop=machine.stop,
            )
        except CorgiError as error:
            self.world.note(machine.name, f"ends: {error}")
            if machine.alive and error.code not in ENDS:
                self.context.violate("unjustified-refusal", f"{machine.name} consuming: {error}")

    async def _handle(self, message: Any) -> Any:
        machine = self.machine
        plan = self.group.plan
        if machine is None or not machine.alive:
            raise SimulatedError("the process is dead")
        key = f"#{message.offset}" if message.key is None else message.key.decode()
        partition = Partition(message.topic, message.partition)
        work = Work(self._process(machine, message), partition, key, message.offset, self.world.now, message.attempt)
        self._counted += 1
        number = self._counted
        self._working[number] = work
        outcome = HANDLING_FAILED
        try:
            pause = self.chance.random() * plan.work_s if self.context.producing else 0.0  # no delay while draining
            if pause and self.chance.random() < SLOW:
                pause += SLOW_S
            if pause:
                await asyncio.sleep(pause)
            value = message.value
            poisoned = plan.semantics == AT_LEAST_ONCE and zlib.crc32(value) % POISONED == 0
            fails = plan.semantics != AT_MOST_ONCE and self.chance.random() < plan.fails
            # every input must get results
            fails = fails and (plan.semantics != EXACTLY_ONCE or message.attempt < ATTEMPTS)
            if poisoned or fails:
                given_up = plan.semantics == AT_LEAST_ONCE and message.attempt >= ATTEMPTS
                outcome = HANDLING_GIVEN_UP if given_up else HANDLING_FAILED
                raise SimulatedError("simulated failure")
            outcome = HANDLING_DONE
        finally:
            if self._working.pop(number, None) is not None:
                self._note(work, outcome)
        if plan.semantics != EXACTLY_ONCE:
            return None
        return self._make(machine, partition, message)

    def _make(self, machine: Machine, partition: Partition, message: Any) -> list[Message[bytes]]:
        """Return the results of a message, recording them before anything else can see them."""
        plan = self.group.plan
        values = results_of(plan, message.value)
        result = Result(plan.group, machine.name, partition, message.offset, values, self.world.now)
        self.context.history.results.append(result)
        return [Message(RESULTS, partition.number, key=message.key, value=value) for value in values]

    def _process(self, machine: Machine, message: Any) -> str:
        """Return a process name that changes with each assignment, since a new one repeats uncommitted messages."""
        assigned = message.held.messages[0].held  # the handler has a copy, which is held by the attempt
        unit = (message.partition, assigned.slice)
        held, life = self._held.get(unit, (None, 0))
        if held is not assigned:
            life += 1
            self._held[unit] = (assigned, life)
        return f"{machine.name}/{assigned.slice}/{life}"

    def _note(self, work: Work, outcome: str) -> None:
        name = self.group.plan.group
        handling = Handling(
            name, work.process, work.partition, work.key, work.offset, work.started, self.world.now, outcome
        )
        self.context.history.handlings.append(handling)
        self._count("group_attempts")
        if outcome == HANDLING_GIVEN_UP:
            self._count("given_up")

    # ---- coverage

    def _count(self, name: str, by: int = 1) -> None:
        self.context.connections.cluster.count(name, by)

    def _saw(self, message: WireMessage, answer: Answer) -> None:
        if isinstance(message, GroupHeartbeat) and isinstance(answer, GroupHeartbeatReply):
            if answer.assignment is not None:
                self._count("rebalances")
                held = [(one.topic, one.partition, one.slice) for one in answer.assignment]
                self._count("units_moved", self.group.took(self.name, held))
            elif answer.error == UNKNOWN_MEMBER:
                self._count("members_unknown")
        elif _commits(message) and not getattr(answer, "error", 1):
            self._count("exactly_once_transactions")
        elif isinstance(message, Commit) and isinstance(answer, CommitReply):
            done = sum(1 for error in answer.entries if not error)
            self._count("checkpoints", done)
            if message.results and done and not any(error for error, _, _ in answer.results):
                self._count("exactly_once_commits")
            self._count("members_fenced", sum(1 for error in answer.entries if error == errors.CONSUMER_FENCED))
            self._count("checkpoints_moved", sum(1 for error in answer.entries if error == errors.CHECKPOINT_MOVED))


def _commits(message: WireMessage) -> bool:
    return isinstance(message, Transact) or (isinstance(message, EndTransaction) and message.commit)


class SimGroup:
    """A consumer group with its members and final offsets. While ``open`` is true, members that exit are restarted."""

    def __init__(self, context: RunContext, plan: Plan) -> None:
        self.context = context
        self.plan = plan
        self.open = True
        self.healed = False
        self.every: list[Machine] = []
        self.members = [Member(self, number) for number in range(plan.members)]
        self.cursors: tuple[CursorInfo, ...] = ()
        self._owners: dict[tuple[TopicId, int, int], str] = {}

    def start(self, until: float) -> None:
        chance = self.context.world.stream(f"team/{self.plan.group}")
        for member in self.members:
            self.context.world.after(0.5 + chance.random() ** 2 * until, member.begin)

    def heal(self) -> None:
        """Stop killing members, and start those that are not running."""
        self.healed = True
        for member in self.members:
            member.begin()

    def close(self) -> None:
        """Stop all members gracefully and permanently."""
        self.open = False
        for machine in self.running():
            machine.ask_to_stop()

    def running(self) -> list[Machine]:
        return [machine for machine in self.every if machine.alive]

    def took(self, member: str, units: Sequence[tuple[TopicId, int, int]]) -> int:
        """Record an assignment, and return how many of its units another member had before."""
        before = [self._owners.get(unit, member) for unit in units]
        self._owners.update(dict.fromkeys(units, member))
        return sum(owner != member for owner in before)

    # ---- progress

    def passes(self, partition: Partition, offset: int, value: Value) -> bool:
        """Return whether the last reported cursors pass this message."""
        number = slice_of(key_of(value).encode(), offset, self.plan.slices)
        for cursor in self.cursors:
            if (cursor.partition, cursor.slice) == (partition.number, number) and cursor.topic == self._topic.id:
                return offset < cursor.offset or any(first <= offset < end for first, end in cursor.ranges)
        return False

    def left(self) -> list[str]:
        """Return the acknowledged messages that no checkpoint passes."""
        return [
            f"{send.partition}@{send.offset + index}"
            for send in self.context.history.sends
            if send.partition.topic == INPUT and send.status == OK and send.offset >= 0
            for index, value in enumerate(send.values)
            if not self.passes(send.partition, send.offset + index, value)
        ]

    def record_results(self) -> None:
        """Add the checkpoints to the history, merging the slices of a partition into one checkpoint."""
        for number in range(self._topic.open):
            partition = Partition(INPUT, number)
            replicas = self.context.history.final.get(partition)
            if not replicas:
                continue
            stored = replicas[min(replicas, key=str)]
            passed = [offset for offset, value in stored if self.passes(partition, offset, value)]
            left = [offset for offset, value in stored if not self.passes(partition, offset, value)]
            end = stored[-1][0] + 1 if stored else 0
            offset = left[0] if left else end
            ranges = tuple([(one, one + 1) for one in passed if one > offset])
            self.context.history.checkpoints.append(
                Checkpoint(self.plan.group, partition, offset, ranges, self.plan.semantics)
            )

    @property
    def _topic(self) -> Topic:
        return self.context.topics[INPUT]
