"""The focus on the filters of consumer groups.

Producers publish messages of several kinds to a topic with queues and to a plain one: singly, in atomic blocks and
with delays. Consumer groups with different filters read both, with workers that are killed at random. One group is
reset at random, one changes its filter, and one has no worker. A mirror copies the topic with queues to a standby,
which is promoted at the end.

A group gets only its matches (``filter-leak``), all of them (``filter-loss``), and in key order (``filter-order``). One
without a worker counts exactly those (``filter-count``).
"""

import asyncio
from collections import defaultdict
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi
from corgi.client.messages import Message
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.own_standby import STANDBY, client_of, promote, run_mirror
from corgi.lab.sim.clients.retrying import attempt, until_done
from corgi.lab.sim.focus.scenario import Scenario

TOPICS = JOBS, EVENTS = "jobs", "events"
KINDS = PAID, NEW, REFUND, PART_REFUND = "paid", "new", "refund", "refund.part"
STEADY, RESET, CHANGED, IDLE = "steady", "reset", "changed", "idle"  # the consumer groups
FILTERS = {STEADY: [PAID, "refund.*"], RESET: ["refund*"], CHANGED: [PAID], IDLE: [NEW]}
# Written out, so that the check does not depend on the code that matches.
WANTED = {STEADY: {PAID, PART_REFUND}, RESET: {REFUND, PART_REFUND}, CHANGED: {PAID}, IDLE: {NEW}}
CONSUMERS = ((JOBS, STEADY), (JOBS, RESET), (JOBS, CHANGED), (EVENTS, STEADY), (EVENTS, CHANGED))
PARTITIONS = 2
KEYS = 4
ROUNDS_MAX = 30  # of each producer
DELAY_S = 0.3
SESSION = "1500ms"


class Filters(Scenario):
    """Checks that each consumer group gets and counts exactly the messages that match, in the order of their keys.

    The filter of CHANGED is widened from PAID to PAID and NEW. A NEW message may go either way, unless it was
    published after that change was confirmed.
    """

    faults_s = 4.0
    settle_s = 90.0
    required = ("filtered_messages_handled",)
    checks = ("filter-leak", "filter-loss", "filter-order", "filter-count")

    @override
    def start(self) -> None:
        self._numbers = count()
        self._widening = False
        self._widened = False
        self._after_widening: set[bytes] = set()
        self._handled: defaultdict[tuple[str, str], set[tuple[int, int]]] = defaultdict(set)  # partition, offset
        self._highest: dict[tuple[str, bytes | None], int] = {}  # of STEADY, by topic and key
        self.spawn("operator", self._operate)

    async def _operate(self, machine: Machine) -> None:
        mq = client_of(machine)
        for topic in TOPICS:
            create = partial(mq.topics.create, topic, partitions=PARTITIONS, queues=topic == JOBS, exist_ok=True)
            await until_done(create)
        for topic, group in (*CONSUMERS, (JOBS, IDLE)):
            await until_done(partial(mq.groups.set_filter, group, topic, {"kind": FILTERS[group]}))
        mirror = self.spawn("mirror", partial(run_mirror, (JOBS,)))
        producers = [self.spawn(f"producer {number}", self._produce) for number in range(2)]
        workers = {consumer: self._start_worker(*consumer) for consumer in CONSUMERS}
        while any(producer.alive for producer in producers):
            await asyncio.sleep(self.chance.random() * 0.5)
            consumer = self.chance.choice(CONSUMERS)
            workers[consumer].kill(silently=self.chance.random() < 0.3)
            workers[consumer] = self._start_worker(*consumer)
            if self.chance.random() < 0.3:
                await _reset(mq)
            if not self._widening and self.chance.random() < 0.4:
                await self._widen(mq)
        while not await until_done(partial(_is_drained, mq)):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.5)
        stored = {topic: await until_done(partial(_read_all, mq, topic)) for topic in TOPICS}
        self._check_nothing_is_lost(stored)
        for worker in workers.values():
            worker.ask_to_stop()
        await self._check_counts(mq, JOBS, stored[JOBS])
        await promote((JOBS,), machine)
        mirror.kill(silently=False)
        await self._check_counts(mq, STANDBY + JOBS, stored[JOBS])
        self.context.history.other_operations += len(stored[JOBS])

    async def _widen(self, mq: Corgi) -> None:
        self._widening = True
        for topic in TOPICS:
            await until_done(partial(mq.groups.set_filter, CHANGED, topic, {"kind": [PAID, NEW]}))
        self._widened = True

    # -- clients -------------------------------------------------------------------------------------------------------

    async def _produce(self, machine: Machine) -> None:
        mq = client_of(machine)
        for number in range(ROUNDS_MAX):
            if number > len(KINDS) and not self.context.producing:
                return
            way = self.chance.random()
            if way < 0.3:
                await attempt(self._publish_together(mq))
            else:
                options: dict[str, Any] = {"delay": DELAY_S} if way < 0.45 else {}
                for topic in TOPICS:
                    await attempt(mq.publish(topic, **options, **self._new_message()))
            await asyncio.sleep(self.chance.random() * 0.15)

    async def _publish_together(self, mq: Corgi) -> None:
        async with mq.atomic(timeout="3s") as tx:
            for topic in TOPICS * 3:
                tx.publish(topic, **self._new_message())

    def _new_message(self) -> dict[str, Any]:
        value = b"%d" % next(self._numbers)
        if self._widened:
            self._after_widening.add(value)
        kind = self.chance.choice(KINDS)
        return {"value": value, "key": b"%d" % self.chance.randrange(KEYS), "headers": {"kind": kind.encode()}}

    def _start_worker(self, topic: str, group: str) -> Machine:
        return self.spawn(f"{group} worker {len(self.machines)}", partial(self._work, topic, group))

    async def _work(self, topic: str, group: str, machine: Machine) -> None:
        async def handle(message: Message[bytes]) -> None:
            self._check_delivery(group, message)
            await asyncio.sleep(self.chance.random() * 0.02)

        options: dict[str, Any] = {"attempts": 1_000, "backoff": "50ms", "session_timeout": SESSION}
        run = client_of(machine).run
        handler = machine.checked(handle)
        await until_done(partial(run, handler, topic, group=group, start="earliest", stop=machine.stop, **options))

    # -- checks --------------------------------------------------------------------------------------------------------

    def _check_delivery(self, group: str, message: Message[bytes]) -> None:
        kind, where = _kind_of(message), f"{message.topic}/{message.partition}@{message.offset}"
        is_allowed = kind in WANTED[group] or (group == CHANGED and kind == NEW and self._widening)
        if self.tally.fails("filter-leak", not is_allowed):
            self.context.violate("filter-leak", f"{group} got {where}, of the kind {kind}")
        handled = self._handled[message.topic, group]
        if group == STEADY and (message.partition, message.offset) not in handled:
            highest = self._highest.get((message.topic, message.key), -1)
            if self.tally.fails("filter-order", message.offset < highest):
                self.context.violate("filter-order", f"{group} first got {where} after offset {highest} of its key")
            self._highest[message.topic, message.key] = message.offset
        handled.add((message.partition, message.offset))
        self.cluster.count("filtered_messages_handled")

    def _check_nothing_is_lost(self, stored: dict[str, list[Message[bytes]]]) -> None:
        for topic, group in CONSUMERS:
            for message in stored[topic]:
                kind, place = _kind_of(message), (message.partition, message.offset)
                is_due = kind in WANTED[group] or (
                    group == CHANGED and kind == NEW and message.value in self._after_widening
                )
                if is_due and self.tally.fails("filter-loss", place not in self._handled[topic, group]):
                    self.context.violate("filter-loss", f"{group} never got {place} of {topic}, of the kind {kind}")

    async def _check_counts(self, mq: Corgi, topic: str, stored: list[Message[bytes]]) -> None:
        """The group without a worker counts its matches, once they have been examined."""
        expected = sum([_kind_of(message) in WANTED[IDLE] for message in stored])
        ready = 0
        for _ in range(20):
            ready = (await until_done(partial(mq.queues.stats, topic, group=IDLE))).ready
            if ready <= expected:
                break
            await asyncio.sleep(0.5)
        if self.tally.fails("filter-count", ready != expected):
            self.context.violate("filter-count", f"{topic} has {ready} jobs for {IDLE}, not {expected}")


def _kind_of(message: Message[bytes]) -> str:
    return (message.header("kind") or b"").decode()


async def _reset(mq: Corgi) -> None:
    with suppress(CorgiError):  # also if the group has not started
        await mq.groups.reset(RESET, JOBS, "earliest")


async def _read_all(mq: Corgi, topic: str) -> list[Message[bytes]]:
    return [message async for message in mq.replay(topic)]


async def _is_drained(mq: Corgi) -> bool:
    if await mq.transactions() or any([(await mq.timers.list(topic)).total for topic in TOPICS]):
        return False
    for topic, group in CONSUMERS:
        if topic == JOBS:
            stats = await mq.queues.stats(topic, group=group)
            if stats.unsettled:
                return False
        else:
            units = [unit for unit in (await mq.groups.describe(group)).units if unit.topic == topic]
            if len(units) < PARTITIONS or any(unit.lag for unit in units):
                return False
    return True
