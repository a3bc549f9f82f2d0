"""One ``AwaitJobs`` request: finding its jobs, and reporting their states.

Invariant: a job is reported as ended only if it was settled, or was neither a timer nor a message, before its result
was looked up. Both are in one Paxos group, so a result that is missing then will not appear later.

Invariant: a job that is reported as ended can no longer start (``holders``). Until that is certain, a settled job is
*in doubt*, and is not reported at all, because an earlier leader may have reported its ending.

A job's offset is only a hint. Another message can have it in a new, restored or promoted topic, and the copy of a dead
letter continues the job at a later one. A query has an ``expires_ms`` once its offset is known to hold its token.

A job with several messages (``copies``) is unfinished while any of them is open, and then has their latest ending.

A settled job has its result, or else the state that its settlement has recorded (``recorded_endings``).
"""

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from corgi.base.cluster.incarnation import history_id
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.job_headers import expiry_of
from corgi.base.jobs.job_results import (
    KIND,
    NO_VALUE,
    NOT_STARTED,
    WITHHELD,
    Ending,
    decode_offsets,
    offset_key,
    progress_key,
    supplement_in,
    token_of,
)
from corgi.base.jobs.origin_headers import is_named
from corgi.base.jobs.settlements import NOT_STARTED_IN_TIME
from corgi.base.limits import CLOCK_STEP_MS
from corgi.base.ports import ClientSession
from corgi.base.records import Header
from corgi.broker.access.submitters import may_learn_token, submitter_in
from corgi.broker.queues.outcomes import recorded_endings
from corgi.broker.queues.outcomes.holders import Holders
from corgi.broker.queues.outcomes.inferred_endings import Inference
from corgi.broker.queues.outcomes.sources import REPLY_BYTES_MAX, Readers, SettledJob, Sources
from corgi.broker.queues.outcomes.watch import TimerVersion, has_ended
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.workers import Worker
from corgi.broker.service.host import ServiceHost
from corgi.core.state.delays.timer_keys import current_key, own_id
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled
from corgi.wire.lookup_messages import KeyRecord
from corgi.wire.outcome_messages import NO_PROGRESS, AwaitJobs, JobQuery, JobReport, scope_of

_NOT_RECORDED = "its timer has ended and its message is deleted, so the cause is not recorded"


class Inquiry:
    """The jobs of one request, by their index in it.

    Attributes:
        unfinished: The jobs that have not ended, with what is known about them.
        timers: The pending timers among them.
        in_doubt: Those among them that are settled or deleted, but whose endings are not final yet.
        continued: The offsets of the other messages to which jobs were followed.
        to_locate: The tokens of the jobs without a position that the next ``refresh`` looks up.
    """

    def __init__(
        self,
        host: ServiceHost,
        readers: Readers,
        holders: Holders,
        part: Partition,
        results: PartitionLog,
        request: AwaitJobs,
        client: ClientSession | None = None,
    ) -> None:
        self.unfinished = dict(enumerate(request.jobs))
        self.timers: dict[int, TimerVersion] = {}
        self.in_doubt: set[int] = set()
        self.continued: dict[int, int] = {}
        self.to_locate = {job.token for job in request.jobs if job.offset < 0 and not job.timer}
        self._unlocated = {index for index, job in self.unfinished.items() if job.offset < 0 and not job.timer}
        self._host = host
        self._client = client
        self._holders = holders
        self._readers = readers
        self._part = part
        self._group = host.groups[part.group]
        self._consumers = part.log.settings.results_group
        self._results = results
        self._request = request
        self._ended: dict[int, JobReport] = {}
        self._progress: dict[int, bytes | None] = {}
        self._progress_read_to = -1
        self._messages: dict[int, list[int]] = {}  # the recorded offsets of the jobs that have copies
        self._seen_open: set[int] = set()  # these jobs have ended during this request, if at all
        self._removed: set[int] = set()  # reopened offsets whose messages were not found
        self._history = history_id(host.options.cluster.hex(), host.options.cluster_incarnation or "")
        self._scope = scope_of(self._history, part.log.topic)
        self._foreign = {index for index, job in self.unfinished.items() if job.scope not in ("", self._scope)}
        for index in self._foreign:
            self.unfinished[index] = replace(self.unfinished[index], expires_ms=-1)

    @property
    def _sources(self) -> Sources:
        """Not stored, because that reference cycle would keep the results until the garbage collector runs."""
        log, values = self._part.log, self._request.values
        return Sources(self._host, self._readers, self._group, log, self._results, values, self._search_copies)

    @property
    def has_news(self) -> bool:
        if self._ended or self._progress.keys() - self.in_doubt:
            return True
        return any(self.unfinished[index].offset >= 0 for index in self._unlocated - self.in_doubt)

    @property
    def is_outdated(self) -> bool:
        """Whether a job has been settled or recorded, or a timer has ended, during ``refresh``."""
        if self.to_locate and not self.in_doubt:
            return True
        if not self.in_doubt.issuperset(self._settled_jobs()):
            return True
        return any(has_ended(self._group, timer) for timer in self.timers.values())

    @property
    def follows_progress(self) -> bool:
        return any(job.progress_after != NO_PROGRESS for job in self._request.jobs)

    async def refresh(self) -> None:
        """Bring all jobs up to date."""
        self.in_doubt.clear()
        if timers := [index for index, job in self.unfinished.items() if job.offset < 0 and job.timer]:
            await self._follow_timers(timers)
        if self.to_locate:
            await self._follow_tokens()
        await self._read_messages()
        await self._find_removed()
        settled = self._settled_jobs()
        self._seen_open |= self.unfinished.keys() - settled
        if self._progress_read_to != self._results.end:
            await self._read_progress()
        continued = dict(self.continued)
        never_handled, settled = self._split_never_handled(settled)
        if self._settled().resets:  # a job with a result may have failed since
            settled = await self._follow_copies(settled)
        await self._explain(never_handled + await self._follow_copies(await self._take_results(settled)))
        if self.continued != continued:
            await self.refresh()

    def reports(self) -> tuple[JobReport, ...]:
        """Return the reports of all jobs or, for a request that has waited, of those with news."""
        reports = list(self._ended.values())
        if self._progress:
            reports = [replace(report, progress=self._progress.get(report.index)) for report in reports]
        for index, job in self.unfinished.items():
            if index in self.in_doubt:
                continue
            if not self._request.wait_ms or job is not self._request.jobs[index]:
                reports.append(JobReport(index, self._state_of(job), job, progress=self._progress.get(index)))
        return tuple(reports)

    def _settled(self) -> Settled:
        return self._group.machine.settled_set(self._consumers, self._part.log)

    def _settled_jobs(self) -> list[int]:
        settled = self._settled()
        stored = [(index, job.offset) for index, job in self.unfinished.items() if job.offset >= 0]
        return [index for index, offset in stored if offset < settled.floor or not self._is_open(offset, settled)]

    def _is_open(self, offset: int, settled: Settled) -> bool:
        return offset >= self._part.log.start and not settled.has(offset) and not self._is_removed(offset)

    def _is_removed(self, offset: int) -> bool:
        """Return whether cleanup has removed the message. A reset reopens its offset, but it cannot run again."""
        source = self._part.source
        at = Offset(offset)
        is_forgotten = at < source.log.cleaned.to and source.covered_to(at) > at and not source.hash_at(at)
        return is_forgotten or offset in self._removed

    def _state_of(self, job: JobQuery) -> str:
        if job.offset < 0:
            return "delayed" if job.timer else "unknown"
        work = self._part.works.get(self._consumers)
        taker = None if work is None else work.dispatch.in_flight.taker_of(Offset(job.offset))
        if taker is not None and (not isinstance(taker, Worker) or job.offset in taker.started):
            return "running"
        return "retrying" if job.offset in self._settled().tries else "ready"

    def _end(
        self, index: int, state: str, *, error: str = "", value: bytes | None = None, supplement: bytes = b""
    ) -> None:
        job = self.unfinished.pop(index)
        if state == "result_expired" and job.scope != self._scope and job.scope.startswith(self._history):
            state, error = "deleted", ""  # it was in an earlier topic of this name
        exact, error = ("not_found", "") if self._has_never_existed(job, state) else ("", error)
        self._ended[index] = JobReport(index, state, None, value, error, None, job.offset, supplement, exact)

    def _has_never_existed(self, job: JobQuery, state: str) -> bool:
        """Return whether a job that is missing has a wrong ID, because nothing can have removed it."""
        if state not in ("deleted", "result_expired") or job.scope:
            return False
        log = self._part.log
        if self._sources.may_be_reused(SettledJob(job.token, max(job.offset, log.end), (), False, False, False)):
            return False
        is_complete = not (log.start or log.cleaned.to or self._results.start or log.mirror is not None)
        return state == "deleted" or (is_complete and job.offset < 0 and bool(job.timer))

    # Finding the jobs

    async def _follow_timers(self, indexes: list[int]) -> None:
        """Find the messages of the timers that have fired, and end the jobs that have none."""
        over = [index for index in indexes if not await self._is_pending(index)]
        if not self._settled().resets:  # otherwise a job with a result may be open again
            over = await self._take_results(over)  # this saves the search for most old jobs
        for index in over:
            timer = self.unfinished[index].timer
            if not is_named(timer) and self._group.machine.timers.history.cancelled(timer):
                self._end(index, "cancelled")
        over = [index for index in over if index in self.unfinished]
        over = await self._follow_copies(over)
        due_ms = min([self.unfinished[index].due_ms for index in over], default=0)
        over = await self._find_messages(over, max(due_ms - CLOCK_STEP_MS, 0))
        over = await self._take_results(over)
        stored = await self._stored_endings(over)
        for index, ending in stored.items():
            if ending.state == "cancelled" and is_named(self.unfinished[index].timer):
                self._end(index, "cancelled")  # this saves the search for replaced jobs
        over = [index for index in over if index in self.unfinished]
        over = await self._find_messages(over, 0)  # a timer can be fired early
        if over and self._holders.revoke_deleted():
            self.in_doubt.update(over)
            return
        for index in over:
            ending = stored.get(index, Ending("result_expired", _NOT_RECORDED))
            self._end(index, ending.state, error=ending.text)

    async def _follow_tokens(self) -> None:
        """Find the jobs from an outbox by their recorded offsets (ADR 91). One without any record stays unknown."""
        tokens, self.to_locate = self.to_locate, set()
        missing = [index for index, job in self.unfinished.items() if job.offset < 0 and job.token in tokens]
        missing = await self._follow_copies(missing)
        results, now_ms = self._results, self._host.wall_ms()
        if results.start:  # a job that has waited for longer than the results are kept has lost its record
            first = results.find(results.start)
            lost_until_ms = results.entry(first).max_timestamp if first < results.count else now_ms
            missing = await self._find_messages(missing, now_ms, lost_until_ms + CLOCK_STEP_MS)
        missing = await self._take_results(missing)
        stored = await self._stored_endings(missing)
        await self._find_messages([index for index in stored if stored[index].state != "dead"], now_ms)  # if still open
        missing = [index for index in missing if self.unfinished[index].offset < 0]
        over = [index for index in missing if index in stored or index in self._messages]
        if over and self._holders.revoke_deleted():
            self.in_doubt.update(over)
            self.to_locate.update([self.unfinished[index].token for index in over])
            return
        for index in over:
            ending = stored.get(index, Ending("result_expired"))
            self._end(index, ending.state, error=ending.text)

    async def _follow_copies(self, indexes: list[int]) -> list[int]:
        """Move jobs to their newest open messages, or else their newest copies. Return the jobs that have not moved."""
        if not indexes:
            return []
        keys = [offset_key(self.unfinished[index].token) for index in indexes]
        records: list[KeyRecord | None] = []
        while unread := keys[len(records) :]:
            records += await self._readers.results.read(self._group.id, self._results, unread, REPLY_BYTES_MAX)
        for index, record in zip(indexes, records, strict=True):
            if record is not None:
                self._messages[index] = [at for at in decode_offsets(record.value) if at < self._part.log.end]
        current = {index: self._current_of(self._messages.get(index, [])) for index in indexes}
        return [index for index, offset in current.items() if not self._continue_at(index, offset)]

    def _current_of(self, offsets: list[int]) -> int:
        return max([at for at in offsets if self._is_open(at, self._settled())] or offsets, default=-1)

    def _continue_at(self, index: int, offset: int) -> bool:
        """Move a job to a message with its token. Return False unless that is a later one, or another open one."""
        job = self.unfinished[index]
        is_reopened = 0 <= offset < job.offset and self._is_open(offset, self._settled())
        if not (is_reopened or job.offset < offset < self._part.log.end):
            return False
        self.unfinished[index] = replace(job, offset=offset, expires_ms=-1)
        if job.offset >= 0:
            self.continued[index] = offset
        return True

    async def _find_messages(self, indexes: list[int], since_ms: int, until_ms: int = -1) -> list[int]:
        """Search for the newest messages of jobs, and return the jobs whose offsets remain as they were."""
        if not indexes:
            return []
        log = self._part.log
        jobs = {index: self.unfinished[index] for index in indexes}
        tokens = [job.token for job in jobs.values()]
        first_open = self._settled().next_open(log.start)
        offsets = await self._readers.history.find(self._group, log, tokens, first_open, since_ms, until_ms)
        return [index for index, job in jobs.items() if not self._continue_at(index, offsets.get(job.token, -1))]

    async def _is_pending(self, index: int) -> bool:
        """Return whether the job is still a timer. Another job may have taken the name of its timer."""
        job, log = self.unfinished[index], self._part.log
        timers = self._group.machine.timers.by_id
        topic = self._host.meta.topics.by_id.get(log.topic)
        id_ = job.timer if topic is None else own_id(job.timer, log.topic, topic.config)
        key = current_key(timers, id_, log.partition)
        timer = timers.get(key)
        self.timers.pop(index, None)
        if timer is None or timer.topic != log.topic:
            return False
        if is_named(job.timer) and timer.offset != job.timer_offset:
            headers = await self._readers.history.timer_headers(self._group, log, timer.offset)
            token = token_of(headers)
            if token and job.token in (b"", WITHHELD) and not self._may_learn_token(submitter_in(headers)):
                token = WITHHELD
            is_same = token == job.token if job.token else timer.due_ms == job.due_ms
            if not is_same:
                return False
            self.unfinished[index] = replace(job, token=token or b"", timer=id_, timer_offset=timer.offset)
        self.timers[index] = key, timer.offset
        return True

    def _may_learn_token(self, submitter: bytes) -> bool:
        topic = self._host.meta.topics.by_id.get(self._part.log.topic)
        return self._client is not None and topic is not None and may_learn_token(self._client, topic.name, submitter)

    def _is_message_of(self, job: JobQuery, headers: Sequence[Header]) -> bool:
        """An overdue job needs no token, so that any submitter of its unique name can make it expire."""
        if job.token == WITHHELD:
            return 0 < (expiry_of(headers) or 0) <= self._host.wall_ms()
        return token_of(headers) == job.token

    async def _read_messages(self) -> None:
        """Learn the expiry times of new jobs, and end those whose offsets hold other messages."""
        log, settled = self._part.log, self._settled()
        for index in [index for index, job in self.unfinished.items() if job.offset >= log.end]:
            self._end(index, "deleted")
        jobs = {
            index: job
            for index, job in self.unfinished.items()
            if job.expires_ms < 0 <= job.offset and not settled.has(job.offset)
        }
        if not jobs:
            return
        messages = await self._readers.messages.find(self._group.id, log, {Offset(one.offset) for one in jobs.values()})
        for index, job in jobs.items():
            message = messages.get(Offset(job.offset))
            if message is not None and not self._is_message_of(job, message.headers):
                self._end(index, "deleted")
            elif message is not None:
                self.unfinished[index] = replace(job, expires_ms=expiry_of(message.headers) or 0, scope=self._scope)

    async def _find_removed(self) -> None:
        """Look for the messages of jobs that a reset may have reopened. The index can outlast a removed message."""
        log, settled = self._part.log, self._settled()
        if not settled.resets:
            return
        cleaned = {Offset(job.offset) for job in self.unfinished.values() if job.offset < log.cleaned.to}
        offsets = {offset for offset in cleaned if self._is_open(offset, settled)}
        with suppress(CorgiError):  # an unreadable message is still stored
            found = await self._readers.messages.find(self._group.id, log, offsets, strict=True)
            self._removed |= offsets - found.keys()

    # Their outcomes

    def _split_never_handled(self, indexes: list[int]) -> tuple[list[int], list[int]]:
        """Return the settled jobs that can have neither a result nor a copy, and the others.

        This saves a batch two lookups for each job. A caller's query may name a copy, beside which another is open.
        """
        if self._request.values:
            return [], indexes
        log = self._part.log
        offsets = {index: self.unfinished[index].offset for index in indexes if index not in self._messages}
        found = recorded_endings.never_handled(self._group.machine.settled.endings_of(log), log, offsets)
        return list(found), [index for index in indexes if index not in found]

    async def _take_results(self, indexes: list[int]) -> list[int]:
        """End the jobs that have a result, and return those that have none. A full reply omits the rest."""
        if not indexes:
            return []
        keys = [self.unfinished[index].token for index in indexes]
        if self._request.values:
            records = await self._readers.results.read(self._group.id, self._results, keys, REPLY_BYTES_MAX)
        else:
            records = await self._readers.results.present(self._group.id, self._results, keys)
        for index in indexes[len(records) :]:
            del self.unfinished[index]
        without = []
        for index, record in zip(indexes, records, strict=False):
            if record is None:
                without.append(index)
            else:
                self._take_result(index, record)
        return without

    def _take_result(self, index: int, record: KeyRecord) -> None:
        kind = dict(record.headers).get(KIND)
        if kind == NOT_STARTED:
            self._end(index, "expired", error=NOT_STARTED_IN_TIME)
        else:
            value = None if kind == NO_VALUE else record.value
            self._end(index, "succeeded", value=value, supplement=supplement_in(record.headers) if value else b"")

    async def _explain(self, indexes: list[int]) -> None:
        """End settled jobs that have no result, once they can no longer start."""
        if not indexes:
            return
        # This comes first, because a worker adds to the history as it releases a job.
        held = self._holders.held([self.unfinished[index].offset for index in indexes])
        offsets, known = await self._endings_of({index: self._as_settled(index) for index in indexes})
        still_settled = set(self._settled_jobs())
        known = {index: ending for index, ending in known.items() if index in still_settled}
        imposed = [offsets[index] for index, ending in known.items() if self._is_imposed(offsets[index], ending)]
        startable = self._holders.revoke(imposed)
        for index, ending in known.items():
            if offsets[index] in (startable if ending.is_recorded else held):
                self.in_doubt.add(index)
            else:
                self._end(index, ending.state, error=ending.text)

    def _as_settled(self, index: int) -> SettledJob:
        job = self.unfinished[index]
        is_verified = job.expires_ms >= 0 or job.scope == self._scope
        messages = self._messages.get(index, ())
        return SettledJob(
            job.token, job.offset, messages, is_verified, index in self._foreign, index in self._seen_open
        )

    async def _endings_of(self, jobs: dict[int, SettledJob]) -> tuple[dict[int, int], dict[int, Ending]]:
        """Return the offset of each job's message that has ended last, and its ending."""
        recorded = self._group.machine.settled.endings_of(self._part.log)
        implied_from = self._group.machine.results_implied_from(self._part.log)
        offsets, reasons, older = {}, {}, {}
        for index, job in jobs.items():
            offsets[index], reason = recorded_endings.last_ending(recorded, implied_from, job)
            if reason is None:
                older[index] = job
            else:
                reasons[index] = reason
        known = await recorded_endings.explain(self._sources, jobs, reasons)
        inference = Inference(self._sources, older)
        known |= await inference.explain()
        return offsets | inference.offsets, known

    async def _search_copies(self, indexes: list[int]) -> list[int]:
        return await self._find_messages(indexes, self._host.wall_ms())

    def _is_imposed(self, offset: int, ending: Ending) -> bool:
        """Return whether the job may have ended in this way while a worker had prefetched it."""
        if ending.state == "cancelled":
            return offset in self._settled().cancelled
        if ending.state == "expired":
            return offset < self._part.log.start
        return ending.is_recorded and ending.state in ("skipped", "result_expired")

    async def _stored_endings(self, indexes: list[int]) -> dict[int, Ending]:
        return await self._sources.stored_endings({index: self.unfinished[index].token for index in indexes})

    async def _read_progress(self) -> None:
        self._progress_read_to = self._results.end
        jobs = {index: job for index, job in self.unfinished.items() if job.progress_after != NO_PROGRESS}
        if not jobs:
            return
        keys = [progress_key(job.token) for job in jobs.values()]
        records = await self._readers.results.read(self._group.id, self._results, keys, REPLY_BYTES_MAX)
        for (index, job), record in zip(jobs.items(), records, strict=False):
            if record is not None and record.offset > job.progress_after:
                self._progress[index] = record.value
                self.unfinished[index] = replace(job, progress_after=record.offset)
