"""The requests that read the messages of one key, and that store its first one."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from corgi.base.ids import TopicId
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.queue_bounds import KEY_BYTES_MAX
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, check_batches, check_partition, check_range

HISTORY_MAX = 10_000  # messages in one reply
WAIT_MS_MAX = 30_000


class LookUpKey(WireRequest, frozen=True, array_like=True, gc=False):
    """Reads committed messages of a key with offsets above ``after``. The read is linearizable.

    Attributes:
        limit: How many of the oldest messages to return. 0 returns the newest one, unless it has no value.
        wait_ms: How long to wait if there is nothing to return.
    """

    TYPE: ClassVar[int] = 63
    topic: TopicId
    partition: int
    key: bytes
    after: int = -1
    limit: int = 0
    wait_ms: int = 0
    timeout_ms: int = 10_000

    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the length of the key", len(self.key), 0, KEY_BYTES_MAX)
        check_range("after", self.after, -1, I64 - 1)
        check_range("limit", self.limit, 0, HISTORY_MAX)
        check_range("wait_ms", self.wait_ms, 0, WAIT_MS_MAX)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)


class KeyRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    offset: int
    timestamp: int
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]


class LookUpKeyReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The payload is a msgpack array of ``KeyRecord``. ``more`` means that the reply's size limit cut it short."""

    TYPE: ClassVar[int] = 191
    error: int
    message: str = ""
    more: bool = False


class PublishFirst(WireRequest, frozen=True, array_like=True, gc=False):
    """Stores the one message in the payload, if the leader can tell at once that its key has had none."""

    TYPE: ClassVar[int] = 360
    topic: TopicId
    partition: int
    length: int
    timeout_ms: int = 10_000

    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)

    def check_payload(self, payload: memoryview) -> None:
        check_batches([self.length], payload)


class PublishFirstReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 488
    error: int
    message: str = ""
