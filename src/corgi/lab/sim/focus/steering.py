"""The focus on steering jobs: consumers postpone or retry them, and an operator runs them now or cancels them.

Each job waits once. Most wait for an hour, so only the operator can end the wait. A job with a key has a successor,
which must wait too. Every job is published with a deduplication ID, and again at the end.

Neither a job nor the next of its key starts during the wait (``wait-early``), and both run soon after it
(``wait-late``). Only a retry costs an attempt (``wait-attempts``). A cancelled job never starts (``job-cancelled``). A
duplicate is refused (``dedup-twice``), with the first receipt (``dedup-receipt``).
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from math import inf
from random import Random
from typing import Any, override

from corgi.base.errors import CorgiError
from corgi.client.admin.groups import Groups
from corgi.client.admin.jobs import Jobs
from corgi.client.consume.api import ConsumerApi
from corgi.client.consume.leases.receipts import Leased, Verdict
from corgi.client.consume.received import Received
from corgi.client.consume.receiver import Receiver, start_pump
from corgi.client.consume.timed import Leases
from corgi.client.messages import Receipt
from corgi.client.publish.timers import Timer
from corgi.core.state.queues import settled
from corgi.lab.sim.checks.attempts import Attempts
from corgi.lab.sim.checks.true_time import LATE_S, Deadline, Kind
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import RETRY_S, attempt, is_transient, until_done
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.focus.scenario import Scenario

TOPIC, GROUP = "steered", "app"
OPERATORS = 5
HOUR_S = 3_600.0
BRIEF_S = 1.0  # a wait that ends by itself
LEASE_S = 1.5  # of sessions and polls
PATIENCE_S = 3 * LATE_S
ATTEMPTS = 1_000
OVER = ("job-over", "timer-over")


class Wait(Enum):
    NONE = auto()
    DELAY = auto()
    POSTPONE = auto()  # a poller cannot postpone, and retries instead
    RETRY = auto()


class Steer(Enum):
    NOTHING = auto()
    RUN_NOW = auto()
    RUN_ALL_NOW = auto()
    CANCEL = auto()


@dataclass(slots=True)
class Job:
    """A job's plan, and what the clients know about it.

    Attributes:
        before: The previous job of its key.
        hidden: The deadline of its confirmed wait, until the operator asks to end it.
        answered: Its wait is confirmed, or will never be.
        next_attempt: The attempt that follows its confirmed wait, or 0.
        attempts: The numbers with which it has started.
    """

    name: str
    key: str | None
    wait: Wait
    steer: Steer = Steer.NOTHING
    before: Job | None = None
    receipt: Receipt | Timer | None = None
    published_at: float = inf
    hidden: Deadline | None = None
    answered: bool = False
    next_attempt: int = 0
    attempts: list[int] = field(default_factory=list)
    ran_at: float = inf
    cancelled: bool = False

    @property
    def wait_s(self) -> float:
        return BRIEF_S if self.steer is Steer.NOTHING else HOUR_S

    @property
    def id(self) -> str:
        assert self.receipt is not None
        return self.receipt.id if isinstance(self.receipt, Timer) else f"{TOPIC}/0@{self.receipt.offset}"


class Steering(Scenario):
    """One partition. A receiver works in every seed, and a poller in half of them."""

    fault_kinds = ("depose", "hand-over", "stop", "kill", "power-all", "client-cut")
    paces_s = (0.6, 1.5)
    faults_s = 5.0
    settle_s = 40.0
    required = ("jobs_steered",)
    checks = ("wait-early", "wait-late", "wait-attempts", "job-cancelled", "dedup-twice", "dedup-receipt")

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, groups=1)

    @override
    def start(self) -> None:
        self._jobs: dict[bytes, Job] = {}
        self._attempts = Attempts()
        self._over = False
        self.cluster.on_apply.append(self._attempts.applied)
        self.spawn("operator", self._operate)

    # -- the operator --------------------------------------------------------------------------------------------------

    async def _operate(self, machine: Machine) -> None:
        mq, jobs = ConsumerApi(machine.shell), Jobs(machine.shell)
        await until_done(partial(mq.topics.create, TOPIC, partitions=1, queues=True, keyless=True, exist_ok=True))
        await until_done(partial(Groups(machine.shell, mq.topics).create, GROUP, TOPIC))
        self.spawn("receiver", self._receive)
        if self.chance.random() < 0.5:
            self.spawn("poller", self._poll)

        async def keep_steering() -> None:
            while self.context.producing:
                steer = self.chance.choice((Steer.NOTHING, Steer.RUN_NOW, Steer.RUN_NOW, Steer.CANCEL))
                await self._steer(mq, jobs, steer)

        operators = min(OPERATORS, settled.TRIES_MAX // 2)  # a job and its successor must fit into the retry table
        await asyncio.gather(*[keep_steering() for _ in range(operators)])
        await self._steer(mq, jobs, Steer.RUN_ALL_NOW)
        await asyncio.gather(*[self._publish_again(mq, job) for job in self._jobs.values()])
        self._over = True

    async def _steer(self, mq: ConsumerApi, jobs: Jobs, steer: Steer) -> None:
        """Take one new job, and its successor, through their lives."""
        name = f"job {len(self._jobs)}"
        wait = self.chance.choice((Wait.DELAY, Wait.POSTPONE, Wait.POSTPONE, Wait.RETRY))
        key = name if wait is not Wait.DELAY and self.chance.random() < 0.6 else None
        job = Job(name, key, wait, steer)
        remaining = [job] if key is None else [job, Job(f"after {name}", key, Wait.NONE, before=job)]
        for one in remaining:
            await self._publish(mq, one)
        await self._until(lambda: job.answered)
        await asyncio.sleep(self.chance.random() * BRIEF_S)
        ended = await self._end_wait(jobs, job)
        if job.cancelled:
            remaining.remove(job)
        if ended is not None:
            await self._expect_runs(remaining, ended)
        while any(one.ran_at == inf for one in remaining):  # a wait that was never confirmed may begin at any time
            if not await _unless_over(partial(jobs.run_now, job.id, group=GROUP)):
                break
            await asyncio.sleep(3 * RETRY_S)
        self.cluster.count("jobs_steered")

    async def _end_wait(self, jobs: Jobs, job: Job) -> Deadline | None:
        """Return when the job's wait has certainly ended, if that is known."""
        hidden = job.hidden
        if hidden is None:
            return None
        if job.steer is Steer.NOTHING:
            return hidden.by(self.world.now)
        job.hidden = None
        if job.steer is Steer.RUN_NOW:
            await _unless_over(partial(jobs.run_now, job.id, group=GROUP))
        elif job.steer is Steer.RUN_ALL_NOW:
            await until_done(partial(jobs.run_all_now, TOPIC, group=GROUP))
        elif await _unless_over(partial(jobs.cancel, job.id, group=GROUP)):
            job.cancelled = True
            self.tally.judge("job-cancelled")
        else:
            return None  # an earlier call, whose reply was lost, may have cancelled it
        return Deadline(Kind.DURATION, self.world.now, self.world.now)

    async def _expect_runs(self, jobs: list[Job], ended: Deadline) -> None:
        """Check that jobs run soon after their wait. A lease whose delivery was lost may have to expire first."""
        deadline = ended._replace(due=ended.due + LEASE_S)
        await self._until(lambda: all(job.ran_at < inf for job in jobs) or self.world.now > deadline.due + PATIENCE_S)
        for job in jobs:
            if self.time.too_late("wait-late", deadline, min(job.ran_at, self.world.now)):
                self.context.violate("wait-late", f"{job} had not run, although its wait ended with {ended}")

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():  # noqa: ASYNC110 - each machine has its own event loop
            await asyncio.sleep(RETRY_S)

    async def _publish(self, mq: ConsumerApi, job: Job) -> None:
        self._jobs[job.name.encode()] = job
        job.published_at = self.world.now
        job.receipt = await _publish_once(mq, job)
        if job.wait is Wait.DELAY:
            job.hidden = Deadline(Kind.DELAY, job.published_at, job.published_at + job.wait_s)
            job.answered = True

    async def _publish_again(self, mq: ConsumerApi, job: Job) -> None:
        """Check that the ID still names the first publish, although its job has run or was cancelled."""
        again = replace(job, receipt=await _publish_once(mq, job))
        assert again.receipt is not None
        window = Deadline(Kind.DURATION, job.published_at, job.published_at + HOUR_S)
        if self.time.too_early("dedup-twice", window, window.due if again.receipt.duplicate else self.world.now):
            self.context.violate("dedup-twice", f"{job} was stored again as {again.receipt}")
        if again.receipt.duplicate and self.tally.fails("dedup-receipt", again.id != job.id):
            self.context.violate("dedup-receipt", f"a duplicate of {job} has the receipt {again.receipt}")

    # -- consumers -----------------------------------------------------------------------------------------------------

    async def _receive(self, machine: Machine) -> None:
        pump = start_pump(machine.shell, TOPIC, GROUP, prefetch=4, session_timeout=LEASE_S, reserve=True)
        async with Receiver[bytes](pump) as receiver, asyncio.TaskGroup() as tasks:
            while not self._over:
                messages = await attempt(receiver.receive(4, 0.5))
                if messages is None:  # the topic could not be looked up during an outage
                    await asyncio.sleep(RETRY_S)
                    self.spawn(f"{machine.name}+", self._receive)
                    return
                for message in messages:
                    tasks.create_task(self._handle_received(message))

    async def _handle_received(self, message: Received[bytes]) -> None:
        if not await self._attempts.start(message):
            return
        job = self._started(message.value, message.offset, message.attempt)
        now = self.world.now
        if job is None:
            _ = message.ack()
        elif job.wait is Wait.POSTPONE:
            confirmed = await _is_confirmed(message.postpone(job.wait_s))
            self._answered(job, now, confirmed, next_attempt=message.attempt)
        else:
            confirmed = await _is_confirmed(message.retry(job.wait_s))
            self._answered(job, now, confirmed, next_attempt=message.attempt + 1)

    async def _poll(self, machine: Machine) -> None:
        machine.asked = self._attempts.asked
        machine.saw = self._attempts.saw
        leases = Leases(machine.shell)
        receive = partial(leases.receive, TOPIC, group=GROUP, limit=2, wait=0.5, lease=LEASE_S, attempts=ATTEMPTS)
        while not self._over:
            asked_at = self.world.now
            found = await until_done(receive)
            await asyncio.gather(*[self._handle_leased(leases, leased, asked_at + LEASE_S) for leased in found])

    async def _handle_leased(self, leases: Leases, leased: Leased, until: float) -> None:
        now = self.world.now
        if now >= until:
            return  # another consumer may have received it since
        job = self._started(leased.message.value, leased.message.offset, leased.attempt)
        if job is None:
            await attempt(leases.settle(TOPIC, [Verdict(leased.receipt, "ack")]))
            return
        errors = await attempt(leases.settle(TOPIC, [Verdict(leased.receipt, "retry", job.wait_s)]))
        self._answered(job, now, errors == [None] and self.world.now < until, next_attempt=leased.attempt + 1)

    def _answered(self, job: Job, asked_at: float, confirmed: bool, next_attempt: int) -> None:
        job.answered = True
        if confirmed and len(job.attempts) == 1:
            job.hidden = Deadline(Kind.DURATION, asked_at, asked_at + job.wait_s)
            job.next_attempt = next_attempt

    # -- checks --------------------------------------------------------------------------------------------------------

    def _started(self, value: bytes | None, offset: int, number: int) -> Job | None:
        """Check a start, and return the job if it is to wait. Otherwise it has run."""
        job, now = self._jobs[value or b""], self.world.now
        self.context.history.other_operations += 1
        if job.cancelled:
            self.context.violate("job-cancelled", f"{job} started after its cancellation")
        for waiting in filter(None, (job, job.before)):
            if waiting.hidden is not None and self.time.too_early("wait-early", waiting.hidden, now):
                self.context.violate("wait-early", f"{job.name} started during the wait of {waiting}")
        job.attempts.append(number)
        if job.next_attempt and len(job.attempts) == 2:
            self._check_attempt(job, offset, number)
        if job.wait in (Wait.POSTPONE, Wait.RETRY) and len(job.attempts) == 1:
            return job
        job.ran_at = min(job.ran_at, now)
        return None

    def _check_attempt(self, job: Job, offset: int, number: int) -> None:
        """A postponement costs no attempt, a retry costs one, and the operator changes nothing."""
        postponed = job.next_attempt == job.attempts[0]
        limit = self._attempts.limit(offset) - postponed
        if self.tally.fails("wait-attempts", not job.next_attempt <= number <= limit):
            self.context.violate("wait-attempts", f"{job} started with attempt {number}; it can be at most {limit}")


async def _publish_once(mq: ConsumerApi, job: Job) -> Receipt | Timer:
    options: dict[str, Any] = {"key": job.key, "dedup_id": job.name, "dedup_for": HOUR_S}
    if job.wait is Wait.DELAY:
        options["delay"] = job.wait_s
    receipt: Receipt | Timer = await until_done(partial(mq.publish, TOPIC, job.name, **options))
    return receipt


async def _unless_over(call: Callable[[], Awaitable[object]]) -> bool:
    """Repeat an operator's request until it succeeds, and return False if its job is settled or published."""
    try:
        await until_done(call)
    except CorgiError as error:
        if error.code not in OVER:
            raise
        return False
    return True


async def _is_confirmed(settlement: Awaitable[object]) -> bool:
    try:
        await settlement
    except CorgiError as error:
        if not is_transient(error) and error.code != "not-delivered":
            raise
        return False
    return True
