"""Requests and replies for message traces."""

from itertools import pairwise
from typing import ClassVar, override

from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, Offset, TopicId
from corgi.base.jobs.trace_records import FAILURES_MAX, CommitDetail, FailedAttempt
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, check_partition, check_range, check_text
from corgi.wire.trace_bounds import (
    FOUND_MAX,
    NAME_CHARACTERS_MAX,
    SLICES_MAX,
    TRACED_MAX,
    check_commit_detail,
    check_failures,
)

HeaderFilter = tuple[str, bytes]  # a header name, and bytes that its value contains
EventRecord = tuple[int, bytes, bytes | None]  # the timestamp, key and value of a record in `__checkpoints`


class FindMessages(WireRequest, frozen=True, array_like=True, gc=False):
    """Find the last ``limit`` matching messages of a partition with ``since_ms <= timestamp < until_ms``.

    ``until_ms`` -1 means no end. ``before`` continues a search from the ``resume`` of the previous reply. With
    ``timers``, the partition's pending and cancelled timers are searched instead, by the time they were scheduled.
    ``timer`` selects one timer by its ID, whatever its state.

    With ``finished_by``, only messages that this consumer group has settled are found, except those that still run or
    are recorded to have another ending than ``ending``.

    With ``sent``, a publisher searches for its own send ID, for which Write replaces Read.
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
    finished_by: str = ""
    ending: str = ""
    sent: bool = False

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("limit", self.limit, 1, FOUND_MAX)
        check_range("since_ms", self.since_ms, 0, I64)
        check_range("until_ms", self.until_ms, -1, I64)
        check_range("before", self.before, -1, I64)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        check_range("the length of finished_by", len(self.finished_by), 0, NAME_CHARS_MAX)
        if self.header is not None:
            check_text("a header name", self.header[0])


class EventInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """One event of a trace; see ``corgi.TraceEvent``. ``places`` has topic names, partitions and offsets.

    ``noted`` marks a failure that a consumer has recorded without settling the message.
    """

    timestamp: int
    kind: str
    group: str = ""
    by: str = ""
    attempt: int = 0
    text: str = ""
    again: int = 0
    places: tuple[tuple[str, int, int], ...] = ()
    node: int = 0
    traceback: str = ""
    noted: bool = False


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


class TraceMessages(WireRequest, frozen=True, array_like=True, gc=False):
    """Assemble the traces of messages of one partition. ``offsets`` are in ascending order.

    ``traceback_of`` names a consumer group, whose last "failed" event of each message then has its traceback.
    """

    TYPE: ClassVar[int] = 61
    topic: TopicId
    partition: int
    offsets: tuple[Offset, ...]
    timeout_ms: int = 10_000
    traceback_of: str = ""

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the number of offsets", len(self.offsets), 1, TRACED_MAX)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        for offset in self.offsets:
            check_range("offset", offset, 0, I64 - 1)
        if any(left >= right for left, right in pairwise(self.offsets)):
            raise CorgiError("invalid-argument", "offsets must be in ascending order")


class TraceMessagesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """One trace per offset, in order. A reply that would be too large has only the first traces, at least one."""

    TYPE: ClassVar[int] = 189
    error: int
    message: str = ""
    traces: tuple[TraceInfo, ...] = ()


class RecordTrace(WireRequest, frozen=True, array_like=True, gc=False):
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

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of id", len(self.id), 1, NAME_CHARACTERS_MAX)
        check_range("the length of group", len(self.group), 1, NAME_CHARACTERS_MAX)
        check_range("the length of by", len(self.by), 0, NAME_CHARACTERS_MAX)
        check_range("slice", self.slice, 0, SLICES_MAX - 1)
        check_range("the number of failures", len(self.failures), 0, FAILURES_MAX)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        check_failures(self.failures)
        if self.commit is not None:
            check_commit_detail(self.commit)


class RecordTraceReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 190
    error: int
    message: str = ""


class ReadEvents(WireRequest, frozen=True, array_like=True, gc=False):
    """Read the records that the user may see in one partition of `__checkpoints`.

    ``cursor`` is that of the previous reply. Without a valid one, reading starts at ``since_ms``, or at the end if that
    is -1. It then stops at the current end, unless ``follow`` is set.
    """

    TYPE: ClassVar[int] = 111
    partition: int
    since_ms: int = 0
    cursor: bytes = b""
    follow: bool = False

    @override
    def check(self) -> None:
        check_partition(CHECKPOINTS, self.partition)
        check_range("since_ms", self.since_ms, -1, I64)


class ReadEventsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``cursor`` is empty once reading is complete."""

    TYPE: ClassVar[int] = 239
    error: int
    message: str = ""
    records: tuple[EventRecord, ...] = ()
    cursor: bytes = b""
