"""The clients of a program on a topic with queues."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import corgi
from model.jobs import administration, consuming, publishing, side_runs, steering, timing
from model.jobs.comparison import compare
from model.jobs.observation import observe
from model.jobs.records import ELSEWHERE, MAIN, OTHER, OUTPUTS, TOPIC
from model.jobs.rules import JobModel
from model.runs import Run
from model.steps import COMMON_STEPS, SHORT_S, DuringOutage

LIMIT_CHECK_S = 1.2  # the nodes check the length and the age of queues once a second


class JobRun(Run):
    model = JobModel
    features = (
        "keyless", "priorities", "results", "cleanup", "expiry", "expiry_letters", "delays", "names", "quick_handlers",
        "few_slots", "two_groups", "colocated", "small_batches", "handler_timeout",
    )  # fmt: skip
    step_kinds = (
        *COMMON_STEPS, *publishing.STEPS, *timing.STEPS, *consuming.STEPS, *steering.STEPS, *administration.STEPS,
        *side_runs.STEPS,
    )  # fmt: skip
    themes = (
        ("PutSchedule", "DeleteSchedule", "Together"),
        ("DeleteGroup", "StartWorker", "StopWorker", "Cancel"),
        ("results", "Request", "FollowUp", "StartWorker", "Wait"),
        ("results", "small_limits", "quick_handlers", "SubmitBatch", "SubmitManyBatches", "StartWorker"),
        ("keyless", "quick_handlers", "few_slots", "PublishMany", "StartWorker", "StopWorker"),
        ("small_batches", "Alter", "StartWorker", "Finish"),
        ("results", "delays", "FireTimer", "RetryLetter", "ReplayLetter", "StartWorker"),
        ("Poll", "Purge", "PurgeAll", "Fault"),
        ("handler_timeout", "quick_handlers", "StartWorker", "TimeOut"),
        ("StartWorker", "Reset", "Retain"),
        ("two_groups", "delays", "CreateGroup", "PurgeAll", "CancelAll", "CancelTimer", "RunTasks"),
        ("results", "delays", "SubmitUnique", "StartWorker", "Cancel", "Reset"),
    )
    repeated_call_errors = ("job-over", "timer-over", "unknown-schedule", "unknown-group")

    async def set_up(self):
        self.consumers = {}  # by number, like the next four
        self.handles = {}
        self.waiters = {}
        self.batches = {}
        self.prepared = {}
        self.attempts = {}  # by consumer group and job ID
        self.receipts = {}  # likewise
        self.plans = {}  # by consumer group and value
        self.started_consumers = []  # also those that are stopping
        self.resetting = None  # the consumer group whose running jobs a reset is taking away
        self.transaction = None
        await self.create_topic()
        colocate_with = TOPIC if "colocated" in self.program.features else ""
        await self.mq.topics.create(OUTPUTS, partitions=self.program.partitions, colocate_with=colocate_with)
        await self.mq.topics.create(ELSEWHERE, queues=True)

    async def create_topic(self):
        groups = list(next(iter(self.states)).groups)
        by_feature = {
            "keyless": {"keyless": True},
            "priorities": {"priorities": 3},
            "results": {"results": "1d", "results_group": MAIN},
            "cleanup": {"cleanup": "settled", "cleanup_groups": groups},
            "expiry_letters": {"queue_dead_letters": True},
            "letters_before_start": {"queue_dead_letters_before_start": True},
            "small_batches": {"max_batch_bytes": 4096},
        }
        if "cleanup" not in self.program.features:
            by_feature["objects"] = {"local_retention_ms": 1_000}
        settings = {}
        for feature in sorted(self.program.features):
            settings |= by_feature.get(feature, {})
        await self.mq.topics.create(TOPIC, queues=True, partitions=self.program.partitions, **settings)

    def can_race(self, first, second):
        """Leave out the races whose outcome depends on the moment at which a new worker attaches."""
        kinds = {type(first), type(second)}
        if kinds == {administration.Reset, consuming.StartWorker} and first.group == second.group:
            return False
        if kinds == {consuming.StartWorker} and first.key and (first.group, first.key) == (second.group, second.key):
            return False  # the newer reader fences the older one, which the model leaves out
        return super().can_race(first, second)

    def delay_after(self, step):
        """A backoff begins when its verdict is stored, which an outage puts off until its own end."""
        if isinstance(step, DuringOutage) and isinstance(step.step, consuming.Finish) and step.step.wait_s == SHORT_S:
            return SHORT_S
        return super().delay_after(step)

    def report(self, text, event):
        self.report_abandoned_jobs()
        super().report(text, event)

    def report_abandoned_jobs(self):
        for consumer in self.started_consumers:
            consumer.report_abandoned_jobs()

    async def look(self, *, thorough):
        self.report_abandoned_jobs()
        state = next(iter(self.states))
        if state.settings and any(view.may_end for group in state.groups for _, view in state.waiting(group)):
            await asyncio.sleep(LIMIT_CHECK_S)
        return partial(compare, await observe(self, state, thorough=thorough))

    @asynccontextmanager
    async def disconnected(self):
        """Close the client, and follow the submitted jobs with a new one afterwards."""
        waiting = [job for job, waiter in self.waiters.items() if waiter.cancel()]
        await self.mq.close()
        yield
        self.mq = await self.site.connect()
        self.handles = {job: self.mq.job(handle.id) for job, handle in self.handles.items()}
        for job in waiting:
            self.follow(job, self.handles[job])

    def plan(self, jobs, verdicts):
        """Have handlers give these verdicts at once, without waiting for a step."""
        self.plans |= {(group, job): list(verdicts) for group in (MAIN, OTHER) for job in jobs}

    def follow(self, job, handle):
        self.handles[job] = handle
        self.await_outcome(job, handle.result(None))

    def await_outcome(self, job, result):
        self.waiters[job] = self.spawn(_outcome(job, result))


async def _outcome(job, result):
    try:
        return "succeeded" if int(await result) == job else "another job's result"
    except corgi.JobFailed as failure:
        return failure.state
    except corgi.CorgiError as error:
        return error.code
