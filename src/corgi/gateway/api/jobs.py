"""Listing and steering single jobs."""

from typing import Annotated, Literal

import msgspec
from litestar import get, post
from litestar.params import QueryParameter

from corgi import Cancellation
from corgi.gateway.api.common import After, Client, Group, Key, KeyBase64, Limit, Page, TopicPath, bytes_of
from corgi.gateway.messages import StoredMessage, to_json

State = Literal[
    "ready", "running", "retrying", "waiting", "delayed",
    "succeeded", "failed", "dead", "cancelled", "purged", "expired", "skipped", "filtered", "unknown",
]  # fmt: skip
JobId = Annotated[str, QueryParameter(description="The job's ID, such as `mail/0@17`.", max_length=1_000)]
JobState = Annotated[State | None, QueryParameter(name="state", description="Only the jobs in this state.")]
TaskId = Annotated[
    str | None, QueryParameter(description="Only the unfinished jobs of a framework's task with this ID.")
]
TaskName = Annotated[str | None, QueryParameter(description="Only the jobs whose task has this name.")]
TaskTopic = Annotated[
    str | None,
    QueryParameter(description="With this, `job` is a task's ID in that topic, or a name that only one task has."),
]
WaitingState = Annotated[
    Literal["retrying", "waiting", "delayed"] | None,
    QueryParameter(name="state", description="Only the jobs in this state. By default, all three."),
]


class Job(msgspec.Struct):
    """A job, as a consumer group sees it.

    Attributes:
        id: Its ID.
        state: Its state. A prefetched job is not running yet, and a postponed one is waiting.
        attempts: Its failed attempts.
        due_ms: When its delay, wait, backoff or timed lease ends, or 0.
        worker: The consumer that runs it or has prefetched it.
        running_ms: How long it has run, if it is running and that is known.
        cancelled: It was cancelled or purged, and is still running.
        message: Its message. That of a delayed job has the offset -1.
        error: The error of its last failed attempt, or empty.
        traceback: The traceback of that attempt, or empty.
        task_id: The ID that a task framework has given it, or "".
        task_name: The name of that task, or "".
        held_by: The open transaction that it waits for, or "".
        job_id: The ID for `/job`, or "" if it was published and not submitted.
        ended_ms: When it has ended, or 0.
    """

    id: str
    state: State
    attempts: int
    due_ms: int
    worker: str
    running_ms: int | None
    cancelled: bool
    message: StoredMessage
    error: str
    traceback: str
    task_id: str
    task_name: str
    held_by: str
    job_id: str
    ended_ms: int


class Expedited(msgspec.Struct):
    """The result of running jobs now.

    Attributes:
        count: The number of jobs whose wait has ended.
    """

    count: int


@get("/topics/{topic:str}/jobs")
async def list_jobs(
    mq: Client,
    topic: TopicPath,
    group: Group,
    job_state: JobState = None,
    key: Key = None,
    key_base64: KeyBase64 = None,
    after: After = None,
    limit: Limit = 100,
    task_id: TaskId = None,
    task_name: TaskName = None,
) -> Page[Job]:
    """List jobs by state and key

    Finished jobs are listed while they are stored. With a key, the delayed jobs come first, and then the latest.
    A page examines a bounded number of jobs, so it may be short or empty although `next` is set.
    """
    page = await mq.jobs.list(
        topic,
        group=group,
        state=job_state,
        key=bytes_of(key, key_base64, "key"),
        after=after,
        limit=limit,
        task_id=task_id,
        task_name=task_name,
    )
    jobs = [
        Job(
            one.id, one.state, one.attempts, one.due_ms, one.worker, one.running_ms, one.cancelled,
            to_json(one.message, StoredMessage), one.error, one.traceback, one.task_id, one.task_name,
            one.held_by, one.job_id, one.ended_ms,
        )
        for one in page.items
    ]  # fmt: skip
    return Page(jobs, page.next)


@post("/jobs/cancel", status_code=200)
async def cancel_job(mq: Client, job: JobId, group: Group, topic: TaskTopic = None) -> Cancellation:
    """Cancel a delayed, waiting or running job

    The next job of its key starts when its handler has ended or its lease has lapsed.
    """
    return await mq.jobs.cancel(job, group=group, topic=topic)


@post("/jobs/run-now", status_code=204)
async def run_job_now(mq: Client, job: JobId, group: Group, topic: TaskTopic = None) -> None:
    """End a job's delay or backoff"""
    await mq.jobs.run_now(job, group=group, topic=topic)


@post("/topics/{topic:str}/jobs/run-now", status_code=200)
async def run_jobs_now(mq: Client, topic: TopicPath, group: Group, job_state: WaitingState = None) -> Expedited:
    """End the delays and backoffs of all jobs"""
    return Expedited(await mq.jobs.run_all_now(topic, group=group, state=job_state))


HANDLERS = (list_jobs, cancel_job, run_job_now, run_jobs_now)
