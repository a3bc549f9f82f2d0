"""The service that answers the requests about submitted jobs, on the leader of their partition.

A job's token is random, and proves that the caller has submitted the job or was given its ID. So the right to publish
is enough for these requests.

Invariant: only a barrier lets a request conclude that a job does not exist or has not ended.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import override

from msgspec.structs import replace

from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.base.jobs import job_results
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.entries import Entry, NameOf, detail
from corgi.broker.access.permissions import awaits_jobs, manages
from corgi.broker.queues.flows.service import Flows
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.outcomes.copies import JobCopies
from corgi.broker.queues.outcomes.holders import Holders
from corgi.broker.queues.outcomes.reports import Inquiry
from corgi.broker.queues.outcomes.sources import Readers
from corgi.broker.queues.outcomes.watch import Watch
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.steering.joint_cancellation import JointCancellations
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.host import PaxosGroup, ServiceHost, log_in
from corgi.broker.service.service import Service
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.waits import Deadline
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.outcome_messages import (
    AwaitJobs,
    AwaitJobsReply,
    CancelSubmittedJob,
    CancelSubmittedJobReply,
    ContinueJob,
    ContinueJobReply,
    JobQuery,
    JobReport,
    RecordJobs,
    RecordJobsReply,
)
from corgi.wire.steering_messages import CancelJob

AWAITED_MAX = 500_000  # jobs on one node
REQUEST_WEIGHT = 10  # a request counts as this many further jobs
BARRIER_S = 5.0
PROGRESS_S = 0.1  # between checks for new progress
EXPIRY_S = 1.0  # between checks of an expired job that a worker still holds
DOUBT_PAUSES_S = (0.01, 0.03, 0.1, 0.3, 1.0)  # between checks of the jobs in doubt; a long poll repeats the last one

Cancel = Callable[[ClientSession, CancelJob], Awaitable[object]]


def _audit_cancel(request: CancelSubmittedJob, name_of: NameOf) -> Entry:
    return "cancel-submitted-job", name_of(request.topic), detail(partition=request.partition, offset=request.offset)


class JobOutcomes(Service):
    """Serves AwaitJobs, CancelSubmittedJob, ContinueJob and RecordJobs. ``cancel`` handles a ``CancelJob``."""

    def __init__(
        self,
        host: ServiceHost,
        led: LedPartitions,
        barriers: Barriers,
        sleeps: Sleeps,
        readers: Readers,
        copies: JobCopies,
        cancel: Cancel,
        jointly: JointCancellations,
        revocations: Revocations,
        flows: Flows,
    ) -> None:
        self._flows = flows
        self._host = host
        self._led = led
        self._barriers = barriers
        self._sleeps = sleeps
        self._readers = readers
        self._copies = copies
        self._cancel = cancel
        self._jointly = jointly
        self._revocations = revocations
        self._watches: dict[GroupId, dict[Partition, Watch]] = {}
        self._deferred: set[Watch] = set()
        self._awaited = 0
        self._expected: dict[bytes, set[Inquiry]] = {}  # by the token of a job without a position
        led.when_ended.append(self._ended)

    @handles(AwaitJobs, permission=awaits_jobs, messaging=True)
    async def await_jobs(self, client: ClientSession, message: AwaitJobs) -> AwaitJobsReply:
        deadline = Deadline(self._host, message.wait_ms / 1000)
        async with self._led.leading(message.topic, message.partition) as part:
            inquiry = await self._inquiry(client, part, message)
            self._led.check_own_group(part, part.log.settings.results_group)
            is_known = all(0 <= job.offset < part.log.end for job in message.jobs)
            with self._admitted(len(message.jobs) + REQUEST_WEIGHT), self._expecting(inquiry):
                if not (is_known and message.wait_ms):
                    await self._barriers.current(client, part.group, BARRIER_S)
                await inquiry.refresh()
                if message.wait_ms:
                    await self._await_news(client, part, inquiry, deadline)
                else:
                    await self._await_certainty(inquiry)
            self._expire(part, inquiry)
            reports = tuple([self._with_exact_state(part, report) for report in inquiry.reports()])
            return AwaitJobsReply(OK, "", reports, self._has_workers(part), self._flows.has_steps(message.topic))

    def _with_exact_state(self, part: Partition, report: JobReport) -> JobReport:
        """Report a job as retrying only after a failure, and a sleeping batch as if a worker held it."""
        if report.state != "retrying" or report.query is None:
            return report
        topic = self._host.meta.topics.by_id.get(part.log.topic)
        group = part.log.settings.results_group
        tried = self._led.settled(part, group).tries[report.query.offset]
        if topic and job_results.holds_batches(topic.name, group) and (tried.postponed or not tried.attempts):
            return replace(report, state="running" if self._has_workers(part) else "ready")
        return replace(report, exact=tried.state_at(self._host.elapsed_ms(part.group)))

    async def _inquiry(self, client: ClientSession, part: Partition, request: AwaitJobs) -> Inquiry:
        holders = Holders(self._led, self._revocations, part)
        results = await self._results_of(client, part)
        return Inquiry(self._host, self._readers, holders, part, results, request, client)

    async def _await_news(self, client: ClientSession, part: Partition, inquiry: Inquiry, deadline: Deadline) -> None:
        pauses_s = iter(DOUBT_PAUSES_S)
        is_over = False
        while not (inquiry.has_news or is_over or client.closed):
            wait_s = deadline.remaining_s
            if inquiry.in_doubt:
                wait_s = min(wait_s, next(pauses_s, DOUBT_PAUSES_S[-1]))
            await self._wait(part, inquiry, wait_s)
            is_over = deadline.passed
            if is_over:  # a deposed leader must not hide an ending for longer
                await self._barriers.current(client, part.group, BARRIER_S)
            await inquiry.refresh()

    async def _await_certainty(self, inquiry: Inquiry) -> None:
        """Wait until no job is in doubt. Raises CorgiError "unsettled", which clients retry."""
        for pause_s in DOUBT_PAUSES_S:
            if inquiry.in_doubt:
                await self._sleeps.sleep(pause_s)
                await inquiry.refresh()
        if inquiry.in_doubt:
            raise CorgiError("unsettled", "a worker that may hold the job has not answered yet")

    @handles(CancelSubmittedJob, permission=manages, audit=_audit_cancel)
    async def cancel(self, client: ClientSession, message: CancelSubmittedJob) -> CancelSubmittedJobReply:
        topic, partition, offset = message.topic, message.partition, message.offset
        async with self._led.leading(topic, partition) as part:
            await self._results_of(client, part)
            group = part.log.settings.results_group
            request = CancelJob(topic, partition, group, offset, message.token, message.by, message.job)
            if await self._jointly.cancel(part, request):
                return CancelSubmittedJobReply(OK)
            query = AwaitJobs(topic, partition, (JobQuery(message.job, offset),), values=False)
            inquiry = await self._inquiry(client, part, query)
            await inquiry.refresh()
        await self._cancel(client, replace(request, offset=Offset(inquiry.continued.get(0, offset))))
        return CancelSubmittedJobReply(OK)

    @handles(ContinueJob, permission=manages, messaging=True)
    async def continue_job(self, client: ClientSession, message: ContinueJob) -> ContinueJobReply:
        """Write the record for the caller, who may lack the right to write results."""
        async with self._led.leading(message.topic, message.partition) as part:
            await self._copies.record(part, await self._current_results(client, part), message.job, message.offset)
            await self._flows.continued(part, message.job, message.offset)
        return ContinueJobReply(OK)

    @handles(RecordJobs, permission=manages, messaging=True)
    async def record_jobs(self, client: ClientSession, message: RecordJobs) -> RecordJobsReply:
        """Write the records for a relay, and wake the requests that wait for these jobs."""
        async with self._led.leading(message.topic, message.partition) as part:
            await self._copies.record_first(part, await self._current_results(client, part), message.jobs)
        awaited = self._expected.keys() & message.jobs
        for token in awaited:
            for inquiry in self._expected[token]:
                inquiry.to_locate.add(token)
        if awaited and (watch := self._watches.get(part.group, {}).get(part)) is not None:
            watch.wake_all()
        return RecordJobsReply(OK)

    async def _current_results(self, client: ClientSession, part: Partition) -> PartitionLog:
        """Return the partition's results for a write, after a barrier."""
        results = await self._results_of(client, part)
        if results.settings.is_following:
            raise CorgiError("topic-frozen")
        await self._led.barrier(part)
        return results

    @override
    def values_applied(self, group: PaxosGroup) -> None:
        if group.id in self._watches:
            for watch in list(self._watches[group.id].values()):
                self._check(watch)

    def _check(self, watch: Watch) -> None:
        watch.check(self._host.clock.now())
        if watch.timers_at is not None and watch not in self._deferred:
            self._deferred.add(watch)
            self._host.driver.spawn(self._check_at(watch, watch.timers_at))

    async def _check_at(self, watch: Watch, due: float) -> None:
        try:
            await self._sleeps.sleep(due - self._host.clock.now())
        finally:
            self._deferred.discard(watch)
        self._check(watch)

    def _ended(self, part: Partition, *_: object) -> None:
        if (watch := self._watches.get(part.group, {}).get(part)) is not None:
            watch.wake_all()

    async def _wait(self, part: Partition, inquiry: Inquiry, wait_s: float) -> None:
        """Wait until a job may have news."""
        if inquiry.is_outdated:
            return
        if part.log.settings.is_frozen:
            raise CorgiError("topic-frozen")
        wait_s = min(wait_s, self._expire(part, inquiry))
        if inquiry.follows_progress:
            wait_s = min(wait_s, PROGRESS_S)
        watches = self._watches.setdefault(part.group, {})
        if part not in watches:
            watches[part] = Watch(self._host.groups[part.group], part.log, part.log.settings.results_group)
        watch = watches[part]
        jobs = [job for index, job in inquiry.unfinished.items() if index not in inquiry.in_doubt]
        offsets = [job.offset for job in jobs if job.offset >= 0]
        try:
            with watch.waiting(offsets, inquiry.timers.values()) as changed:
                await self._sleeps.at_most(changed, wait_s)
        finally:
            if not watch:
                del watches[part]
            if not watches:
                del self._watches[part.group]

    def _expire(self, part: Partition, inquiry: Inquiry) -> float:
        """Settle the jobs that are past their expiry time, and return the seconds until the next check.

        The dispatcher notices an expiry only when it delivers the job, which needs a worker.
        """
        now_ms = self._host.wall_ms()
        jobs = [job for job in inquiry.unfinished.values() if job.expires_ms > 0 and job.offset >= 0]
        if overdue := sorted({Offset(job.offset) for job in jobs if job.expires_ms <= now_ms}):
            work = self._led.consumers_of(part, part.log.settings.results_group)
            dispatch = work.dispatch
            waiting = [at for at in overdue if dispatch.in_flight.taker_of(at) is None and not dispatch.is_gone(at)]
            examined_end = work.examined_end()  # the filter comes first, as it does for a delivery
            waiting = [at for at in waiting if at < examined_end and at not in dispatch.withheld.settling]
            waiting = [at for at in waiting if at not in work.undoing]
            if waiting and not (work.absent or dispatch.blocked or part.log.settings.is_frozen):
                work.expire(waiting)
        waits_s = [(job.expires_ms - now_ms) / 1000 if job.expires_ms > now_ms else EXPIRY_S for job in jobs]
        return min(waits_s, default=float("inf"))

    def _has_workers(self, part: Partition) -> bool:
        group = part.log.settings.results_group
        work = part.works.get(group)
        return bool(self._led.settled(part, group).workers) or (work is not None and bool(work.workers or work.shares))

    async def _results_of(self, client: ClientSession, part: Partition) -> PartitionLog:
        """Return the partition that stores the results of this one's jobs. Raises CorgiError."""
        topics = self._host.meta.topics
        source = topics.by_id.get(part.log.topic)
        if source is None:
            raise CorgiError("unsettled", "this node does not know the topic yet")
        if not source.settings.results_group:
            raise CorgiError("invalid-argument", f"the topic {source.name!r} was created without results")
        name = job_results.results_topic(source.name, source.config)
        if topics.get(name) is None:
            await self._barriers.current(client, GroupId(0), BARRIER_S)
        topic = topics.get(name)
        if topic is None or not job_results.source_of(name, topic.config):
            raise CorgiError("unknown-topic", f"the results topic {name!r} does not exist")
        if not (topic.settings.compacted and topic.partitions == source.partitions):
            raise CorgiError("invalid-argument", f"{name!r} must be compacted, with the partitions of {source.name!r}")
        if topic.group_of(part.log.partition) != part.group:
            raise CorgiError("invalid-argument", f"{name!r} is not colocated with {source.name!r}")
        log = log_in(self._host.groups[part.group], topic.topic, part.log.partition)
        if log is None:
            raise CorgiError("partition-not-open", f"the results topic {name!r} is not open yet")
        return log

    @contextmanager
    def _expecting(self, inquiry: Inquiry) -> Iterator[None]:
        tokens = list(inquiry.to_locate)
        for token in tokens:
            self._expected.setdefault(token, set()).add(inquiry)
        try:
            yield
        finally:
            for token in tokens:
                self._expected[token].remove(inquiry)
                if not self._expected[token]:
                    del self._expected[token]

    @contextmanager
    def _admitted(self, weight: int) -> Iterator[None]:
        if self._awaited + weight > AWAITED_MAX:
            raise CorgiError("overloaded", f"callers are already waiting for about {AWAITED_MAX} jobs on this node")
        self._awaited += weight
        try:
            yield
        finally:
            self._awaited -= weight
