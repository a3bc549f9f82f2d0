"""Steps that add jobs. A job's value is its number."""

import asyncio
from contextlib import nullcontext, suppress
from math import inf

from msgspec.structs import replace

import corgi
from corgi.base.records import encode_batch
from corgi.client.publish.transactions import Identity, Part, TwoPhases
from corgi.client.transport.requests import route_of
from model.jobs.consuming import running_job
from model.jobs.records import KEYS, MAIN, OUTPUTS, POLLER, TOPIC, Batch, Caller, Job
from model.states import UNAVAILABLE, UNKNOWN_OUTCOME, Mismatch, PartlyFailed, Refusal, either
from model.steps import LONG_S, SHORT_S, Outage, Step, pick

DELAY_S = SHORT_S - 2  # so that a delayed job can run before it expires
REQUEST_TIMEOUT_S = 10.0
MEASURED_S = 2.5  # until the nodes know the size of a topic
ABANDONED_S = 10.0  # how long a dead submitter may hold up other jobs
# Verdicts that handlers give at once, from the last to the first.
PLANS = {
    "": (),
    "ack": ("ack",),
    "reject": ("reject",),
    "retry": ("retry",),
    "retry twice": ("retry", "retry"),
    "postpone": ("postpone",),
    "keep postponing": ("postpone",) * 12,
    "hang": ("hang",),  # until the worker's ``handler_timeout``, if it has one
    "keep hanging": ("hang",) * 3,
}
IN_DOUBT_MAX = 6  # messages of one call, because each doubles the possible states


class _Publishing(Step):
    publishes = True

    def applies(self, state):
        return "max_bytes" not in state.settings


class Publish(_Publishing):
    calls = ("Corgi.publish", "Corgi.submit")
    weights = (6, 10)

    job: int
    key: str | None = "a"
    kind: str = "x"
    priority: int = 0
    plan: str = ""
    submit: bool = False
    expires: bool = False
    delay_s: float = 0.0
    named: bool = False  # it has a timer_id, or without a delay a dedup_id
    replace: bool = False

    @classmethod
    def draw(cls, chance, state, run):
        def uses(feature, share):
            return state.has(feature) and chance.random() < share

        options = {"submit": uses("results", 0.7), "expires": uses("expiry", 0.3), "named": uses("names", 0.35)}
        if uses("priorities", 0.5):
            options["priority"] = chance.choice((1, 2))
        if uses("delays", 0.35):
            options["delay_s"] = chance.choice((DELAY_S, LONG_S))
            options["replace"] = options["named"] and chance.random() < 0.5
        return cls(next(run.numbers), _key(chance, state), chance.choice("xy"), plan=_plan(chance, state), **options)

    @property
    def name(self):
        """All keys share a timer_id and a dedup_id, which apply to each of them separately."""
        return "submitted" if self.submit else "published"

    def dedup_id(self, state):
        """With cleanup, the topic is an SQS FIFO queue, in which the keys of a partition share their IDs."""
        return f"{self.name}-{self.key}" if state.has("cleanup") else self.name

    def applies(self, state):
        needs = {"results": self.submit, "priorities": self.priority, "keyless": self.key is None}
        if self.delay_s and any(schedule.due < inf for schedule in state.schedules.values()):
            return False  # the model does not know their order
        return super().applies(state) and all(state.has(feature) for feature in needs if needs[feature])

    def apply(self, state):
        job = Job(self.job, self.job, self.key, self.kind, self.priority)
        if self.expires:
            job.expires = state.step_began + SHORT_S
        if self.delay_s:
            job.due = state.step_began + self.delay_s
        if self.named and self.delay_s:
            job.timer_name = self.name
            pending = [timer for timer in state.timers if (timer.timer_name, timer.key) == (self.name, self.key)]
            if pending and not self.replace:
                return "duplicate"
            state.cancel_timers(pending)
            state.timer_names[self.job] = self.name, self.key
        elif self.named:
            if (self.dedup_id(state), self.key) in state.dedup_ids:
                return "duplicate"
            state.dedup_ids[self.dedup_id(state), self.key] = None
        if self.submit:
            state.callers[self.job] = Caller()
        state.add(job)
        return "stored"

    def amend(self, result, state):
        if result == UNKNOWN_OUTCOME and self.job in state.callers:
            state.callers[self.job].has_no_handle = True

    async def perform(self, run, state):
        run.plan([self.job], PLANS[self.plan])
        options = {"key": self.key, "headers": {"task": self.kind}, "priority": self.priority or None}
        if self.expires:
            options["expires"] = SHORT_S
        if self.delay_s:
            options["delay"] = self.delay_s
        if self.named and self.delay_s:
            options |= {"timer_id": self.name, "replace": self.replace}
        elif self.named:
            options |= {"dedup_id": self.dedup_id(state), "dedup_for": "1h"}
        if self.submit:
            receipt = await run.mq.submit(TOPIC, str(self.job), **options)
        else:
            receipt = await run.mq.publish(TOPIC, str(self.job), **options)
        if receipt.duplicate:
            return "duplicate"
        if self.submit:
            run.follow(self.job, receipt)
        return "stored"


class SubmitUnique(_Publishing):
    """Submit a job with a unique name."""

    calls = ("Corgi.submit",)
    weights = (0, 2, 6)

    job: int
    key: str | None = "a"
    plan: str = ""
    delay_s: float = 0.0

    @classmethod
    def draw(cls, chance, state, run):
        delay_s = chance.choice((0.0, DELAY_S, LONG_S)) if state.has("delays") else 0.0
        return cls(next(run.numbers), _key(chance, state), _plan(chance, state), delay_s)

    def applies(self, state):
        return self._publish().applies(state)

    def apply(self, state):
        holder = state.name_holder(self.key)
        view = holder and holder.views.get(MAIN)
        if view and view.may_end and either():
            state.settle(holder, MAIN, view.may_end)
        elif holder:
            return "duplicate"
        self._publish().apply(state)
        job = state.timer(self.job) or state.job(self.job)
        job.holds_name = not (job.views and job.views[MAIN].settled)  # a filter ends it at once
        return "stored"

    def amend(self, result, state):
        self._publish().amend(result, state)

    async def perform(self, run, state):
        run.plan([self.job], PLANS[self.plan])
        options = {"key": self.key, "headers": {"task": "x"}, "delay": self.delay_s or None}
        job = await run.mq.submit(TOPIC, str(self.job), unique="name", **options)
        if job.duplicate:
            return "duplicate"
        run.follow(self.job, job)
        return "stored"

    def _publish(self):
        return Publish(self.job, self.key, submit=True, delay_s=self.delay_s)


class FreeDedupId(Step):
    calls = ("Topics.free_dedup_id",)
    is_repeatable = True

    name: str
    key: str | None

    @classmethod
    def draw(cls, chance, state, run):
        used = pick(chance, state.dedup_ids)
        return used and cls(*used)

    def apply(self, state):
        """Return whether the ID was in use during the call. That can hold for two calls at once."""
        used = self.name, self.key
        if used not in state.dedup_ids:
            return used in state.freed_ids and either()
        del state.dedup_ids[used]
        state.freed_ids.add(used)
        return True

    async def perform(self, run, state):
        return await run.mq.topics.free_dedup_id(TOPIC, self.name, key=self.key)


class PublishToLimitedTopic(Step):
    """Publish while ``max_bytes`` is less than one job."""

    weights = (2,)
    duration_s = 8.0
    can_overlap = False

    job: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers))

    def applies(self, state):
        return "max_bytes" in state.settings and not state.has_open_transaction

    def apply(self, state):
        groups = [name for name, group in state.groups.items() if group.is_in_all_partitions]
        backlog = [(job, name, view.may_end) for name in groups for job, view in state.unsettled(name)]
        if state.timers or not all(ending for _, _, ending in backlog):
            return Refusal("topic-full")
        if (backlog or len(groups) < len(state.groups)) and either():
            return Refusal("topic-full")
        for job, name, ending in backlog:  # they were overdue, and must have ended
            state.settle(job, name, ending)
        state.add(Job(self.job, self.job, "a", stored_by=state.step_began + MEASURED_S))
        return None

    async def perform(self, run, state):
        await asyncio.sleep(MEASURED_S)
        await run.mq.publish(TOPIC, str(self.job), key="a", headers={"task": "x"}, timeout=1)


class Request(_Publishing):
    calls = ("Corgi.request",)
    weights = (0, 1)
    can_overlap = False

    job: int
    key: str = "a"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers), chance.choice(KEYS))

    def applies(self, state):
        has_worker = any(worker.slots and not worker.key for worker in state.consumers(MAIN).values())
        return super().applies(state) and state.has("results") and has_worker and not state.has_open_transaction

    def apply(self, state):
        deadline = state.step_began + SHORT_S
        state.callers[self.job] = Caller(gives_up_at=deadline, is_request=True)
        state.add(Job(self.job, self.job, self.key, expires=deadline))

    async def perform(self, run, state):
        reply = run.mq.request(TOPIC, str(self.job), key=self.key, headers={"task": "x"}, timeout=SHORT_S)
        run.await_outcome(self.job, reply)
        await asyncio.sleep(1)  # it looks for a worker after half a second


class FollowUp(_Publishing):
    """Publish a job with the headers of a running one."""

    can_overlap = False

    job: int
    parent: int
    group: str = MAIN

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers), *running_job(chance, state))

    def applies(self, state):
        view = state.view(self.parent, self.group)
        return super().applies(state) and view and view.holder not in (0, POLLER)

    def apply(self, state):
        parent = state.job(self.parent)
        expires = inf if state.is_request(parent) else parent.expires
        state.add(Job(self.job, self.job, parent.key, parent.kind, parent.priority, expires=expires))

    async def perform(self, run, state):
        message = run.attempts[self.group, state.job(self.parent).id].message
        await run.mq.publish(TOPIC, str(self.job), key=message.key, headers=message.headers)


class _Several(_Publishing):
    """Jobs with consecutive numbers, and kinds that alternate. Each letter of ``keys`` is a key, and "-" is none."""

    weights = (0, 0, 1)
    is_atomic = False
    sizes = (1, 2, 3)

    first: int
    keys: str = "a"
    plan: str = ""

    @classmethod
    def draw(cls, chance, state, run):
        size = chance.choice(cls.sizes)
        mixed = "".join(_key(chance, state) or "-" for _ in range(size))
        keys = chance.choice((mixed, mixed, mixed[0] * size, "abcdefghijkl"[:size]))
        numbers = [next(run.numbers) for _ in range(size)]
        return cls(numbers[0], keys, _plan(chance, state))

    def applies(self, state):
        return super().applies(state) and (state.has("keyless") or "-" not in self.keys)

    def apply(self, state):
        for job in self.jobs():
            state.add(job)

    def jobs(self):
        keys = [None if key == "-" else key for key in self.keys]
        return [Job(number, number, key, "xy"[number % 2]) for number, key in enumerate(keys, self.first)]

    def messages(self, run):
        run.plan([job.number for job in self.jobs()], PLANS[self.plan])
        return [_message(job) for job in self.jobs()]


class _Independent(_Several):
    """Messages that each have their own result."""

    def can_meet(self, other, state):
        return not isinstance(other, Outage) or len(self.keys) <= IN_DOUBT_MAX

    def amend(self, result, state):
        if not isinstance(result, PartlyFailed):
            return
        for number in (*result.refused, *result.in_doubt):
            job = state.job(number)
            if number in result.refused and job.id:
                raise Mismatch("a refused message is delivered", number)
            if number in result.refused or (not job.id and either()):
                state.log.remove(job)

    def result(self, run, outcomes):
        """Return the result of the step, given the receipt or the error of each message."""
        failed = {UNAVAILABLE: [], UNKNOWN_OUTCOME: []}
        for number, outcome in enumerate(outcomes, self.first):
            if isinstance(outcome, corgi.CorgiError):
                result = run.result_of_error(self, outcome)
                if result not in failed:
                    return result
                failed[result].append(number)
        if any(failed.values()):
            return PartlyFailed(tuple(failed[UNAVAILABLE]), tuple(failed[UNKNOWN_OUTCOME]))
        return None


class PublishMany(_Independent):
    calls = ("Corgi.publish_many",)
    weights = (0, 1, 2, 3)
    sizes = (2, 4, 6, 12)

    async def perform(self, run, state):
        return self.result(run, await run.mq.publish_many(TOPIC, self.messages(run)))


class PublishNowait(_Independent):
    calls = ("Corgi.publish_nowait", "Corgi.flush")

    async def perform(self, run, state):
        messages = self.messages(run)
        receipts = [run.mq.publish_nowait(TOPIC, one.value, key=one.key, headers=one.headers) for one in messages]
        with suppress(corgi.CorgiError) if run.is_disturbed else nullcontext():  # each receipt has its own error
            await run.mq.flush()
        return self.result(run, [await _outcome_of(receipt) for receipt in receipts])


class PublishAtomically(_Several):
    calls = ("Corgi.atomic", "Atomic.publish")

    def apply(self, state):
        super().apply(state)
        state.outputs.append(self.first)

    async def perform(self, run, state):
        async with run.mq.atomic() as transaction:
            transaction.publish(OUTPUTS, str(self.first), key=self.keys)
            for message in self.messages(run):
                transaction.publish(TOPIC, message.value, key=message.key, headers=message.headers)


class SubmitBatch(_Several):
    """The batch and its callback have the negative number of the first job. If that is odd, it is a dedup_id too."""

    calls = ("Corgi.submit_batch",)
    weights = (0, 1, 3)

    @property
    def is_repeatable(self):
        return bool(self.first % 2)

    def applies(self, state):
        return super().applies(state) and state.has("results")

    def can_meet(self, other, state):
        """Only a repeated call returns the handle of a batch that is in doubt."""
        return self.is_repeatable or not isinstance(other, Outage)

    def apply(self, state):
        numbers = [job.number for job in self.jobs()]
        state.callers |= {number: Caller(has_only_id=True) for number in numbers}
        state.batches[-self.first] = Batch(numbers)
        state.batch_jobs[-self.first] = tuple(numbers)
        super().apply(state)

    async def perform(self, run, state):
        callback = corgi.Message(topic=OUTPUTS, value=b"%d" % -self.first)
        once = {"dedup_id": str(-self.first), "dedup_for": "1d"} if self.first % 2 else {}
        batch = run.batches[-self.first] = await run.mq.submit_batch(TOPIC, self.messages(run), then=callback, **once)
        for number, job_id in enumerate(batch.jobs, self.first):
            run.follow(number, run.mq.job(job_id))


class SubmitManyBatches(_Publishing):
    """Submit a crowd of batches, each with one job of the same key."""

    weights = (0, 0, 0, 0, 0, 1)
    can_overlap = False
    count = 36

    first: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(min(next(run.numbers) for _ in range(cls.count)))

    def applies(self, state):
        return SubmitBatch(self.first).applies(state) and len(state.callers) < self.count

    async def execute(self, run, state):
        for number in range(self.first, self.first + self.count):
            await SubmitBatch(number, "z").execute(run, state)


class RepeatBatch(Step):
    """Submit an open batch again with its dedup_id, which stores nothing and returns the first one."""

    calls = ("Corgi.submit_batch",)
    weights = (0, 0, 1)
    can_overlap = False

    batch: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, state.batches))

    def applies(self, state):
        return self.batch in state.batches and self.batch % 2

    def apply(self, state):
        return True

    async def perform(self, run, state):
        batch = await run.mq.submit_batch(TOPIC, [("a", b"0")], dedup_id=str(self.batch))
        return batch.duplicate and batch.id == run.batches[self.batch].id


class CancelBatch(Step):
    """Drop the callback, and cancel the jobs only if ``jobs`` is set."""

    calls = ("JobBatch.cancel",)
    weights = (0, 0, 1)
    can_overlap = False

    batch: int
    jobs: bool = False

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, state.batches), chance.random() < 0.5)

    def applies(self, state):
        return self.batch in state.batches and not state.batches[self.batch].has_ended

    def apply(self, state):
        del state.batches[self.batch]
        if self.jobs:
            CancelBatchJobs(self.batch).apply(state)
        return True

    async def perform(self, run, state):
        return await run.batches[self.batch].cancel(jobs=self.jobs)


class CancelBatchJobs(Step):
    """Cancel the jobs, and leave the callback. ``by_id``: as a process does that has only the batch's ID."""

    calls = ("JobBatch.cancel_jobs",)
    weights = (0, 1, 2)
    is_atomic = False
    is_repeatable = True

    batch: int
    by_id: bool = False

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, state.batch_jobs), chance.random() < 0.5)

    def applies(self, state):
        return self.batch in state.batch_jobs

    def apply(self, state):
        numbers = state.batch_jobs[self.batch]
        for job in [job for job in state.log if job.number in numbers or job.continued_by in numbers]:
            state.cancel(job, MAIN)

    async def perform(self, run, state):
        batch = run.batches[self.batch]
        await (run.mq.batch(batch.id) if self.by_id else batch).cancel_jobs()


class KillSubmitter(_Several):
    """Kill a process while it submits a batch, which leaves all of its jobs or none."""

    weights = (0, 0, 0, 1)
    duration_s = ABANDONED_S + 2
    can_overlap = False

    after_ms: int = 0

    @classmethod
    def draw(cls, chance, state, run):
        return replace(super().draw(chance, state, run), after_ms=chance.randrange(12))

    def applies(self, state):
        return super().applies(state) and state.has("results")

    def apply(self, state):
        if either():
            super().apply(state)

    async def perform(self, run, state):
        mq = await run.site.connect()
        submitting = asyncio.ensure_future(mq.submit_batch(TOPIC, self.messages(run)))
        await asyncio.sleep(self.after_ms / 1000)
        run.site.kill(mq)
        submitting.cancel()
        await asyncio.gather(submitting, return_exceptions=True)
        await _close_killed(mq)
        await asyncio.sleep(ABANDONED_S)


class Prepare(_Publishing):
    calls = ("Corgi.prepare",)
    weights = (0, 0, 1)

    job: int
    key: str = "a"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers), chance.choice(KEYS))

    def apply(self, state):
        state.prepared[self.job] = Job(self.job, self.job, self.key, stored_at=state.step_began)

    def amend(self, result, state):
        if result == UNKNOWN_OUTCOME:  # without a handle, no step decides it
            state.prepared.pop(self.job, None)

    async def perform(self, run, state):
        options = {"key": self.key, "headers": {"task": "x"}, "producer": "shop", "check_after": "1h"}
        run.prepared[self.job] = await run.mq.prepare(TOPIC, str(self.job), **options)


class Decide(Step):
    calls = ("Prepared.commit", "Prepared.rollback")
    weights = (2,)
    is_repeatable = True
    publishes = True

    job: int
    commit: bool = True

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, run.prepared), chance.random() < 0.7)

    def applies(self, state):
        return self.job in state.prepared

    def apply(self, state):
        job = state.prepared.pop(self.job)
        if self.commit:
            state.add(job)

    async def perform(self, run, state):
        if self.commit:
            await run.prepared[self.job].commit()
        else:
            await run.prepared[self.job].rollback()


class PublishUncommitted(_Publishing):
    """Add a job to a transaction that stays open, as a Kafka producer's does. The SDK has no public call for that."""

    weights = (0, 0, 0, 1)
    can_overlap = False

    job: int
    key: str = "a"
    kind: str = "x"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers), chance.choice(KEYS), chance.choice("xy"))

    def apply(self, state):
        state.add(Job(self.job, self.job, self.key, self.kind, uncommitted=True))

    async def perform(self, run, state):
        if not state.has_open_transaction:
            run.transaction = Identity("stepwise")
        message = _message(Job(self.job, self.job, self.key, self.kind))
        batch = encode_batch([(message.key, message.value, message.headers, int(run.site.now() * 1000))])
        route = await route_of(run.mq._shell, TOPIC)
        partition = route.keyed[message.key]
        part = Part(route.topic, partition, route.groups[partition], 1, batch)
        phases = TwoPhases(run.mq._shell)
        await phases.begin(run.transaction)
        await phases.store(run.transaction, [part], (), life_s=900, timeout_s=REQUEST_TIMEOUT_S)


class EndTransaction(Step):
    weights = (8,)
    can_overlap = False

    commit: bool = True

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.random() < 0.5)

    def applies(self, state):
        return state.has_open_transaction

    def apply(self, state):
        state.log = [job for job in state.log if self.commit or not job.uncommitted]
        for job in state.log:
            job.uncommitted = False
        state.apply_filters()

    async def perform(self, run, state):
        phases = TwoPhases(run.mq._shell)
        if self.commit:
            await phases.commit(run.transaction, timeout_s=REQUEST_TIMEOUT_S)
        else:
            await phases.fence(run.transaction)


STEPS = (
    Publish, FreeDedupId, PublishToLimitedTopic, Request, FollowUp, PublishMany, PublishNowait, PublishAtomically,
    SubmitBatch, SubmitManyBatches, RepeatBatch, CancelBatch, CancelBatchJobs, KillSubmitter, Prepare, Decide,
    PublishUncommitted, EndTransaction, SubmitUnique,
)  # fmt: skip


async def _outcome_of(receipt):
    try:
        return await receipt
    except corgi.CorgiError as error:
        return error


async def _close_killed(mq):
    with suppress(corgi.CorgiError):
        await mq.close()


def _key(chance, state):
    if state.has("keyless") and chance.random() < 0.3:
        return None
    return chance.choice(KEYS)


def _plan(chance, state):
    if not state.has("quick_handlers"):
        return ""
    plans = [plan for plan in PLANS if state.has("handler_timeout") or "hang" not in plan]
    return chance.choice(("", "", "", "ack", "ack", "ack", *plans))


def _message(job):
    key = job.key and job.key.encode()
    return corgi.Message(key=key, value=b"%d" % job.value, headers=(("task", job.kind.encode()),))
