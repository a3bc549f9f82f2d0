"""The lifetime of a job's name. It is free once the job's ID would no longer return an outcome.

A user who may not learn the job's token gets a **stand-in** for its query, with which it can only send values.
"""

from collections.abc import Mapping
from functools import partial

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_results import TOKEN_CHARACTERS, WITHHELD
from corgi.base.jobs.origin_headers import is_named
from corgi.broker.access.submitters import digest_of_token
from corgi.broker.queues.flows.journals import Journals, Round
from corgi.broker.queues.flows.notices import Reports
from corgi.broker.queues.flows.records import Head
from corgi.broker.queues.outcomes.sources import History
from corgi.broker.queues.partition import Partition
from corgi.broker.service.end_notices import results_beside
from corgi.broker.service.host import ServiceHost
from corgi.wire.outcome_messages import JobQuery

_LOST = ("result_expired", "deleted", "unknown")


class NameHolders:
    """Its methods raise CorgiError."""

    def __init__(self, host: ServiceHost, reports: Reports, history: History) -> None:
        self._host = host
        self._reports = reports
        self._history = history

    async def of(self, part: Partition, head: Head | None) -> JobQuery | None:
        """Return the job that has a name, unless the name is free. A job without a report is in doubt, and keeps it."""
        if head is None or head.holder is None:
            return None
        job = head.holder.query
        if job.offset < 0 and not job.timer:  # the round that adds its offset has not been stored
            group, now_ms = self._host.groups[part.group], self._host.wall_ms()
            found = await self._history.find(group, part.log, [job.token], head.origin, now_ms)
            job = replace(job, offset=found.get(job.token, -1))
        if results_beside(self._host, part.group, part.log) is None:  # as in a standby
            return job
        return None if any(report.state in _LOST for report in await self._reports(part, [job])) else job

    async def behind(self, part: Partition, journals: Journals | None, query: JobQuery) -> JobQuery | None:
        """Return the job of a stand-in, unless it has lost its name."""
        key = query.timer[:TOKEN_CHARACTERS]
        if len(query.timer) <= TOKEN_CHARACTERS or is_named(query.timer):  # it comes from a duplicate submit
            raise CorgiError("permission-denied", "another user has submitted this job; address it by a name")
        job = None if journals is None else await self.of(part, (await journals.heads([key]))[key])
        return job if job is not None and stand_in(key, job).timer == query.timer else None

    async def sweep(self, journals: Journals, heads: Mapping[bytes, Head]) -> None:
        """Delete old reservations and free names. Write the others again, which puts them off until the next visit."""
        jobs = {key: await self.of(journals.part, head) for key, head in heads.items()}
        await journals.change(heads, partial(_keep_held, heads, jobs))


def stand_in(key: bytes, job: JobQuery) -> JobQuery:
    """Return the stand-in for the job that has the name with this key. It never leads to a later job of that name."""
    return JobQuery(WITHHELD, timer=key + digest_of_token(job.token))


def _keep_held(heads: Mapping[bytes, Head], jobs: Mapping[bytes, JobQuery | None], round_: Round) -> None:
    for key, head in heads.items():
        if round_.heads[key] == head:
            job, holder = jobs[key], head.holder
            round_.put(key, replace(head, holder=replace(holder, offset=job.offset)) if job and holder else None)
