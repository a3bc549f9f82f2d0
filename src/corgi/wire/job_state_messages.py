"""The requests with which a mirror reads and writes job state (``base.mirroring.job_state``)."""

from typing import ClassVar, override

from corgi.base.ids import TopicId
from corgi.base.mirroring.mirrors import ENTRIES_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_partition, check_range

PARTITIONS_MAX = 20_000  # of one Paxos group


class ReadJobState(WireRequest, frozen=True, array_like=True, gc=False):
    """Reads the changes of job state in one Paxos group since the reply with ``token``, or the rest of them.

    Attributes:
        fresh: Those of the ``partitions`` whose whole job state is wanted.
        confirm: Read linearizably. The first request always does.
        keep: Topic, partition and the offset from which on the reader still needs the messages, even settled ones.
    """

    TYPE: ClassVar[int] = 92
    group: int
    partitions: tuple[tuple[TopicId, int], ...]
    fresh: tuple[tuple[TopicId, int], ...] = ()
    token: int = 0
    confirm: bool = False
    timeout_ms: int = 10_000
    keep: tuple[tuple[TopicId, int, int], ...] = ()

    @override
    def check(self) -> None:
        check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)
        check_range("group", self.group, 0, 2**16 - 1)
        check_range("number of partitions", len(self.partitions), 0, PARTITIONS_MAX)
        check_range("number of fresh partitions", len(self.fresh), 0, len(self.partitions))
        check_range("number of kept partitions", len(self.keep), 0, len(self.partitions))
        for topic, partition in self.partitions:
            check_partition(topic, partition)


class ReadJobStateReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The payload is a msgpack list of (topic, partition, item).

    Attributes:
        more: The next request returns further changes of the same reading.
        restarted: The token was unknown, so only the fresh partitions have items.
        ends: The end offset of each partition, or -1 if it is not open in this Paxos group.
        topics_version: In Paxos group 0, a number that grows whenever a topic is created or changed.
    """

    TYPE: ClassVar[int] = 220
    error: int
    message: str = ""
    token: int = 0
    more: bool = False
    restarted: bool = False
    ends: tuple[int, ...] = ()
    topics_version: int = 0


class WriteJobState(WireRequest, frozen=True, array_like=True, gc=False):
    """Changes mirrored partitions of one Paxos group. The payload is a msgpack list with a ``JobEntry`` for each."""

    TYPE: ClassVar[int] = 93
    REPLY_TYPE: ClassVar[int] = 218  # WriteMirrorReply
    partitions: tuple[tuple[TopicId, int], ...]
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)
        check_range("number of partitions", len(self.partitions), 1, ENTRIES_MAX)
        for topic, partition in self.partitions:
            check_partition(topic, partition)

    @override
    def check_payload(self, payload: memoryview) -> None:
        """Accept any payload, because the handler decodes it."""
