"""Requests for the pages of a consumer group's cursor (``base/topics/cursor_pages``)."""

from typing import ClassVar, override

from corgi.base.ids import TopicId
from corgi.base.topics.cursor_pages import PAGE_BYTES_MAX
from corgi.wire.group_bounds import SLICES_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, check_name, check_partition, check_range, check_text


class StoreCursorPage(WireRequest, frozen=True, array_like=True, gc=False):
    """Stores a page for the cursor's next checkpoint. With ``is_copy``, it needs the permissions of a mirror."""

    TYPE: ClassVar[int] = 366
    group: str
    topic: TopicId
    partition: int
    slice: int
    owner_epoch: int
    page: bytes
    is_copy: bool = False
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_cursor(self)
        check_range("owner epoch", self.owner_epoch, 0, I64)
        check_range("the size of a page", len(self.page), 1, PAGE_BYTES_MAX)


class StoreCursorPageReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 494
    error: int
    message: str = ""


class ReadCursorPage(WireRequest, frozen=True, array_like=True, gc=False):
    """Reads a page of a cursor, linearizably."""

    TYPE: ClassVar[int] = 367
    group: str
    topic: TopicId
    partition: int
    slice: int
    name: str
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_cursor(self)
        check_text("the name of a page", self.name)


class ReadCursorPageReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``page`` is empty if the cursor has none with this name."""

    TYPE: ClassVar[int] = 495
    error: int
    message: str = ""
    page: bytes = b""


def _check_cursor(request: StoreCursorPage | ReadCursorPage) -> None:
    check_name("group", request.group)
    check_partition(request.topic, request.partition)
    check_range("slice", request.slice, 0, SLICES_MAX - 1)
    check_range("timeout_ms", request.timeout_ms, 1, TIMEOUT_MS_MAX)
