"""The life of a task, which is the same in every framework.

An adapter reports three events of a delivery. None of them costs a write of its own.

- *started*: `start`. A framework that acknowledges first also calls `keep_running`.
- *retried as*: a framework retries with a new message, which `retry_headers` links to this one.
- *finished*: its settlement, and `finish_running` after an early acknowledgement.

It hears three things from the cluster.

- *due now*: a delivery. The cluster holds every delay, so an adapter never waits for a due time of its own.
- *cancelled*, while the task runs: `Received.cancelled`. The task runs to its end. Its retry is not published, and its
  failure is no dead letter.
- *cancelled*, *purged* or *expired*: an `Ending` (see ``endings``), which the adapter stores as the task's outcome
  unless it has one. It then calls the signals or the middleware of a failed task.
"""

from typing import Any

from corgi import Corgi, CorgiError, Received, Settlement
from corgi._internal import RETRY_OF, finish_running, job_by_id, keep_running, record_ending
from corgi.base.jobs.job_headers import FOLLOWS, FOLLOWS_ELSEWHERE
from corgi.base.jobs.trace_records import CONTINUED, EXPIRED, REVOKED
from corgi.contrib.jobs.names import GROUP

__all__ = ["TaskEndedError", "finish_running", "is_cancelled", "job_id", "keep_running", "retry_headers", "start"]


class TaskEndedError(Exception):
    """The outcome of a task that was cancelled, was purged or has expired."""


def job_id(message: Received[Any]) -> str:
    """Return the ID under which operators see a delivery."""
    return f"{message.topic}/{message.partition}@{message.offset}"


async def start(message: Received[bytes]) -> bool:
    """Report that a task starts now. If this returns False, its lease has ended: neither run it nor settle it."""
    try:
        started = message.start()
        if started.done:  # awaiting would let other tasks run first, and perhaps block the loop
            started.result()
        else:
            await started
    except CorgiError:
        return False
    return True


def retry_headers(retried_job: str) -> dict[str, bytes | None]:
    """Return the headers of a job's retry. With them, the retry is listed with the job's error."""
    return {RETRY_OF: retried_job.encode()}


def record_retry(message: Received[Any]) -> Settlement:
    """Record that a new message continues this task, so that only that one is listed when the task has finished."""
    return record_ending(message, CONTINUED, "its framework retries it")


def record_discarded(message: Received[Any], *, is_expired: bool) -> Settlement:
    """Record that the framework acknowledges a task which has not succeeded, because it has expired or was revoked."""
    if is_expired:
        return record_ending(message, EXPIRED, "its worker has discarded it after its expiry time")
    return record_ending(message, REVOKED, "it was revoked")


def follow_up_headers(running_job: str, topic: str) -> dict[str, bytes | None]:
    """Return the headers of a task that a job sends. Full disks accept it, and so does the job's own full queue."""
    if not running_job:
        return {}
    return {FOLLOWS: running_job.encode() if running_job.startswith(f"{topic}/") else FOLLOWS_ELSEWHERE}


async def is_cancelled(mq: Corgi, running_job: str) -> bool:
    """Ask the cluster whether a running job was cancelled, for a process that does not have its delivery."""
    job = await job_by_id(mq.jobs, running_job, GROUP, ("running",))
    return job is not None and job.cancelled
