"""The request that sets or removes a consumer group's filter. Clients read filters from the topic's settings."""

from typing import ClassVar, override

from corgi.base.errors import CorgiError
from corgi.base.topics.filters import parse_filter
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_range, check_text


class SetFilter(WireRequest, frozen=True, array_like=True, gc=False):
    """``filter`` is JSON text, or None to remove the filter."""

    TYPE: ClassVar[int] = 310
    group: str
    topic: str
    filter: str | None
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        if not 1 <= len(self.group) <= NAME_CHARS_MAX:
            raise CorgiError("invalid-argument", f"a group name must have 1 to {NAME_CHARS_MAX} characters")
        check_text("topic name", self.topic)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        if self.filter is not None:
            check_text("the filter", self.filter)
            parse_filter(self.filter)


class SetFilterReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 438
    error: int
    message: str = ""
