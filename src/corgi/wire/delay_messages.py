"""Requests and replies for delayed messages. docs/internals/protocol.md describes how they are used."""

from typing import ClassVar, override

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.origin_headers import without_key
from corgi.wire.delay_bounds import DUE_MS_MAX, ID_BYTES_MAX, LISTED_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_batches, check_partition, check_range


class PublishLater(WireRequest, frozen=True, array_like=True, gc=False):
    """Store the batch in the payload, and publish it to this partition when it is due.

    The due time is ``due_ms`` since 1970 or, if that is -1, ``delay_ms`` from now. The client chooses ``id``, and may
    repeat a request with the same id. ``not_before_ms`` is the due time of the client's previous message with this
    delay, and compensates for differences between the nodes' clocks. ``after`` is ignored, and only keeps its position.
    """

    TYPE: ClassVar[int] = 39
    id: bytes
    topic: TopicId
    partition: int
    length: int
    due_ms: int = -1
    delay_ms: int = 0
    timeout_ms: int = 10_000
    after: bytes = b""
    not_before_ms: int = 0
    repeat_until_ms: int = 0  # in a late retry: the cluster's time until which it knows the first attempt

    @override
    def check(self) -> None:
        _check_timer_id(self.id)
        check_partition(self.topic, self.partition)
        check_range("due_ms", self.due_ms, -1, DUE_MS_MAX)
        check_range("not_before_ms", self.not_before_ms, 0, DUE_MS_MAX)
        check_range("delay_ms", self.delay_ms, 0, DUE_MS_MAX // 2)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([self.length], payload)


class PublishLaterReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``due_ms`` is the time at which the message will be published."""

    TYPE: ClassVar[int] = 167
    error: int
    message: str = ""
    due_ms: int = -1


class CancelTimer(WireRequest, frozen=True, array_like=True, gc=False):
    """Cancel a timer. Fails with "timer-over" if it has fired, or was cancelled more than a minute ago.

    A name can be used again, so a named timer takes two requests. One with ``find`` changes nothing and returns the
    timer's offset. The second has that ``offset``, so that a late copy of it cannot cancel a successor.
    ``audited`` is ignored.
    """

    TYPE: ClassVar[int] = 40
    id: bytes
    topic: TopicId
    partition: int
    timeout_ms: int = 10_000
    find: bool = False
    offset: int = -1
    audited: bool = False

    @override
    def check(self) -> None:
        _check_timer_id(self.id)
        check_range("offset", self.offset, -1, 2**63 - 1)
        check_partition(self.topic, self.partition)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)


class CancelTimerReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 168
    error: int
    message: str = ""
    offset: int = -1


class ListTimers(WireRequest, frozen=True, array_like=True, gc=False):
    """List the next ``most`` timers of these topics (None: of all topics). The read is linearizable.

    ``after`` requests a page: it is empty for the first one, and otherwise the ``position`` of the last timer seen.
    """

    TYPE: ClassVar[int] = 41
    topics: tuple[TopicId, ...] | None = None
    most: int = 100
    timeout_ms: int = 10_000
    after: bytes | None = None

    @override
    def check(self) -> None:
        check_range("limit", self.most, 1, LISTED_MAX)
        check_range("the length of after", len(self.after or b""), 0, 2 * ID_BYTES_MAX)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)


class TimerInfo(WireMessage, frozen=True, array_like=True, gc=False):
    id: bytes
    topic: TopicId
    partition: int
    due_ms: int
    position: bytes = b""  # only in pages, which are ordered by it


class ListTimersReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``total`` counts all matching timers; ``timers`` are the next ones, in order of their due times."""

    TYPE: ClassVar[int] = 169
    error: int
    message: str = ""
    total: int = 0
    timers: tuple[TimerInfo, ...] = ()


def _check_timer_id(id_: bytes) -> None:
    if not 1 <= len(without_key(id_)) <= ID_BYTES_MAX:
        raise CorgiError("invalid-argument", f"a timer id must have 1 to {ID_BYTES_MAX} bytes, not {len(id_)}")
