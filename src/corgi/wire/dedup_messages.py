"""The requests that publish a message unless its deduplication ID or timer name is in use, and that free an ID.

Concurrent publishes of these kinds, and concurrent delayed ones, share a request.
"""

from typing import ClassVar, override

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.origin_headers import TIMER_NAME_BYTES_MAX
from corgi.wire.delay_bounds import DUE_MS_MAX
from corgi.wire.delay_messages import PublishLater
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_batches, check_partition, check_range

DEDUP_ID_BYTES_MAX = 256
WINDOW_MS_MAX = 30 * 86_400_000
TOKEN_BYTES = 12
GROUPS_MAX = 1_000
GATHERED_MAX = 256  # publishes in one request, which a node handles in one event loop iteration
GATHERED_BYTES = 128 * 1024  # they are stored as one batch


class PublishOnce(WireRequest, frozen=True, array_like=True, gc=False):
    """Publishes the batch in the payload, now or later. It may be repeated with the same ``token``.

    Attributes:
        token: Random, and the same for all attempts of one call. It is the id of a timer without a name.
        dedup_id: Refuses other calls with this ID in this partition for ``window_ms``. If the batch is one uncompressed
            message with the ID in its header `corgi-dedup-id`, it refuses only calls with the same key.
        due_ms: The due time of a delayed message. If it is -1, ``delay_ms`` applies, unless that is -1 too.
        timer_name: Refuses other calls with this name in this partition while the timer is pending.
        settled_for: If set, these ``cleanup_groups`` and all undeclared groups do not get the message.
        unique: The message is a job whose header `corgi-unique` refuses other calls until it has ended.
    """

    TYPE: ClassVar[int] = 108
    token: bytes
    topic: TopicId
    partition: int
    length: int
    dedup_id: bytes = b""
    window_ms: int = 0
    due_ms: int = -1
    delay_ms: int = -1
    timer_name: bytes = b""
    timeout_ms: int = 10_000
    repeat_until_ms: int = 0  # as in ``PublishLater``
    settled_for: tuple[str, ...] | None = None
    unique: bool = False
    not_before_ms: int = 0  # as in ``PublishLater``

    @property
    def is_delayed(self) -> bool:
        return self.due_ms >= 0 or self.delay_ms >= 0

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of the token", len(self.token), TOKEN_BYTES, TOKEN_BYTES)
        check_range("the length of dedup_id", len(self.dedup_id), 0, DEDUP_ID_BYTES_MAX)
        check_range("the length of timer_name", len(self.timer_name), 0, TIMER_NAME_BYTES_MAX)
        check_range("window_ms", self.window_ms, 0, WINDOW_MS_MAX if self.dedup_id else 0)
        check_range("due_ms", self.due_ms, -1, DUE_MS_MAX)
        check_range("not_before_ms", self.not_before_ms, 0, DUE_MS_MAX)
        check_range("delay_ms", self.delay_ms, -1, DUE_MS_MAX // 2)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        check_range("the length of settled_for", len(self.settled_for or ()), 0, GROUPS_MAX)
        if self.settled_for is not None and self.is_delayed:
            raise CorgiError("invalid-argument", "settled_for cannot be combined with a delay")
        if self.unique and (self.dedup_id or self.timer_name or self.settled_for is not None):
            raise CorgiError("invalid-argument", "unique cannot be combined with dedup_id, timer_name or settled_for")
        if self.timer_name and (self.dedup_id or not self.is_delayed):
            raise CorgiError("invalid-argument", "timer_name needs a delay, and cannot be combined with dedup_id")

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([self.length], payload)


class PublishOnceReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The result of the first publish: its ``offset``, or else the ``timer`` id and ``due_ms``.

    ``token`` is that publish's token. It is empty if a timer's name was in use. It and ``timer`` are zeros for a job
    of another user (ADR 105).
    """

    TYPE: ClassVar[int] = 236
    error: int
    message: str = ""
    duplicate: bool = False
    offset: int = -1
    timestamp_ms: int = -1
    timer: bytes = b""
    due_ms: int = -1
    token: bytes = b""


class PublishEach(WireRequest, frozen=True, array_like=True, gc=False):
    """Stores all of these publishes to one partition in one command and in order, or none of them.

    The payload has their batches, each with one uncompressed message. All are delayed, or none. None may have a
    ``timer_name`` or ``settled_for``. The timeouts of this request replace theirs.
    """

    TYPE: ClassVar[int] = 356
    topic: TopicId
    partition: int
    items: tuple[PublishOnce, ...]
    timeout_ms: int = 10_000
    repeat_until_ms: int = 0

    @override
    def check(self) -> None:
        _check_items(self)
        for item in self.items:
            if item.is_delayed != self.items[0].is_delayed:
                raise CorgiError("invalid-argument", "either all items must be delayed, or none")
            if item.timer_name or item.settled_for is not None:
                raise CorgiError("invalid-argument", "an item cannot have timer_name or settled_for")

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([item.length for item in self.items], payload)


class PublishEachReply(WireMessage, frozen=True, array_like=True, gc=False):
    """A result for each item. It is None if the item is neither stored nor known to be a duplicate."""

    TYPE: ClassVar[int] = 484
    error: int
    message: str = ""
    results: tuple[PublishOnceReply | None, ...] = ()


class PublishEachLater(WireRequest, frozen=True, array_like=True, gc=False):
    """Like PublishEach, for timers. An item's ``after`` is ignored, and its result has only ``due_ms``."""

    TYPE: ClassVar[int] = 357
    REPLY_TYPE: ClassVar[int] = PublishEachReply.TYPE
    topic: TopicId
    partition: int
    items: tuple[PublishLater, ...]
    timeout_ms: int = 10_000
    repeat_until_ms: int = 0

    @override
    def check(self) -> None:
        _check_items(self)

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([item.length for item in self.items], payload)


def _check_items(request: PublishEach | PublishEachLater) -> None:
    check_partition(request.topic, request.partition)
    check_range("the number of items", len(request.items), 1, GATHERED_MAX)
    check_range("the length of the items", sum([item.length for item in request.items]), 0, GATHERED_BYTES)
    check_range("timeout_ms", request.timeout_ms, 1, TIMEOUT_MS_MAX)
    for item in request.items:
        item.check()
        if item.topic != request.topic or item.partition != request.partition:
            raise CorgiError("invalid-argument", "every item must name the request's partition")


class FreeDedupId(WireRequest, frozen=True, array_like=True, gc=False):
    """Ends the window of a deduplication ID, if the publish that ``holder`` identifies still has it.

    Without a ``holder``, it changes nothing, and the reply names the present one. ``key`` is the message's key.
    """

    TYPE: ClassVar[int] = 280
    topic: TopicId
    partition: int
    dedup_id: bytes
    holder: bytes | None = None
    timeout_ms: int = 10_000
    key: bytes | None = None

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of dedup_id", len(self.dedup_id), 1, DEDUP_ID_BYTES_MAX)
        if self.holder is not None:
            check_range("the length of holder", len(self.holder), TOKEN_BYTES, TOKEN_BYTES)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)


class FreeDedupIdReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``holder`` answers a request without one. It is None if the ID is not in use."""

    TYPE: ClassVar[int] = 408
    error: int
    message: str = ""
    holder: bytes | None = None
