"""Requests and replies for message traces."""

from __future__ import annotations

from typing import ClassVar

from corgi.base.ids import Offset, TopicId
from corgi.base.trace_records import CommitDetail, FailedAttempt
from corgi.wire.messages import WireMessage

HeaderFilter = tuple[str, bytes]  # a header name, and bytes that its value contains
EventRecord = tuple[int, bytes, bytes | None]  # the timestamp, key and value of a record in `__checkpoints`


class FindTogether(WireMessage, frozen=True, array_like=True, gc=False):
    """Find the batches that were stored atomically with a message. The SDK of 0.2.0 assembles traces with it."""

    TYPE: ClassVar[int] = 43
    topic: TopicId
    partition: int
    offset: Offset


class FindTogetherReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``places`` has the topic, partition, first offset and message count of each batch.

    ``node`` is the node that received the message (0 if unknown), and ``by`` is the name of its producer.
    """

    TYPE: ClassVar[int] = 171
    error: int
    message: str = ""
    places: tuple[tuple[TopicId, int, Offset, int], ...] = ()
    node: int = 0
    by: str = ""


class FindMessages(WireMessage, frozen=True, array_like=True, gc=False):
    """Find the last ``limit`` matching messages of a partition with ``since_ms <= timestamp < until_ms``.

    ``until_ms`` -1 means no end. ``before`` continues a search from the ``resume`` of the previous reply. With
    ``timers``, the partition's pending and cancelled timers are searched instead, by the time they were scheduled.
    ``timer`` selects one timer by its ID, whatever its state.
    """

    TYPE: ClassVar[int] = 60
    topic: TopicId
    partition: int
    limit: int
    key: bytes | None = None
    header: HeaderFilter | None = None
    since_ms: int = 0
    until_ms: int = -1
    before: int = -1
    timers: bool = False
    timer: bytes | None = None
    timeout_ms: int = 10_000


class EventInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """One event of a trace; see ``corgi.TraceEvent``. ``places`` has topic names, partitions and offsets."""

    timestamp: int
    kind: str
    group: str = ""
    by: str = ""
    attempt: int = 0
    text: str = ""
    again: int = 0
    places: tuple[tuple[str, int, int], ...] = ()
    node: int = 0


class RecordInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """The content of a traced message."""

    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]


class TraceInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """The trace of one message. ``record`` is None if the message was deleted.

    ``history_start_ms`` is 0 if the history is complete. A message that is still a timer has offset -1 and a ``timer``.
    """

    offset: int
    record: RecordInfo | None
    events: tuple[EventInfo, ...]
    history_start_ms: int = 0
    timer: bytes = b""


class FindMessagesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``found`` has the offset and timestamp of each message, last first. ``timers`` has the traces of timers.

    ``resume`` is -1 when the search is complete. Otherwise it is the ``before`` of the next request.
    """

    TYPE: ClassVar[int] = 188
    error: int
    message: str = ""
    found: tuple[tuple[Offset, int], ...] = ()
    timers: tuple[TraceInfo, ...] = ()
    resume: int = -1


class TraceMessages(WireMessage, frozen=True, array_like=True, gc=False):
    """Assemble the traces of messages of one partition. ``offsets`` are in ascending order."""

    TYPE: ClassVar[int] = 61
    topic: TopicId
    partition: int
    offsets: tuple[Offset, ...]
    timeout_ms: int = 10_000


class TraceMessagesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """One trace per offset, in order. A reply that would be too large has only the first traces, at least one."""

    TYPE: ClassVar[int] = 189
    error: int
    message: str = ""
    traces: tuple[TraceInfo, ...] = ()


class RecordTrace(WireMessage, frozen=True, array_like=True, gc=False):
    """Record failed attempts, or the detail of a commit made by a transaction. ``id`` identifies repeated requests."""

    TYPE: ClassVar[int] = 62
    id: str
    group: str
    by: str
    topic: TopicId
    partition: int
    failures: tuple[FailedAttempt, ...] = ()
    commit: CommitDetail | None = None
    slice: int = 0
    timeout_ms: int = 10_000


class RecordTraceReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 190
    error: int
    message: str = ""


class ReadEvents(WireMessage, frozen=True, array_like=True, gc=False):
    """Read the records that the user may see in one partition of `__checkpoints`.

    ``cursor`` is that of the previous reply. Without a valid one, reading starts at ``since_ms``, or at the end if that
    is -1. It then stops at the current end, unless ``follow`` is set.
    """

    TYPE: ClassVar[int] = 111
    partition: int
    since_ms: int = 0
    cursor: bytes = b""
    follow: bool = False


class ReadEventsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``cursor`` is empty once reading is complete."""

    TYPE: ClassVar[int] = 239
    error: int
    message: str = ""
    records: tuple[EventRecord, ...] = ()
    cursor: bytes = b""
