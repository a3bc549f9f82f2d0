"""Polls: single requests that wait for messages of a topic with queues, and give them timed leases."""

from typing import ClassVar, override

from corgi.base.ids import Offset, TopicId
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.queue_bounds import LEASE_MS_MAX
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, check_partition, check_range

POLLED_MAX = 500  # messages of one poll


class Poll(WireRequest, frozen=True, array_like=True, gc=False):
    """Leases messages of a partition. Several may have the same key, and are then in order.

    Attributes:
        call: Identifies the request on its connection, for EndPoll.
        holder: Names the leases in receipts. If it has leases already, those are renewed and returned instead, so the
            request may be repeated.
        limit: The maximum number of new messages. With 0, the request only renews.
        wait_ms: How long to wait for a message. With 0, an empty reply is sent only after a barrier.
        unordered: If the consumer group's ``key_concurrency`` is 1, lift that limit first.
        attempts: If not 0, lease one message of each ordered key, and dead-letter a message after this many attempts.
    """

    TYPE: ClassVar[int] = 70
    topic: TopicId
    partition: int
    group: str
    call: int
    holder: str
    limit: int
    lease_ms: int
    wait_ms: int = 0
    unordered: bool = False
    attempts: int = 0

    @override
    def check(self) -> None:
        _check_call(self)
        check_range("limit", self.limit, 0, POLLED_MAX)
        check_range("attempts", self.attempts, 0, I64)
        check_range("lease_ms", self.lease_ms, 0, LEASE_MS_MAX)
        check_range("wait_ms", self.wait_ms, 0, TIMEOUT_MS_MAX)


class PollReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The payload has batches of these ``lengths``. Only the records in ``leased``, as (offset, attempt), count."""

    TYPE: ClassVar[int] = 198
    error: int
    message: str = ""
    lengths: tuple[int, ...] = ()
    leased: tuple[tuple[Offset, int], ...] = ()
    resets: int = 0


class EndPoll(WireRequest, frozen=True, array_like=True, gc=False):
    """Ends a waiting poll. The leases of ``holder``, unless that is empty, end too and count as no attempt."""

    TYPE: ClassVar[int] = 71
    topic: TopicId
    partition: int
    group: str
    call: int
    holder: str = ""

    @override
    def check(self) -> None:
        _check_call(self)


class EndPollReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 199
    error: int
    message: str = ""


def _check_call(message: EndPoll | Poll) -> None:
    check_partition(message.topic, message.partition)
    check_range("the length of a consumer group's name", len(message.group), 1, NAME_CHARS_MAX)
    check_range("the length of a holder's name", len(message.holder), int(isinstance(message, Poll)), NAME_CHARS_MAX)
    check_range("call", message.call, 0, I64)
