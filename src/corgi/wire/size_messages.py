"""The request for the stored sizes of topics."""

from typing import ClassVar, override

from corgi.base.ids import GroupId, TopicId
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import TIMEOUT_MS_MAX, U32, check_count, check_range

TOPICS_MAX = 1_000  # per request


class DescribeSizes(WireRequest, frozen=True, array_like=True, gc=False):
    """Asks a replica of a Paxos group for the size of each topic's partitions in that group."""

    TYPE: ClassVar[int] = 340
    group: GroupId
    topics: tuple[TopicId, ...]
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("group", self.group, 0, U32)
        check_count("topics", len(self.topics), TOPICS_MAX)
        for topic in self.topics:
            check_range("topic id", topic, 0, U32)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)


class DescribeSizesReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 468
    error: int
    message: str = ""
    sizes: tuple[tuple[int, int], ...] = ()  # for each topic, in order: the bytes on disk and in objects
