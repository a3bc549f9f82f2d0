"""The request that submits a debounced job."""

from typing import ClassVar, override

from corgi.base.ids import TopicId
from corgi.base.jobs.origin_headers import TIMER_NAME_BYTES_MAX
from corgi.wire.dedup_messages import TOKEN_BYTES
from corgi.wire.delay_bounds import DUE_MS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_batches, check_partition, check_range

DEFAULT_NAME = b"corgi-debounce"  # the timer name of a submit without a ``timer_id``


class SubmitDebounced(WireRequest, frozen=True, array_like=True, gc=False):
    """Delays the job in the payload, or makes it the message of the pending job with its timer name and key.

    Attributes:
        token: Random, and the same for all attempts of one call. It is the token of a new job.
        delay_ms_max: The longest delay since the job's first submit, or -1.
    """

    TYPE: ClassVar[int] = 381
    token: bytes
    topic: TopicId
    partition: int
    length: int
    timer_name: bytes
    delay_ms: int
    delay_ms_max: int = -1
    timeout_ms: int = 10_000
    repeat_until_ms: int = 0  # as in ``PublishLater``

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of the token", len(self.token), TOKEN_BYTES, TOKEN_BYTES)
        check_range("the length of timer_name", len(self.timer_name), 1, TIMER_NAME_BYTES_MAX)
        check_range("delay_ms", self.delay_ms, 0, DUE_MS_MAX // 2)
        check_range("delay_ms_max", self.delay_ms_max, -1, DUE_MS_MAX // 2)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([self.length], payload)


class SubmitDebouncedReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The job's token, and the id and the due time of its timer."""

    TYPE: ClassVar[int] = 509
    error: int
    message: str = ""
    token: bytes = b""
    timer: bytes = b""
    due_ms: int = -1
