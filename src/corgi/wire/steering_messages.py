"""Requests that list the jobs and workers of a topic with queues, or cancel and expedite single jobs."""

from typing import ClassVar, override

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.job_results import TOKEN_CHARACTERS
from corgi.base.jobs.origin_headers import TIMER_ID_BYTES_MAX
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.queue_bounds import FOUND_MAX, TOKEN_BYTES_MAX
from corgi.wire.ranges import I64, check_partition, check_range

LISTED_STATES = ("ready", "running", "retrying")
EXACT_STATES = (*LISTED_STATES, "waiting")
TASK_NAME_BYTES_MAX = 10_000
POSITION_BYTES_MAX = 1_024
RUNNING_NAMED_MAX = 10  # jobs of one listed worker


class ListJobs(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists a consumer group's jobs in one of ``LISTED_STATES``, from the offset ``first`` on.

    There, a postponed job is "retrying". With ``exact``, which replaces ``state``, it is "waiting" or "ready".
    With ``among``, only those ascending offsets are examined.
    """

    TYPE: ClassVar[int] = 72
    topic: TopicId
    partition: int
    group: str
    state: str
    first: Offset = Offset(0)
    limit: int = 100
    exact: str = ""
    among: tuple[Offset, ...] = ()

    @override
    def check(self) -> None:
        _check_jobs(self, self.first)
        check_range("limit", self.limit, 1, FOUND_MAX)
        check_range("the number of offsets", len(self.among), 0, FOUND_MAX)
        if self.state not in LISTED_STATES:
            raise CorgiError("invalid-argument", f"the state must be one of {', '.join(LISTED_STATES)}")
        _check_exact(self.exact)


class JobInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """One job.

    Attributes:
        attempts: Its failed attempts.
        due_ms: When its backoff or its timed lease ends, or 0.
        worker: The consumer that holds it.
        running_ms: How long it has run, or -1 if that is unknown.
        settled: It was cancelled or purged, and its consumer still holds it.
        postponed: Its handler has postponed it since its last failure.
        held_by: The producer ID of the open transaction that it waits for, or -1.
    """

    offset: Offset
    attempts: int = 0
    due_ms: int = 0
    worker: str = ""
    running_ms: int = -1
    settled: bool = False
    postponed: bool = False
    held_by: int = -1


class ListJobsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``resume`` is the ``first`` of the next request, or -1. It may follow a short or empty list."""

    TYPE: ClassVar[int] = 200
    error: int
    message: str = ""
    jobs: tuple[JobInfo, ...] = ()
    resume: Offset = Offset(-1)


class ListWorkers(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists the first attached workers of a consumer group whose names sort after ``after``."""

    TYPE: ClassVar[int] = 293
    topic: TopicId
    partition: int
    group: str
    after: str = ""
    limit: int = 100

    @override
    def check(self) -> None:
        _check_jobs(self, Offset(0), self.after)
        check_range("limit", self.limit, 1, FOUND_MAX)


class WorkerInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """One worker in one partition. ``longest`` has the offset and the running time in ms of its oldest running jobs."""

    name: str
    host: str = ""
    release: str = ""
    in_flight: int = 0
    running: int = 0
    longest: tuple[tuple[Offset, int], ...] = ()


class ListWorkersReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 421
    error: int
    message: str = ""
    workers: tuple[WorkerInfo, ...] = ()


class CheckTimers(WireRequest, frozen=True, array_like=True, gc=False):
    """Asks what has become of the timers of delayed jobs."""

    TYPE: ClassVar[int] = 290
    topic: TopicId
    partition: int
    group: str
    ids: tuple[bytes, ...]

    @override
    def check(self) -> None:
        _check_jobs(self, Offset(0))
        check_range("the number of timers", len(self.ids), 1, FOUND_MAX)


class CheckTimersReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The state of each timer: "pending", "released", "cancelled", or "unknown" unless it has ended recently."""

    TYPE: ClassVar[int] = 418
    error: int
    message: str = ""
    states: tuple[str, ...] = ()


class CancelJob(WireRequest, frozen=True, array_like=True, gc=False):
    """Settles one job, and has its worker stop it. A request with the same ``token`` gets the same answer.

    ``job`` is the token of a submitted job. In the topic's ``results_group``, all its messages are then cancelled.
    """

    TYPE: ClassVar[int] = 73
    topic: TopicId
    partition: int
    group: str
    offset: Offset
    token: bytes
    by: str = ""
    job: bytes = b""

    @override
    def check(self) -> None:
        _check_jobs(self, self.offset, self.by)
        check_range("the length of a token", len(self.token), 1, TOKEN_BYTES_MAX)
        check_range("the length of a job's token", len(self.job), 0, TOKEN_CHARACTERS)


class CancelJobReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``started``: an attempt has or may have started. ``running``: it had not ended when the job was cancelled."""

    TYPE: ClassVar[int] = 201
    error: int
    message: str = ""
    started: bool = False
    running: bool = False


class CancelTasks(WireRequest, frozen=True, array_like=True, gc=False):
    """Cancels a partition's next jobs that have not started and whose header ``task`` is ``name``.

    ``timers`` and ``before`` are as in PurgeQueues. ``first`` and ``after`` are those of the previous reply.
    """

    TYPE: ClassVar[int] = 292
    topic: TopicId
    partition: int
    group: str
    name: bytes
    timers: bool = False
    before: Offset = Offset(-1)
    first: Offset = Offset(0)
    after: bytes = b""
    by: str = ""

    @override
    def check(self) -> None:
        _check_jobs(self, self.first, self.by)
        check_range("the length of a task's name", len(self.name), 1, TASK_NAME_BYTES_MAX)
        check_range("before", self.before, -1, I64)
        check_range("the length of a position", len(self.after), 0, POSITION_BYTES_MAX)


class CancelTasksReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``count`` jobs were cancelled. If ``more`` is set, repeat the request with the other fields."""

    TYPE: ClassVar[int] = 420
    error: int
    message: str = ""
    count: int = 0
    before: Offset = Offset(-1)
    more: bool = False
    first: Offset = Offset(0)
    after: bytes = b""


class CheckNotices(WireRequest, frozen=True, array_like=True, gc=False):
    """Asks whether the end notices of a consumer group's jobs reach a worker."""

    TYPE: ClassVar[int] = 291
    topic: TopicId
    group: str

    @override
    def check(self) -> None:
        check_partition(self.topic, 0)
        check_range("the length of a consumer group's name", len(self.group), 1, NAME_CHARS_MAX)


class CheckNoticesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``problem`` is why they do not, with the remedy. Unless ``ask_group`` is -1, only its leader can answer."""

    TYPE: ClassVar[int] = 419
    error: int
    message: str = ""
    problem: str = ""
    ask_group: int = -1


class ExpediteJobs(WireRequest, frozen=True, array_like=True, gc=False):
    """Ends the backoff of the job at ``first`` or, with ``onward``, of the next jobs from there on.

    With ``exact``, only jobs in that state are affected, as in ``ListJobs``.
    """

    TYPE: ClassVar[int] = 74
    topic: TopicId
    partition: int
    group: str
    first: Offset
    onward: bool = False
    by: str = ""
    exact: str = ""

    @override
    def check(self) -> None:
        _check_jobs(self, self.first, self.by)
        _check_exact(self.exact)


class ExpediteJobsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``count`` backoffs have ended. ``resume`` is the ``first`` of the next request, or -1."""

    TYPE: ClassVar[int] = 202
    error: int
    message: str = ""
    count: int = 0
    resume: Offset = Offset(-1)


class FireTimers(WireRequest, frozen=True, array_like=True, gc=False):
    """Publishes the timer ``id`` now or, without one, the topic's timers in the partition's Paxos group.

    ``before`` is as in PurgeQueues: a request with -1 only returns the value for the next ones. ``group``: refuse
    a caller who may not also end this consumer group's backoffs, so that a call for both is not half done.
    ``token`` is the same for all attempts of one request, and otherwise unique.
    """

    TYPE: ClassVar[int] = 75
    topic: TopicId
    partition: int
    id: bytes | None = None
    before: Offset = Offset(-1)
    group: str = ""
    token: bytes = b""

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of a timer's id", len(self.id or b""), 0, TIMER_ID_BYTES_MAX)
        check_range("the length of the token", len(self.token), 0, TOKEN_BYTES_MAX)
        check_range("before", self.before, -1, I64)
        check_range("the length of a consumer group's name", len(self.group), 0, NAME_CHARS_MAX)


class FireTimersReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``count`` timers have fired. If ``more`` is set, repeat the request with ``before``."""

    TYPE: ClassVar[int] = 203
    error: int
    message: str = ""
    count: int = 0
    before: Offset = Offset(-1)
    more: bool = False


def _check_exact(state: str) -> None:
    if state and state not in EXACT_STATES:
        raise CorgiError("invalid-argument", f"the state must be one of {', '.join(EXACT_STATES)}")


def _check_jobs(
    message: ListJobs | ListWorkers | CheckTimers | CancelJob | CancelTasks | ExpediteJobs, offset: int, by: str = ""
) -> None:
    check_partition(message.topic, message.partition)
    check_range("the length of a consumer group's name", len(message.group), 1, NAME_CHARS_MAX)
    check_range("the offset", offset, 0, I64)
    check_range("the length of a client's name", len(by), 0, NAME_CHARS_MAX)
