"""The request that stores messages and timers in one command, and that can replace named timers."""

from typing import ClassVar, override

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.origin_headers import TIMER_NAME_BYTES_MAX
from corgi.wire.dedup_messages import TOKEN_BYTES
from corgi.wire.delay_bounds import DUE_MS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_batches, check_partition, check_range
from corgi.wire.transaction_bounds import BATCHES_MAX


class TimedBatch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A batch of a PublishTogether. Its fields mean the same as in PublishOnce.

    Attributes:
        replace: Cancel the pending timer that has ``timer_name``. Otherwise such a timer refuses the request.
    """

    topic: TopicId
    partition: int
    length: int
    due_ms: int = -1
    delay_ms: int = -1
    timer_name: bytes = b""
    replace: bool = False

    @property
    def is_delayed(self) -> bool:
        return max(self.due_ms, self.delay_ms) >= 0

    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("due_ms", self.due_ms, -1, DUE_MS_MAX)
        check_range("delay_ms", self.delay_ms, -1, DUE_MS_MAX // 2)
        check_range("the length of timer_name", len(self.timer_name), int(self.replace), TIMER_NAME_BYTES_MAX)
        if self.timer_name and not self.is_delayed:
            raise CorgiError("invalid-argument", "timer_name needs a delay")


class PublishTogether(WireRequest, frozen=True, array_like=True, gc=False):
    """Stores all batches of the payload, each now or later, or none. It may be repeated with the same ``token``."""

    TYPE: ClassVar[int] = 350
    token: bytes
    batches: tuple[TimedBatch, ...]
    timeout_ms: int = 10_000
    repeat_until_ms: int = 0  # as in ``PublishLater``

    @override
    def check(self) -> None:
        check_range("the length of the token", len(self.token), TOKEN_BYTES, TOKEN_BYTES)
        check_range("the number of batches and timers", len(self.batches), 1, BATCHES_MAX)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        for batch in self.batches:
            batch.check()
        names = [(one.topic, one.partition, one.timer_name) for one in self.batches if one.timer_name]
        if len(set(names)) < len(names):
            raise CorgiError("invalid-argument", "two messages of a transaction have the same timer_id")

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([batch.length for batch in self.batches], payload)


class StoredBatch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The ``offset`` of a batch, or else its ``timer`` id and ``due_ms``. A repeated request gets no offset."""

    offset: Offset
    timer: bytes = b""
    due_ms: int = -1


class PublishTogetherReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The result of each batch, and their common log time."""

    TYPE: ClassVar[int] = 478
    error: int
    message: str = ""
    batches: tuple[StoredBatch, ...] = ()
    timestamp_ms: int = -1
