"""Requests that wait for the outcomes of submitted jobs, cancel such a job by its token, and deduplicate batches."""

from typing import ClassVar, override

from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.job_results import TOKEN_CHARACTERS
from corgi.base.jobs.origin_headers import TIMER_ID_BYTES_MAX
from corgi.wire.dedup_messages import DEDUP_ID_BYTES_MAX, TOKEN_BYTES, WINDOW_MS_MAX
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.lookup_messages import WAIT_MS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.queue_bounds import TOKEN_BYTES_MAX
from corgi.wire.ranges import I64, check_partition, check_range

JOBS_MAX = 500  # in one request
RECORDED_MAX = 1_000  # jobs in one RecordJobs
NO_PROGRESS = -2


class JobQuery(WireMessage, frozen=True, array_like=True, gc=False):
    """A submitted job, and what earlier replies have said about it.

    Attributes:
        token: The job's token. If it is empty, the reply has the token of the pending ``timer``, or
            ``WITHHELD`` if that is another user's.
        offset: The job's offset, or -1 while only its token is known, or its ``timer`` that is due at ``due_ms``.
        expires_ms: Its expiry time, 0 if it has none, or -1 if its message has not been read yet.
        timer_offset: The offset of the timer's record in `__delay`, or -1 if that has not been read yet.
        progress_after: Report progress that has a higher offset. ``NO_PROGRESS`` reports none.
        scope: The ``scope_of`` the topic in which the other fields were learned, or "" if that is not known.
    """

    token: bytes
    offset: int = -1
    timer: bytes = b""
    due_ms: int = 0
    expires_ms: int = -1
    timer_offset: int = -1
    progress_after: int = NO_PROGRESS
    scope: str = ""


def scope_of(history: str, topic: TopicId) -> str:
    """Return the name under which a topic's offsets are unique. A restore and a new topic use them again."""
    return f"{history}/{topic}"


class AwaitJobs(WireRequest, frozen=True, array_like=True, gc=False):
    """Reports on jobs of one partition, as soon as one has ended or has new progress, or else after ``wait_ms``.

    Without ``values``, the results themselves are left out.
    """

    TYPE: ClassVar[int] = 320
    topic: TopicId
    partition: int
    jobs: tuple[JobQuery, ...]
    wait_ms: int = 0
    values: bool = True

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the number of jobs", len(self.jobs), 1, JOBS_MAX)
        check_range("wait_ms", self.wait_ms, 0, WAIT_MS_MAX)
        for job in self.jobs:
            needs_timer = job.offset < 0 and len(job.token) < TOKEN_CHARACTERS
            check_range("the length of a job's token", len(job.token), 0, TOKEN_CHARACTERS)
            check_range("the length of a timer's id", len(job.timer), int(needs_timer), TIMER_ID_BYTES_MAX)
            check_range("due_ms", job.due_ms, 0, I64)
            check_range("the length of a scope", len(job.scope), 0, NAME_CHARS_MAX)


class JobReport(WireMessage, frozen=True, array_like=True, gc=False):
    """The state of the job at ``index`` in the request.

    Attributes:
        query: What to send for an unfinished job in the next request.
        value: The result, if ``state`` is "succeeded".
        error: Why it has no result.
        progress: Its latest progress as JSON, if that is newer than the request has asked for.
        offset: The offset of an ended job, or -1 if that is not known.
        supplement: The supplement of the result.
        exact: The state of a "retrying" job as in ``ListJobs``, which differs if the job is postponed.
            Or "not_found", if the topic has never had a job with this ID.
    """

    index: int
    state: str
    query: JobQuery | None = None
    value: bytes | None = None
    error: str = ""
    progress: bytes | None = None
    offset: int = -1
    supplement: bytes = b""
    exact: str = ""


class AwaitJobsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """With ``wait_ms``, unfinished jobs without news have no report. A large reply omits further jobs.

    ``has_workers`` is whether a consumer of the topic's ``results_group`` is attached to the partition.
    ``has_steps`` is whether any job of the topic has taken steps.
    """

    TYPE: ClassVar[int] = 448
    error: int
    message: str = ""
    reports: tuple[JobReport, ...] = ()
    has_workers: bool = False
    has_steps: bool = False


class CancelSubmittedJob(WireRequest, frozen=True, array_like=True, gc=False):
    """Like CancelJob in the topic's ``results_group``, if the message at ``offset`` has the token ``job``."""

    TYPE: ClassVar[int] = 321
    topic: TopicId
    partition: int
    offset: Offset
    job: bytes
    token: bytes
    by: str = ""

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the offset", self.offset, 0, I64 - 1)
        check_range("the length of a job's token", len(self.job), TOKEN_CHARACTERS, TOKEN_CHARACTERS)
        check_range("the length of a token", len(self.token), 1, TOKEN_BYTES_MAX)
        check_range("the length of a client's name", len(self.by), 0, NAME_CHARS_MAX)


class CancelSubmittedJobReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 449
    error: int
    message: str = ""


class ContinueJob(WireRequest, frozen=True, array_like=True, gc=False):
    """Records that the copy of a dead letter at ``offset`` continues the job with the token ``job``."""

    TYPE: ClassVar[int] = 322
    topic: TopicId
    partition: int
    offset: Offset
    job: bytes

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the offset", self.offset, 0, I64 - 1)
        check_range("the length of a job's token", len(self.job), TOKEN_CHARACTERS, TOKEN_CHARACTERS)


class ContinueJobReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 450
    error: int
    message: str = ""


class RecordJobs(WireRequest, frozen=True, array_like=True, gc=False):
    """Finds the committed messages with the tokens ``jobs``, and records their offsets unless a record exists."""

    TYPE: ClassVar[int] = 323
    topic: TopicId
    partition: int
    jobs: tuple[bytes, ...]

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the number of jobs", len(self.jobs), 1, RECORDED_MAX)
        for job in self.jobs:
            check_range("the length of a job's token", len(job), TOKEN_CHARACTERS, TOKEN_CHARACTERS)


class RecordJobsReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 451
    error: int
    message: str = ""


class ClaimBatchId(WireRequest, frozen=True, array_like=True, gc=False):
    """Takes a deduplication ID for the uncommitted batch at ``offset`` in a topic of batches, unless another has it.

    With an ``offset`` of -1, it changes nothing. ``token`` is the batch's token, as bytes instead of hexadecimal.
    """

    TYPE: ClassVar[int] = 329
    topic: TopicId
    partition: int
    dedup_id: bytes
    window_ms: int
    token: bytes = b""
    offset: int = -1

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of dedup_id", len(self.dedup_id), 1, DEDUP_ID_BYTES_MAX)
        check_range("window_ms", self.window_ms, 0, WINDOW_MS_MAX)
        check_range("the offset", self.offset, -1, I64 - 1)
        token_bytes = 0 if self.offset < 0 else TOKEN_BYTES
        check_range("the length of the token", len(self.token), token_bytes, token_bytes)


class ClaimBatchIdReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The committed batch that has the ID. ``offset`` is -1 if there is none."""

    TYPE: ClassVar[int] = 457
    error: int
    message: str = ""
    token: bytes = b""
    offset: int = -1
