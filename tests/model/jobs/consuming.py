"""Steps that start and end workers, leases and attempts."""

import asyncio

from msgspec.structs import astuple

import corgi
from model.jobs.records import (
    ATTEMPTS,
    HANDLER_TIMEOUT_S,
    KEYS,
    MAIN,
    POLLER,
    RECEIVER_KINDS,
    RESULT_KINDS,
    TIMED_KINDS,
    TOPIC,
    Seen,
    Worker,
)
from model.jobs.workers import Consumer, Order
from model.states import ANY_RESULT, UNKNOWN_OUTCOME, Mismatch, Refusal, either
from model.steps import LONG_S, SHORT_S, Outage, Step, pick

WORKERS_MAX = 2  # in a consumer group
LEASE_AFTER_DEATH_S = 3.0
CUT_OFF_S = 12.0  # longer than a session
REATTACH_S = 3.0
COLD_READ_S = 2.0  # after a restart, a poll may need several reads from the object store
KINDS = ("run", "run", "pattern", "threads", "exactly_once", "exactly_once", "batches", "reader", *RECEIVER_KINDS)
VERDICTS = ("ack", "ack", "ack", "retry", "retry", "reject", "postpone")
FURTHER_VERDICTS = {
    "run": ("raise",),
    "threads": ("raise",),
    "exactly_once": ("raise",),
    "results": ("raise", "unencodable"),
    "typed": ("unencodable", "cyclic"),
    "receiver": ("release",),
    "reserver": ("release",),
}


class StartWorker(Step):
    calls = (
        "Corgi.run", "Corgi.run_batches", "Corgi.queue", "Corgi.receiver", "JobTopic.run", "Receiver.receive",
        "Received.start",
    )  # fmt: skip
    weights = (0.3, 2, 4, 4)

    worker: int
    kind: str = "run"
    group: str = MAIN
    slots: int = 64
    key: str | None = None
    has_timeout: bool = False

    @classmethod
    def draw(cls, chance, state, run):
        group = pick(chance, state.groups)
        kind = chance.choice((*KINDS, "elsewhere"))
        if state.has("results") and group == MAIN and chance.random() < 0.5:
            kind = chance.choice(RESULT_KINDS)
        if state.has("results") and state.has("defaults") and group == MAIN and kind in ("run", "threads", "pattern"):
            kind = "results"  # the others would need an option to discard the results
        if kind == "reader":
            return cls(next(run.numbers), kind, group, key=chance.choice(KEYS))
        has_timeout = state.has("handler_timeout") and kind in TIMED_KINDS
        return cls(next(run.numbers), kind, group, 2 if state.has("few_slots") else 64, has_timeout=has_timeout)

    def applies(self, state):
        others = [worker for worker in state.workers.values() if worker.group == self.group]
        if self.group not in state.groups or len(others) >= WORKERS_MAX:
            return False
        if self.kind == "reader":
            return self.key and not state.has("priorities") and all(worker.key != self.key for worker in others)
        return not self.key and (self.kind not in RESULT_KINDS or state.has("results"))

    def can_meet(self, other, state):
        """A worker that cannot look up its topics raises the error, like any other call."""
        return not isinstance(other, Outage)

    async def perform(self, run, state):
        mq = await run.site.connect()
        run.report(f"worker {self.worker} is connected", self._join)
        run.consumers[self.worker] = Consumer(run, self, mq)
        await asyncio.sleep(0.2)

    def _join(self, state):
        slots = 1 if self.key else self.slots
        state.workers[self.worker] = Worker(self.group, self.kind, slots, state.step_began, self.key, self.has_timeout)
        if self.kind != "elsewhere":
            state.create_group(self.group, in_all_partitions=not self.key)


class _WorkerStep(Step):
    can_overlap = False

    worker: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, state.workers))

    def applies(self, state):
        return self.worker in state.workers


class StopWorker(_WorkerStep):
    calls = ("Corgi.close", "Receiver.drain")

    async def perform(self, run, state):
        await run.consumers.pop(self.worker).stop()


class KillWorker(_WorkerStep):
    duration_s = 7.0

    async def perform(self, run, state):
        group = state.workers[self.worker].group
        before = await _leaders(run)
        run.consumers.pop(self.worker).kill()
        await asyncio.sleep(LEASE_AFTER_DEATH_S + 0.5)
        await _note_death(run, group, before)


class CutOffWorker(_WorkerStep):
    """Take a worker off the network until its session has ended. It must give up a key before another worker has it."""

    weights = (0, 0, 1, 2)
    duration_s = CUT_OFF_S + REATTACH_S + 1

    silently: bool = False

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, state.workers), chance.random() < 0.5)

    def applies(self, state):
        """The model leaves out jobs that continue beside their next attempt, and a reader, whose queue others take."""
        if not super().applies(state) or state.workers[self.worker].key:
            return False
        group = state.workers[self.worker].group
        own = [job for job, view in state.running(group) if view.holder == self.worker]
        all_end = all(job.key and state.ends_with_lease(job, group) for job in own)
        return all_end and not state.groups[group].has_given_up_order

    async def perform(self, run, state):
        group = state.workers[self.worker].group
        before = await _leaders(run)
        run.report(f"worker {self.worker} is cut off", self._cut_off)
        await run.site.cut_off(run.consumers[self.worker].mq, CUT_OFF_S, silently=self.silently)
        run.report(f"worker {self.worker} is back", self._return)
        await asyncio.sleep(REATTACH_S)
        await _note_death(run, group, before)

    def _cut_off(self, state):
        worker = state.workers[self.worker]
        worker.is_cut_off = True
        state.suspect_all(worker.group)

    def _return(self, state):
        worker = state.workers[self.worker]
        if any(view.holder == self.worker for _, view in state.running(worker.group)):
            raise Mismatch("a handler outlasts its session")
        worker.is_cut_off = False
        state.suspect_all(worker.group)


class SetPrefetch(_WorkerStep):
    calls = ("Receiver.set_prefetch",)

    slots: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, state.workers), chance.choice((0, 1, 3, 64)))

    def applies(self, state):
        return super().applies(state) and state.workers[self.worker].kind in RECEIVER_KINDS

    def apply(self, state):
        state.workers[self.worker].slots = self.slots

    async def perform(self, run, state):
        run.consumers[self.worker].receiver.set_prefetch(self.slots)


class Finish(Step):
    """End the handler of a job. The worker reports the verdict to the model."""

    calls = (
        "Delivered.ack", "Delivered.retry", "Delivered.postpone", "Delivered.reject",
        "Received.ack", "Received.retry", "Received.postpone", "Received.reject", "Received.release",
    )  # fmt: skip
    weights = (8, 14)

    job: int
    verdict: str = "ack"
    wait_s: float = 0.0
    group: str = MAIN
    children: tuple = ()

    @classmethod
    def draw(cls, chance, state, run):
        number, group = running_job(chance, state)
        if not number:
            return None
        kind = state.holder_kind(state.view(number, group))
        verdict = chance.choice(VERDICTS + FURTHER_VERDICTS.get(kind, ()))
        if verdict in ("retry", "postpone"):
            return cls(number, verdict, chance.choice((0.0, 0.0, SHORT_S, LONG_S)), group)
        count = chance.choice((0, 1, 4)) if (kind, verdict) == ("exactly_once", "ack") else 0
        key = chance.choice(KEYS)
        return cls(number, verdict, group=group, children=tuple((next(run.numbers), key) for _ in range(count)))

    def applies(self, state):
        view = state.view(self.job, self.group)
        if not view or view.holder in (0, POLLER):
            return False
        if self.verdict in ("unencodable", "cyclic") and self.job not in state.callers:
            return False  # only a submitted job has a result
        return self._suits(state.holder_kind(view))

    async def perform(self, run, state):
        """A step that runs at the same time can have ended the attempt, and another worker may have the next."""
        attempt = run.attempts.get((self.group, state.job(self.job).id))
        if attempt and not attempt.order.done() and self._suits(attempt.worker_kind):
            attempt.order.set_result(Order(self.verdict, self.wait_s, self.children))
        await asyncio.sleep(0.05)

    def _suits(self, kind):
        """Return whether this kind of worker can give the verdict."""
        if self.children and kind != "exactly_once":
            return False
        return self.verdict in VERDICTS + FURTHER_VERDICTS.get(kind, ())


class TimeOut(Step):
    """Give a running job a short timeout. A job with the plan "hang" meets the worker's own ``handler_timeout``."""

    weights = (0, 2, 4)
    can_overlap = False

    job: int
    group: str = MAIN

    @classmethod
    def draw(cls, chance, state, run):
        return cls(*running_job(chance, state))

    def applies(self, state):
        view = state.view(self.job, self.group)
        return view and view.holder not in (0, POLLER) and state.workers[view.holder].has_timeout

    async def perform(self, run, state):
        message = run.attempts[self.group, state.job(self.job).id].message
        run.consumers[state.view(self.job, self.group).holder].limit_attempt(message)
        message.extend(HANDLER_TIMEOUT_S)


class Progress(Step):
    calls = ("Delivered.progress",)
    can_overlap = False

    job: int
    percent: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(running_job(chance, state)[0], chance.randrange(100))

    def applies(self, state):
        view = state.view(self.job, MAIN)
        return self.job in state.callers and view and view.holder and state.holder_kind(view) in RESULT_KINDS

    def apply(self, state):
        state.callers[self.job].progress = self.percent

    async def perform(self, run, state):
        run.attempts[MAIN, state.job(self.job).id].message.progress(self.percent)


class Poll(Step):
    calls = ("Leases.receive",)
    weights = (0, 1, 3, 6)

    group: str = MAIN
    limit: int = 1
    lease_s: float = LONG_S

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, state.groups), chance.choice((1, 1, 2, 5)), chance.choice((SHORT_S, LONG_S, LONG_S)))

    def applies(self, state):
        return self.group in state.groups and bool(state.unsettled(self.group))

    def apply(self, state):
        """Return True if the poll must get a job."""
        group = state.groups[self.group]
        state.create_group(self.group, in_all_partitions=False)
        if state.consumers(self.group) or group.rate or group.has_key_rates:
            return ANY_RESULT
        waiting = [job for job, view in state.waiting(self.group) if not view.may_end]
        return any(state.is_owed(job, self.group) for job in waiting) or ANY_RESULT

    def can_meet(self, other, state):
        """The model cannot date a short lease that an outage has delayed, or follow many that may exist."""
        return not isinstance(other, Outage) or (self.lease_s == LONG_S and self.limit <= 2)

    def amend(self, result, state):
        """A poll in doubt may have leased jobs, whose receipts are lost."""
        left = self.limit if result == UNKNOWN_OUTCOME else 0
        for job, view in state.waiting(self.group):
            if left and not state.obstacle(job, self.group) and either():
                view.holder, view.lease_ends, view.may_end = POLLER, state.step_began + self.lease_s, ""
                view.has_no_receipt = True
                left -= 1

    async def perform(self, run, state):
        is_owed = self.apply(state) is True
        is_predictable = is_owed and run.taken[-1] is self
        wait_s = COLD_READ_S if is_owed else 0.3
        if is_predictable:
            wait_s += run.site.patience_s
        options = {"limit": self.limit, "wait": wait_s, "lease": self.lease_s}
        if not state.has("defaults"):
            options["attempts"] = ATTEMPTS
        leases = await run.mq.leases.receive(TOPIC, group=self.group, **options)
        if len(leases) > self.limit:
            raise Mismatch("a poll exceeds its limit", len(leases))
        for lease in leases:
            self._hold(run, lease)
        if is_predictable and leases and state.has("priorities") and state.partitions == 1:
            lowest = min(lease.message.priority for lease in leases)
            run.report(f"its lowest priority is {lowest}", lambda state: state.check_priority(self.group, lowest))
        return bool(leases)

    def _hold(self, run, lease):
        def start(state):
            state.start(seen, self.group, POLLER, lease.attempt, state.step_began + self.lease_s)

        seen = Seen.of(lease.message)
        run.receipts[self.group, seen.id] = lease.receipt
        run.report(f"a poll gets {seen.value}, attempt {lease.attempt}", start)


class _LeaseStep(Step):
    job: int
    group: str = MAIN

    def applies(self, state):
        view = state.view(self.job, self.group)
        return view and view.holder == POLLER and not view.has_no_receipt

    def can_meet(self, other, state):
        """A short lease or backoff would count from the repeated call, which the model cannot date."""
        return not isinstance(other, Outage) or SHORT_S not in astuple(self)

    def receipt(self, run, state):
        return run.receipts[self.group, state.job(self.job).id]


class Settle(_LeaseStep):
    calls = ("Leases.settle",)
    weights = (4, 10)
    is_repeatable = True

    verdict: str = "ack"
    wait_s: float = 0.0

    @classmethod
    def draw(cls, chance, state, run):
        verdict = chance.choice(("ack", "ack", "retry", "retry", "reject"))
        wait_s = chance.choice((0.0, 0.0, SHORT_S, LONG_S)) if verdict == "retry" else 0.0
        return cls(*running_job(chance, state), verdict, wait_s)

    def apply(self, state):
        if self.applies(state):
            state.finish(state.job(self.job), self.group, self.verdict, self.wait_s)

    async def perform(self, run, state):
        after = self.wait_s if self.verdict == "retry" else None
        [error] = await run.mq.leases.settle(TOPIC, [corgi.Verdict(self.receipt(run, state), self.verdict, after)])
        if error:
            raise error


class Extend(_LeaseStep):
    calls = ("Leases.extend",)
    is_repeatable = True

    lease_s: float = LONG_S

    @classmethod
    def draw(cls, chance, state, run):
        return cls(*running_job(chance, state), chance.choice((SHORT_S, LONG_S)))

    def apply(self, state):
        view = state.view(self.job, self.group)
        if view.holder != POLLER or (view.settled and not state.has("share_groups")):
            return Refusal("not-delivered")
        view.lease_ends = state.step_began + self.lease_s
        return None

    async def perform(self, run, state):
        await run.mq.leases.extend(TOPIC, self.receipt(run, state), self.lease_s)


STEPS = (
    StartWorker, StopWorker, KillWorker, CutOffWorker, SetPrefetch, Finish, TimeOut, Progress, Poll, Settle, Extend,
)  # fmt: skip


async def _note_death(run, group, leaders_before):
    moved = {partition for partition, _ in await _leaders(run) - leaders_before}
    run.report(f"{len(moved)} partitions have new leaders", lambda state: state.note_death(group, moved))


async def _leaders(run):
    """Return each partition with its leader and that leader's epoch, because a node can succeed itself."""
    partitions = (await run.mq.topics.describe(TOPIC)).partitions
    epochs = run.site.leader_epochs()
    return {(f"{TOPIC}/{one.partition}", (one.leader, epochs.get(one.group))) for one in partitions}


def running_job(chance, state):
    """Return the number and the consumer group of a random running job. The number is 0 if there is none."""
    running = [(job.number, group) for group in state.groups for job, _ in state.running(group)]
    return pick(chance, running) or (0, MAIN)
