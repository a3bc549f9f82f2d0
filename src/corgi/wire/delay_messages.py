"""Requests and replies for delayed messages. docs/internals/protocol.md describes how they are used."""

from __future__ import annotations

from typing import ClassVar

from corgi.base.ids import TopicId
from corgi.wire.messages import WireMessage


class PublishLater(WireMessage, frozen=True, array_like=True, gc=False):
    """Store the batch in the payload, and publish it to this partition when it is due.

    The due time is ``due_ms`` since 1970 or, if that is -1, ``delay_ms`` from now. The client chooses ``id``, and may
    repeat a request with the same id. ``after`` names a timer that must be stored first. ``not_before_ms`` is the due
    time of the client's previous message with this delay, and compensates for differences between the nodes' clocks.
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


class PublishLaterReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``due_ms`` is the time at which the message will be published."""

    TYPE: ClassVar[int] = 167
    error: int
    message: str = ""
    due_ms: int = -1


class CancelTimer(WireMessage, frozen=True, array_like=True, gc=False):
    """Cancel a timer. Fails with "timer-over" if it has fired, or was cancelled more than a minute ago.

    A name can be used again, so a named timer takes two requests. One with ``find`` changes nothing and returns the
    timer's offset. The second has that ``offset``, so that a late copy of it cannot cancel a successor.
    ``audited`` marks an operator's request, which is recorded in the audit log.
    """

    TYPE: ClassVar[int] = 40
    id: bytes
    topic: TopicId
    partition: int
    timeout_ms: int = 10_000
    find: bool = False
    offset: int = -1
    audited: bool = False


class CancelTimerReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 168
    error: int
    message: str = ""
    offset: int = -1


class ListTimers(WireMessage, frozen=True, array_like=True, gc=False):
    """List the next ``most`` timers of these topics (None: of all topics). The read is linearizable.

    ``after`` requests a page: it is empty for the first one, and otherwise the ``position`` of the last timer seen.
    """

    TYPE: ClassVar[int] = 41
    topics: tuple[TopicId, ...] | None = None
    most: int = 100
    timeout_ms: int = 10_000
    after: bytes | None = None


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
