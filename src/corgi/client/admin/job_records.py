"""A job as ``mq.jobs`` lists it: its record, its states and its ID."""

import re
from collections.abc import Sequence
from typing import Literal

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.job_headers import RETRY_OF, TASK_NAME
from corgi.client.admin.finished_jobs import FinishedState
from corgi.client.admin.job_search import TASK_ID, task_header
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.publish.timers import timer_parts
from corgi.wire import steering_messages as s
from corgi.wire.trace_messages import EventInfo
lazy from corgi.client.admin.job_letters import DeadJob
lazy from corgi.client.results.snapshots import submitted_id
lazy from corgi.client.trace.model import TraceEvent

JobState = Literal["ready", "running", "retrying", "waiting", "delayed"]
AnyState = JobState | FinishedState
WaitingState = Literal["retrying", "waiting", "delayed"]

# This order also finds a job that changes its state meanwhile.
SEARCHED_STATES: Sequence[JobState] = ("ready", "running", "retrying", "running")
_STORED_JOB = re.compile(r"([^/]+)/([0-9]{1,9})@([0-9]{1,18})")


class Job(msgspec.Struct, frozen=True):
    """A message of a topic with queues, as one consumer group sees it.

    Attributes:
        id: For `cancel` and `run_now`: `topic/partition@offset`, or the ID of a delayed job's timer.
        state: "ready", "running", "retrying", "waiting" or "delayed". It is waiting while it is postponed.
            A finished job has the state of a `FinishedJob`.
        message: The message. That of a delayed job has the offset -1.
        attempts: The number of failed attempts.
        due_ms: When its delay, wait, backoff or timed lease ends, in milliseconds since 1970, or 0.
        worker: The consumer that runs it or has prefetched it, or "".
        running_ms: How long it has run. None unless it is running, and for a timed lease from an earlier leader.
        cancelled: It was cancelled or purged, and is still running.
        error: The error of its last failed attempt, or "" if it has none or the history no longer has it.
        traceback: The traceback of that attempt, or "".
        held_by: The name of the open transaction that it waits for, or "". If the caller may not see that name, it is
            "producer" and the producer's ID.
        ended_ms: When it has ended, in milliseconds since 1970, or 0.
    """

    id: str
    state: AnyState
    message: Message[bytes]
    attempts: int = 0
    due_ms: int = 0
    worker: str = ""
    running_ms: int | None = None
    cancelled: bool = False
    error: str = ""
    traceback: str = ""
    held_by: str = ""
    ended_ms: int = 0

    @property
    def postponed(self) -> bool:
        """Whether it is waiting."""
        return self.state == "waiting"

    @property
    def job_id(self) -> str:
        """The ID for `mq.job`, or "" if the message was published."""
        return submitted_id(self.message, self.id if self.message.offset < 0 else "", self.due_ms)

    @property
    def task_id(self) -> str:
        """The ID that Celery, Django, Dramatiq or Taskiq has given the task, or "". Its retries have the same."""
        return task_header(self.message, TASK_ID)

    @property
    def task_name(self) -> str:
        """The task's name in its framework, or ""."""
        return task_header(self.message, TASK_NAME)


def delayed_job(id_: str, message: Message[bytes], events: Sequence[TraceEvent | EventInfo]) -> Job | None:
    """Return the job in a timer with these events, or None if that has fired."""
    if events[-1].kind == "cancelled":
        return Job(id_, "cancelled", message, due_ms=events[0].again, ended_ms=events[-1].timestamp)
    return Job(id_, "delayed", message, due_ms=events[0].again) if events[-1].kind == "scheduled" else None


def dead_job(dead: DeadJob) -> Job:
    """Return the job that only its dead letter describes."""
    message, letter = dead
    id_ = f"{message.topic}/{message.partition}@{message.offset}"
    return Job(id_, "dead", message, error=letter.error, traceback=letter.traceback, ended_ms=letter.timestamp)


def job_state_of(listed: JobState, info: s.JobInfo) -> JobState:
    """Return the state of a job that a node has listed as `listed`."""
    if listed == "running" or not info.postponed:
        return listed
    return "waiting" if info.due_ms else "ready"


def parse_job_id(id_: object) -> tuple[str, int, Offset | bytes]:
    """Return a job's topic, its partition, and its offset or the id of its timer. Raises "invalid-argument"."""
    if stored := _STORED_JOB.fullmatch(str(id_)):
        return stored[1], int(stored[2]), Offset(int(stored[3]))
    try:
        return timer_parts(str(id_))
    except CorgiError:
        text = f"{id_!r:.300} is not a job ID, such as mail/0@17"
        raise CorgiError("invalid-argument", text, hint="see: corgi job list") from None


def stored_id(route: TopicRoute, partition: int, offset: int) -> str:
    """Return the ID of the job at an offset."""
    return f"{route.name}/{partition}@{offset}"


def retried_position(job: Job) -> tuple[int, int] | None:
    """Return the partition and offset of the job that a framework retries with this one, until this one fails too."""
    retried = _STORED_JOB.fullmatch(task_header(job.message, RETRY_OF))
    if retried is None or retried[1] != job.message.topic or job.attempts:
        return None
    return int(retried[2]), int(retried[3])
