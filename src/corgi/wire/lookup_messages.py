"""The requests that read the messages of one key, and that store its first one."""

from typing import ClassVar, override

import msgspec

from corgi.base.ids import TopicId
from corgi.base.limits import GROUPS_MAX, PARTITIONS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.queue_bounds import KEY_BYTES_MAX
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, check_batches, check_count, check_partition, check_range

HISTORY_MAX = 10_000  # messages in one reply
WAIT_MS_MAX = 30_000
TRANSACTION_WAIT_S = 2.0  # of one request; its client then asks again


class LookUpKey(WireRequest, frozen=True, array_like=True, gc=False):
    """Reads committed messages of a key with offsets above ``after``. The read is linearizable.

    Attributes:
        limit: How many of the oldest messages to return. 0 returns the newest one, unless it has no value.
        wait_ms: How long to wait if there is nothing to return.
        everywhere: Also search the other partitions of a compacted topic without queues.
        groups: With ``everywhere``, search only in these Paxos groups, and always reply with places.
        seen: The partitions and offsets of the last reply's places. The wait is for a change of those.
        after_transactions: First wait for the open transactions that have a newer message of the key.
    """

    TYPE: ClassVar[int] = 63
    topic: TopicId
    partition: int
    key: bytes
    after: int = -1
    limit: int = 0
    wait_ms: int = 0
    timeout_ms: int = 10_000
    everywhere: bool = False
    groups: tuple[int, ...] = ()
    seen: tuple[tuple[int, int], ...] | None = None
    after_transactions: bool = False

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of the key", len(self.key), 0, KEY_BYTES_MAX)
        check_range("after", self.after, -1, I64 - 1)
        check_range("limit", self.limit, 0, HISTORY_MAX)
        check_range("wait_ms", self.wait_ms, 0, WAIT_MS_MAX)
        check_count("groups", len(self.groups), GROUPS_MAX)
        check_count("places", len(self.seen or ()), PARTITIONS_MAX)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)


class KeyRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    offset: int
    timestamp: int
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]


class KeyPlace(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key's last message in one partition. ``is_left_behind``: the topic may have grown, and moved the key away."""

    partition: int
    last: KeyRecord
    is_left_behind: bool = False


class LookUpKeyReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The payload is a msgpack array of ``KeyRecord``.

    Attributes:
        more: The reply's size limit cut it short.
        in_transaction: A transaction of ``after_transactions`` is still open, so the client must ask again.
        has_places: The key may be outside its partition, and the payload is an array of ``KeyPlace`` instead.
        missing: The Paxos groups that this node could not search, each with one of its partitions.
        tombstones_since_ms: Searched partitions without a place may have dropped tombstones from before this time.
    """

    TYPE: ClassVar[int] = 191
    error: int
    message: str = ""
    more: bool = False
    in_transaction: bool = False
    has_places: bool = False
    missing: tuple[tuple[int, int], ...] = ()
    tombstones_since_ms: int = -1


class PublishFirst(WireRequest, frozen=True, array_like=True, gc=False):
    """Stores the messages in the payload, if the leader can tell at once that none of their keys has had one."""

    TYPE: ClassVar[int] = 360
    MESSAGES_MAX: ClassVar[int] = 64
    topic: TopicId
    partition: int
    length: int
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([self.length], payload)


class PublishFirstReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 488
    error: int
    message: str = ""
