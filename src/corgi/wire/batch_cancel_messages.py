"""Requests that find the jobs of a batch by its ID, and cancel them."""

from typing import ClassVar, override

from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.job_results import BATCH_JOBS_MAX, TOKEN_CHARACTERS
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import I64, check_partition, check_range


class ReadBatch(WireRequest, frozen=True, array_like=True, gc=False):
    """Reads the batch with the token ``job``, which was stored at ``offset`` in a partition of ``TOPIC.batches``."""

    TYPE: ClassVar[int] = 327
    topic: TopicId
    partition: int
    offset: Offset
    job: bytes

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the offset", self.offset, 0, I64 - 1)
        check_range("the length of a job's token", len(self.job), TOKEN_CHARACTERS, TOKEN_CHARACTERS)


class ReadBatchReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``value`` is that of the batch's job or of its result, or None if neither is stored. Both start with its jobs."""

    TYPE: ClassVar[int] = 455
    error: int
    message: str = ""
    value: bytes | None = None


class CancelBatchJobs(WireRequest, frozen=True, array_like=True, gc=False):
    """Cancels a batch's jobs in one partition, for the topic's ``results_group``.

    Attributes:
        secret: The secret from which the jobs' tokens are derived.
        ranges: The half-open ranges of the jobs' offsets, in ascending order.
        positions: The position in the batch of the job at each of those offsets.
    """

    TYPE: ClassVar[int] = 328
    topic: TopicId
    partition: int
    secret: bytes
    ranges: tuple[tuple[int, int], ...]
    positions: tuple[int, ...]
    by: str = ""

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of a batch's secret", len(self.secret), TOKEN_CHARACTERS, TOKEN_CHARACTERS)
        check_range("the length of a client's name", len(self.by), 0, NAME_CHARS_MAX)
        check_range("the number of jobs", len(self.positions), 1, BATCH_JOBS_MAX)
        previous_end = 0
        for first, end in self.ranges:
            check_range("the first offset of a range", first, previous_end, I64 - 1)
            check_range("the end of a range", end, first + 1, I64)
            previous_end = end
        count = sum(end - first for first, end in self.ranges)
        check_range("the number of offsets", count, len(self.positions), len(self.positions))


class CancelBatchJobsReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 456
    error: int
    message: str = ""
