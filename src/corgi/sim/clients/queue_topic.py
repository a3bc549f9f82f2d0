"""A topic with queues in a run: who publishes to it, which groups work on it, and how they come to rest.

It is a load of its own, drawn from chance of its own, as consumer groups are. When nothing new is published, every
message has to be done within bounded time; then workers leave, and all topics are read back.
"""

from __future__ import annotations

import asyncio
from collections import Counter

from corgi.base.dead_letters import dead_topic
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.murmur2 import partition_of
from corgi.client.consume.replaying import replay
from corgi.client.publish.publishing import Publisher
from corgi.client.topics import Topics, TopicSettings
from corgi.client.trace.search import Traces
from corgi.history.model import EXACTLY_ONCE, OK, UNKNOWN, Send, Violation
from corgi.sim.checks.queue_hands import Hands
from corgi.sim.checks.queues import QueueHistory, Term, check_queues, stored_in
from corgi.sim.clients.context import RunContext
from corgi.sim.clients.delayed import DelayedMessages
from corgi.sim.clients.machines import Machine
from corgi.sim.clients.queue_workers import ATTEMPTS, DEADLY, KEYS, RESULTS, TOPIC, QueueWorker, draw
from corgi.sim.clients.share_members import GROUP as SHARES_GROUP
from corgi.sim.clients.share_members import SHARE as SHARES
from corgi.sim.clients.share_members import ShareGroup
from corgi.sim.process import Process
from corgi.sim.world import WALL_AT_ZERO_MS, World
from corgi.state.settled import Settled, SettledKey

SHARE = 0.15  # of the seeds have queues
LIMITED = 0.4  # of them have limits; what is beyond goes to the dead letters, so nothing is lost
WAITING_MAX = 2  # messages of one queue, then
RETRY_S = 0.2
QUIET_LOOKS = 10  # what is due may be on its way between two Paxos groups
LOOK_S = 0.02  # between looks at who has what
DEADLY_MAX = 1
TRACED = 5  # messages of each partition, at the end
REFUSED = frozenset({"unsettled", "unsupported-version"})  # until the cluster has risen to the level that has queues


def wanted(world: World, asked: bool | None) -> bool:
    """Whether a run has queues; None leaves it to the seed."""
    return world.stream("queues").random() < SHARE if asked is None else asked


class QueueTopic:
    """See the module. ``open``: workers that end are followed by others."""

    def __init__(self, context: RunContext) -> None:
        chance = self._chance = context.world.stream("queue topic")
        self.context = context
        self.world = context.world
        self.open = True
        self.healed = False
        self.machines: list[Machine] = []
        self.history = QueueHistory(ATTEMPTS)
        self.hands = Hands(ATTEMPTS, self.interrupted, context.violate)
        self._topic = TopicId(0)
        self._partitions = chance.choice((1, 2, 4))
        self._interval_s = chance.choice((0.05, 0.1, 0.3))
        self._plans = [draw(chance, number) for number in range(chance.choice((1, 1, 2)))]
        self._workers = [
            QueueWorker(self, plan, number, reads=number >= plan.workers)
            for plan in self._plans
            for number in range(plan.workers + plan.readers)
        ]
        limited = context.world.stream("queue limits").random() < LIMITED
        self._settings: TopicSettings = {"queues": True, "delays": True}
        if limited:
            self._settings |= {"queue_messages_max": WAITING_MAX, "queue_dead_letters": True}
        self._made = self._deadly = 0
        self._open_sends = 0
        self._phase = "working"
        self._quiet = 0  # looks, one after the other, that found nothing to do
        self._auditor: Machine | None = None
        self._canceller: Machine | None = None
        self.delayed = DelayedMessages(context.world, TOPIC)
        shared = context.world.stream("share groups").random() < SHARES
        self.shares = ShareGroup(self, self._partitions) if shared else None
        self._if_clocks_are_right: list[tuple[str, str]] = []
        self.history.semantics = {plan.group: plan.semantics for plan in self._plans}

    def start(self, until: float) -> None:
        """Publish, and have workers begin before ``until`` (s)."""
        self.machines.append(Machine(self.context, "queue publisher", self._publish, lambda _: None))
        self._until = until
        self.delayed.last_s = until + 5.0
        self._look()

    def _look(self) -> None:
        self.hands.check(self.world.now)
        if self.open:
            self.world.after(LOOK_S, self._look)

    def heal(self) -> None:
        """No worker is killed any more, and all are there."""
        self.healed = True
        if self._topic:
            for worker in self._workers:
                worker.begin()

    def interrupted(self, machine: Machine) -> None:
        """What the process had in hand, others may get by now."""
        self.history.interrupted.setdefault(machine.name, []).append(self.world.now)

    # ---- publishing

    async def _publish(self, machine: Machine) -> None:
        publisher = Publisher(machine.shell)
        await self._create(machine)
        for worker in self._workers:
            self.world.after(self._chance.random() ** 2 * max(0.0, self._until - self.world.now), worker.begin)
        if self.shares is not None:
            self.shares.start()
        pending: set[asyncio.Task[None]] = set()
        while self.context.producing:
            for _ in range(self._chance.choice((1, 1, 2, 8))):
                task = machine.shell.loop.create_task(self._send(publisher))
                pending.add(task)
                task.add_done_callback(pending.discard)
            await asyncio.sleep(self._interval_s * (0.5 + self._chance.random()))
        if pending:
            await asyncio.wait(pending)

    async def _create(self, machine: Machine) -> None:
        topics = Topics(machine.shell)
        made = [(TOPIC, ""), (RESULTS, TOPIC)]
        while made:
            name, beside = made[0]
            try:
                if beside:
                    await topics.create(name, partitions=self._partitions, colocate_with=beside, exist_ok=True)
                else:
                    await topics.create(name, partitions=self._partitions, exist_ok=True, **self._settings)
            except CorgiError as error:
                if not error.retryable and error.code not in REFUSED and error.code != "outcome-unknown":
                    raise
                await asyncio.sleep(RETRY_S)
                continue
            del made[0]
        self._topic = machine.shell.core.routing.topics[TOPIC].topic

    async def _send(self, publisher: Publisher) -> None:
        self._made += 1
        value = b"%d" % self._made
        if self._deadly < DEADLY_MAX and not self.healed and self._chance.random() < 0.02:
            self._deadly += 1
            value = DEADLY + value
        key = f"k{int(KEYS * self._chance.random() ** 2)}"
        partition = partition_of(key.encode(), self._partitions)
        sent = Send("publisher", stored_in(partition), 0, (value,), self.world.now, False, status=UNKNOWN)
        try:
            if self.delayed.wanted() and not value.startswith(
                DEADLY
            ):  # their workers die one after another: it takes long
                await self.delayed.send(publisher, key, partition, value)
                return
            now_ms = WALL_AT_ZERO_MS + int(self.world.now * 1000)
            receipt = await publisher.publish(TOPIC, value, key=key, timestamp=now_ms)
        except CorgiError as error:
            if not error.retryable and error.code != "outcome-unknown":
                self.context.violate("unjustified-refusal", f"publishing to {TOPIC}: {error}")
        else:
            sent.status, sent.offset = OK, receipt.offset
        self.history.sends.append(sent)

    # ---- what the nodes know

    @property
    def topic(self) -> TopicId:
        return self._topic

    def unless_clocks_are_wrong(self, name: str, text: str) -> None:
        """This is wrong if all clocks were about right, which is known at the end."""
        self._if_clocks_are_right.append((name, text))

    def term(self, partition: int) -> Term:
        """Who leads a partition, as the newest ballot says."""
        found = [Term(0, 0)]
        for process in self._processes():
            group = self._group(process, partition)
            if group is not None:
                replica = process.node.groups[group].replica
                found.append(Term(int(replica.leader), int(replica.ballot)))
        return max(found, key=lambda term: term.ballot)

    def _processes(self) -> list[Process]:
        cluster = self.context.connections.cluster
        return [process for node in cluster.members if (process := cluster.process_of(node)) is not None]

    def _group(self, process: Process, partition: int) -> GroupId | None:
        key = (self._topic, partition)
        return next((one.id for one in process.node.groups if one.held and key in one.machine.partitions), None)

    def _settled(self, process: Process, group: str, partition: int) -> tuple[Settled, Offset]:
        """What a replica says is done, and the partition's end there."""
        number = self._group(process, partition)
        if number is None:
            return Settled(), Offset(0)
        machine = process.node.groups[number].machine
        found = machine.settled.find(SettledKey(group, self._topic, partition))
        return found or Settled(), machine.partitions[self._topic, partition].end

    def is_done(self, group: str, partition: int, offset: int) -> bool:
        """Whether some replica says so."""
        return any(self._settled(process, group, partition)[0].has(offset) for process in self._processes())

    def _undone(self) -> list[str]:
        """Messages that some group has not done, as any replica says: one that lags does not know of all."""
        found: dict[str, None] = {}
        if waiting := self.delayed.waiting(self._processes()):
            found[f"{len(waiting)} that are to come"] = None
        for process in self._processes():
            for group in [plan.group for plan in self._plans] + ([SHARES_GROUP] if self.shares is not None else []):
                for partition in range(self._partitions):
                    settled, end = self._settled(process, group, partition)
                    found.update({f"{group} {partition}@{offset}": None for offset in settled.open_in(0, end)})
        return list(found)

    # ---- coming to rest

    def idle(self) -> bool:
        """Asked again and again when nothing new is published: goes from one phase to the next."""
        if self._phase == "working" and not self.machines[0].alive and self._topic:
            if self.delayed.late(self._processes()) and (self._canceller is None or not self._canceller.alive):
                self._canceller = Machine(self.context, "canceller", self.delayed.cancel_all, lambda _: None)
                self.machines.append(self._canceller)
            self._quiet = 0 if self._undone() else self._quiet + 1
            if self._quiet < QUIET_LOOKS:
                return False
            self._phase = "leaving"
            self.open = False
            if self.shares is not None:
                self.shares.open = False
            for machine in self.machines:
                machine.ask_to_stop()
        elif self._phase == "leaving" and not any(machine.alive for machine in self.machines):
            self._phase = "reading"
            self._auditor = Machine(self.context, "queue auditor", self._audit, lambda _: None)
            self.machines.append(self._auditor)
        elif self._phase == "reading" and self._auditor is not None and not self._auditor.alive:
            self._phase = "over"
        return self._phase == "over"

    def unfinished(self) -> list[str]:
        if self.idle():
            return []
        undone, running = self._undone(), [machine.name for machine in self.machines if machine.alive]
        return [f"queues are {self._phase}: {len(undone)} messages are not done, {undone[:8]}, running {running}"]

    async def _audit(self, machine: Machine) -> None:
        """Read everything back."""
        topics = Topics(machine.shell)
        stored: dict[int, list[tuple[int, bytes]]] = {partition: [] for partition in range(self._partitions)}
        async for message in replay(machine.shell, topics, TOPIC, "earliest", "latest", None, committed=True):
            stored[message.partition].append((message.offset, message.value or b""))
        self.history.stored.update(stored)
        for plan in self._plans:
            self.history.dead[plan.group] = await self._values(machine, topics, dead_topic(TOPIC, plan.group))
        await self._trace(machine)
        if self.shares is not None:
            self.shares.dead = await self._values(machine, topics, dead_topic(TOPIC, SHARES_GROUP))
        made = await self._values(machine, topics, RESULTS)
        for plan in self._plans:
            if plan.semantics == EXACTLY_ONCE:
                mine = f"{plan.group}<".encode()
                self.history.made[plan.group] = Counter(
                    {value.removeprefix(mine): count for value, count in made.items() if value.startswith(mine)}
                )

    async def _trace(self, machine: Machine) -> None:
        """Of some messages: the log tells of each group how it was done with them."""
        for partition, messages in self.history.stored.items():
            for offset, _ in self._chance.sample(messages, min(TRACED, len(messages))):
                [found] = await Traces(machine.shell).find(TOPIC, at=(partition, offset))
                told = {event.group for event in found.events if event.kind in ("done", "dead")}
                missing = [plan.group for plan in self._plans if plan.group not in told]
                if missing:
                    text = f"{TOPIC} {partition}@{offset}: nothing is told of {missing}, only {found.events}"
                    self.unless_clocks_are_wrong("trace-incomplete", text)
                self.context.connections.cluster.count("messages_traced")

    async def _values(self, machine: Machine, topics: Topics, name: str) -> Counter[bytes]:
        found: Counter[bytes] = Counter()
        try:
            async for message in replay(machine.shell, topics, name, "earliest", "latest", None, committed=True):
                found[message.value or b""] += 1
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
        return found

    def verify(self) -> list[Violation]:
        """Everything is over, and the nodes are still there."""
        if self._phase != "over":
            return check_queues(self.history, over=False)  # that it is stuck is told elsewhere
        history = self.history
        for plan in self._plans:
            for partition in range(self._partitions):
                history.done[plan.group, partition] = {
                    process.id: self._settled(process, plan.group, partition)[0]
                    for process in self._processes()
                    if self._group(process, partition) is not None
                }
        self.context.history.other_operations += len(history.handled) + len(history.sends)
        count = self.context.connections.cluster.count
        count("timers_cancelled", len(self.delayed.cancelled))
        count("queue_messages_handled", len(history.handled))
        count("queue_dead_letters", sum(sum(dead.values()) for dead in history.dead.values()))
        coverage = self.context.connections.cluster.coverage
        right = not coverage["clock_jumps"] and not coverage["wrong_years"]
        history.sends += self.delayed.sends(self._processes(), clocks_right=right)
        found = check_queues(history)
        if right:
            found += [Violation(*one, self.world.now) for one in self._if_clocks_are_right]
        if self.shares is not None:
            found += self.shares.verify(history.stored)
        return found

    def wind_up(self) -> None:
        for machine in self.machines:
            machine.wind_up()
