"""A submitted job's status together with its result, for the command line, the HTTP API and the console."""

from contextlib import suppress
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import is_batches_name
from corgi.client.messages import Message
from corgi.client.results.batch_format import BatchResult, decode_result
from corgi.client.results.job import JobFailed, JobStatus, SubmittedJob
lazy from corgi.base.jobs.job_results import source_of, token_of
lazy from corgi.client.job_ids import job_id_of
lazy from corgi.client.journals.listing import JobChild, JobStep
lazy from corgi.client.transport.requests import info_of, route_of

CHECK_ID = "check the ID, or find the job by its key: corgi job list TOPIC --group workers --key KEY"


class JobSnapshot(NamedTuple):
    """A job at one moment. Once it has succeeded, a batch has ``batch``, and any other job may have a ``result``."""

    id: str
    status: JobStatus
    result: bytes | None = None
    batch: BatchResult | None = None


async def snapshot_of(job: SubmittedJob[bytes], status: JobStatus, *, was_seen: bool = False) -> JobSnapshot:
    """Add the result, if the status says that there is one. Unless the job ``was_seen``, check its ID."""
    if not was_seen:
        await check_found(job, status)
    if status.state != "succeeded":
        return JobSnapshot(job.id, status)
    try:
        result = await job.result()
    except JobFailed as failure:  # it has just expired, or its topic was deleted
        return JobSnapshot(job.id, JobStatus(failure.state, failure.error, status.progress, status.steps))
    if await _is_batch(job):
        return JobSnapshot(job.id, status, batch=decode_result(result))
    return JobSnapshot(job.id, status, result)


async def await_snapshot(job: SubmittedJob[bytes], wait_s: float = 0.0) -> JobSnapshot:
    """Return the job when it has ended, or as it is after the wait."""
    status = await job.status()
    await check_found(job, status)
    if wait_s and not status.ended:
        try:
            with suppress(JobFailed):
                await job.result(wait_s)
        except CorgiError as error:
            if error.code != "timeout":
                raise
        status = await job.status()
    return await snapshot_of(job, status, was_seen=True)


def notable_children(step: JobStep, limit: int) -> list[tuple[int, JobChild]]:
    """Return some children with their positions, in order. Failed ones are preferred, and then unfinished ones."""
    ranks = {"unfinished": 1, "succeeded": 2}
    ranked = sorted(enumerate(step.children), key=lambda pair: ranks.get(pair[1].state, 0))
    return sorted(ranked[:limit], key=lambda pair: pair[0])


async def send_or_refuse(job: SubmittedJob[bytes], name: str, value: object, dedup_id: str | None = None) -> None:
    """Like ``job.send``, but raise "job-over" or "invalid-step" if the job does not get the value."""
    reply = await job._send(name, value, dedup_id)
    if reply.counts:
        return
    has_ended = reply.has_ended
    try:
        await check_found(job, status := await job.status())
        has_ended = status.ended
    except CorgiError as error:
        if error.code != "permission-denied":  # for another user's job, only the reply says that it has ended
            raise
    if has_ended:
        raise CorgiError("job-over", "the job has already ended", hint="its status shows how")
    text = f"the job was already sent another value for {name!r}, or that wait has ended"
    raise CorgiError("invalid-step", text, hint="only the first value for each name counts; its status shows the wait")


async def cancel_or_refuse(job: SubmittedJob[bytes]) -> None:
    """Like ``job.cancel``, but raise "job-over" or "unknown-job" if nothing was cancelled."""
    if not await job.cancel():
        await check_found(job, await job.status())
        raise CorgiError("job-over", "the job has already ended", hint=f"see how with: corgi job status {job.id}")


def submitted_id(message: Message[bytes], timer: str = "", due_ms: int = 0) -> str:
    """Return the ID of the job in a message, or "" if it was not submitted. A delayed one needs its timer's ID."""
    token = token_of(message.headers)
    if token is None:
        return ""
    if timer:
        return f"{timer}~{token.decode()}~{due_ms}"
    return job_id_of(message) or ""


async def check_found(job: SubmittedJob[bytes], status: JobStatus) -> None:
    """Raise "unknown-job" for a wrong ID. The cluster does not know whether a missing topic has ever existed."""
    if status.state == "not_found":
        raise CorgiError("unknown-job", f"the job {job.id} was not found", hint=CHECK_ID)
    if status.state != "deleted":
        return
    topic = job._address.topic
    try:
        await info_of(job._watch.shell, topic)
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
        text = f"the job {job.id} was not found: its topic {topic} does not exist, or was deleted"
        raise CorgiError("unknown-job", text, hint=CHECK_ID) from None


async def _is_batch(job: SubmittedJob[bytes]) -> bool:
    topic = job._address.topic
    if not is_batches_name(topic):
        return False
    return bool(source_of(topic, (await route_of(job._watch.shell, topic)).info.config))
