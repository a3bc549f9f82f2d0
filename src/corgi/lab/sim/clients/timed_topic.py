"""A topic with delayed messages, a schedule and short deduplication windows, whose times are judged by true time.

A message counts as published when the first replica applies it, so no consumer's delay blurs the judgement.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from math import ceil, inf

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, Slot, TopicId
from corgi.base.jobs.origin_headers import SCHEDULED_AT
from corgi.base.records import read_batch
from corgi.client.admin.schedules import Missed, Schedules
from corgi.client.consume.api import ConsumerApi
from corgi.core.state.machine import Machine as StateMachine
from corgi.lab.sim.checks.true_time import LATE_S, Deadline, Kind
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import RETRY_S, attempt, until_done
from corgi.lab.sim.world import WALL_AT_ZERO_MS, true_s

TOPIC = "timed"
DELAYS_S = (0.2, 1.0, 3.0, 7.0)
NEVER_S = 3_600.0  # a delay that no run outlasts
WINDOW_S = 2.0
PAUSE_S = 0.5
PATIENCE_S = 3 * LATE_S  # at the end, for the last delayed message
FIRINGS_MAX = 300  # a schedule that makes up for a wrong year is deleted
MISSED: tuple[Missed, ...] = ("all", "once")


class TimedTopic:
    """``run`` is the program of its only client, and ends with the checks of what never arrived."""

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._world = context.world
        self._time = context.time
        self._chance = context.world.stream("timed topic")
        self._topic = TopicId(0)
        self._end = Offset(0)
        self._asked: dict[bytes, Deadline] = {}  # the earliest deadline of each delayed message
        self._confirmed: dict[bytes, Deadline] = {}  # the latest
        self._stored_at: dict[bytes, float] = {}
        self._firings: list[tuple[float, float]] = []  # the scheduled time, and when it was stored
        context.connections.cluster.on_apply.append(self._applied)

    async def run(self, machine: Machine) -> None:
        mq = ConsumerApi(machine.shell)
        self._topic = TopicId((await until_done(partial(mq.topics.create, TOPIC, partitions=1, exist_ok=True))).id)
        loops = [self._repeat(mq, action) for action in (self._delay, self._deduplicate, self._publish)]
        await asyncio.gather(self._schedule(Schedules(machine.shell)), *loops)
        due = {value: one.due for value, one in self._confirmed.items() if one.due < NEVER_S}
        limit = max([self._world.now, *due.values()]) + PATIENCE_S
        while self._world.now < limit and due.keys() - self._stored_at.keys():  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(RETRY_S)
        for value in due:
            at = self._stored_at.get(value, self._world.now)
            if self._time.too_late("late", self._confirmed[value], at):
                self._context.violate("late", f"{value!r} with {self._confirmed[value]} was pending at {at:.3f}")

    async def _repeat(self, mq: ConsumerApi, action: Callable[[ConsumerApi, str], Awaitable[None]]) -> None:
        number = 0
        while self._context.producing:
            number += 1
            await action(mq, f"{action.__name__[1:]} {number}")
            self._context.history.other_operations += 1
            await asyncio.sleep(PAUSE_S * self._chance.random())

    def _applied(self, machine: StateMachine, slot: Slot, value: Buffer) -> None:
        log, now = machine.partitions.get((self._topic, 0)), self._world.now
        if log is None or log.end <= self._end:
            return
        entries, self._end = [log.entry(i) for i in range(log.find(self._end), log.count)], log.end
        for entry in [entry for entry in entries if entry.slot == slot]:
            for record in read_batch(bytes(value[entry.at : entry.at + entry.length])):
                deadline = self._asked.get(record.value or b"")
                if scheduled := dict(record.headers or ()).get(SCHEDULED_AT):
                    deadline = Deadline(Kind.DATE, now, true_s(int(scheduled)))
                    self._firings.append((deadline.due, now))
                self._stored_at.setdefault(record.value or b"", now)
                if deadline is not None and self._time.too_early("early", deadline, now):
                    self._context.violate("early", f"{record.value!r} with {deadline} was published")

    async def _publish(self, mq: ConsumerApi, name: str) -> None:
        """Check that a plain message is confirmed whatever the clocks show."""
        began = self._world.now
        await until_done(partial(mq.publish, TOPIC, name))
        if self._context.tally.fails("waits-for-clocks", self._time.waited(began, self._world.now)):
            self._context.violate("waits-for-clocks", f"{name!r} was sent at {began:.3f}, and is confirmed only now")

    async def _delay(self, mq: ConsumerApi, name: str) -> None:
        delay_s, now = self._chance.choice((*DELAYS_S, NEVER_S)), self._world.now
        kind = self._chance.choice((Kind.DATE, Kind.DELAY))
        deadline = self._asked[name.encode()] = Deadline(kind, now, now + delay_s)
        if kind is Kind.DELAY:
            timer = await attempt(mq.publish(TOPIC, name, delay=delay_s))
        else:
            timer = await attempt(mq.publish(TOPIC, name, deliver_at=WALL_AT_ZERO_MS + ceil(deadline.due * 1000)))
        if timer is not None:
            self._confirmed[name.encode()] = deadline.by(self._world.now)

    async def _deduplicate(self, mq: ConsumerApi, name: str) -> None:
        """Publish one ID until its window has ended."""
        window = Deadline(Kind.DURATION, self._world.now, self._world.now + WINDOW_S)
        publish = partial(mq.publish, TOPIC, name, dedup_id=name, dedup_for=WINDOW_S)
        await until_done(publish)
        latest = window.by(self._world.now)
        while self._context.producing:
            await asyncio.sleep(PAUSE_S * self._chance.random())
            asked_at = self._world.now
            receipt = await attempt(publish())
            if receipt is None:
                return  # it may have begun another window
            if not receipt.duplicate:
                if self._time.too_early("dedup-twice", window, self._world.now):
                    self._context.violate("dedup-twice", f"{name!r} was stored again during {window}")
                return
            if self._time.too_late("dedup-late", latest, asked_at):
                self._context.violate("dedup-late", f"{name!r} is still a duplicate after {latest}")

    async def _schedule(self, schedules: Schedules) -> None:
        """Keep a schedule for every second, and check that it has fired for each."""
        missed, asked_at = self._chance.choice(MISSED), self._world.now
        await until_done(partial(schedules.put, "tick", TOPIC, b"tick", cron="* * * * * *", missed=missed))
        now = self._world.now
        first = now + 1 + min(self._time.error(asked_at, now).ahead, NEVER_S)
        while self._context.producing and len(self._firings) < FIRINGS_MAX:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(RETRY_S)
        for second in range(ceil(first), int(self._world.now)):
            last = second if missed == "all" else inf  # otherwise a later time stands for those that were missed
            at = min((at for time, at in self._firings if second <= time <= last), default=self._world.now)
            if self._time.too_late("schedule-missed", Deadline(Kind.DATE, asked_at, second), at):
                self._context.violate("schedule-missed", f"the schedule had not fired for {second} s at {at:.3f}")
        await until_done(partial(_delete, schedules))


async def _delete(schedules: Schedules) -> None:
    try:
        await schedules.delete("tick", TOPIC)
    except CorgiError as error:
        if error.code != "unknown-schedule":
            raise
