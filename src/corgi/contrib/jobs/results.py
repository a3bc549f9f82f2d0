"""Task results: the newest value of each key in a compacted topic.

Each value carries its own expiry time, which readers check. The topic's retention only frees the space. It is raised
if an application keeps results longer, and never lowered, because other applications may share the topic.
"""

import logging
import time
from collections.abc import Sequence
from typing import Any

from corgi import Corgi, CorgiError, Message
from corgi._internal import publish_first
from corgi.base.jobs.job_headers import FOLLOW_UP
from corgi.contrib.jobs.connection import publish_timeout_s
from corgi.contrib.jobs.topics import creating, ensure_topic
from corgi.contrib.jobs.workers import current_task

logger = logging.getLogger("corgi.jobs")
EXPIRES_AT = "expires-at"  # the header with a value's expiry time, in milliseconds since 1970
NO_LIMIT = -1
Items = Sequence[tuple[bytes, bytes]]


class ResultStore:
    """A key-value store in one topic, which is created on first use.

    Args:
        topic: The topic.
        expires_s: How long a value is kept by default. None keeps it until it is deleted.
        compact: Whether superseded values may be deleted. Without compaction, `changes` returns every value of a key.
        follows: Whether every write continues accepted work, so that a full disk takes it. A running task's always do.
    """

    def __init__(self, topic: str, expires_s: float | None, *, compact: bool = True, follows: bool = False) -> None:
        self.topic = topic
        self._follows = follows
        self._expires_s = expires_s or None
        self._settings: dict[str, Any] = {"cleanup": "compact,delete"} if compact else {"queues": True}
        self._checked_ms = 0  # the longest retention that the topic was checked for

    async def put(self, mq: Corgi, key: str | bytes, value: bytes, *, expires_s: float | None = None) -> int:
        """Store a value durably and return its offset. `expires_s` overrides the store's default."""
        headers = await self.headers_for(mq, expires_s)
        receipt = await creating(
            lambda: mq.publish(self.topic, value, key=key, headers=headers, timeout=publish_timeout_s()),
            lambda: self.create(mq, expires_s),
        )
        return receipt.offset

    async def put_many(self, mq: Corgi, items: Items, *, expires_s: float | None) -> set[int]:
        """Store keys and values durably. Return the indexes of the items that have failed, or are in doubt."""
        headers = tuple(await self.headers_for(mq, expires_s) or ())
        messages = [Message(key=key, value=value, headers=headers) for key, value in items]
        return set((await mq.publish_many(self.topic, messages, return_errors=True)).errors)

    async def put_many_new(self, mq: Corgi, items: Items, *, expires_s: float | None) -> set[int]:
        """Like `put_many`, but an item also fails if its key may have a value. The values must be final."""
        return await publish_first(mq.topics, self.topic, items, await self.headers_for(mq, expires_s) or ())

    async def add(self, mq: Corgi, key: str | bytes, value: bytes, *, expires_s: float | None = None) -> bytes | None:
        """Like `put`, unless the key has a value; then return that. The read and the write are not atomic."""
        stored = await self.get(mq, key)
        if stored is None:
            await self.put(mq, key, value, expires_s=expires_s)
        return stored

    async def add_new(self, mq: Corgi, key: bytes, value: bytes) -> bytes | None:
        """Like `add`, in one request if the key is new.

        If this raises, the value may still be stored after a later one. So it must be a value that is final.
        """
        has_failed = await self.put_many_new(mq, [(key, value)], expires_s=None)
        return await self.add(mq, key, value) if has_failed else None

    async def headers_for(self, mq: Corgi, expires_s: float | None) -> list[tuple[str, bytes]] | None:
        """Return the headers of a new value, once the topic keeps values for that long."""
        expires_s = expires_s or self._expires_s
        wanted_ms = _retention_ms(expires_s)
        if not _covers(self._checked_ms, wanted_ms):
            await self._ensure(mq, wanted_ms)
        return [*(expiry_headers(expires_s) or ()), *self._marks()] or None

    def _marks(self) -> list[tuple[str, bytes]]:
        return [FOLLOW_UP] if self._follows or current_task.get() is not None else []

    async def get(self, mq: Corgi, key: str | bytes, *, wait_s: float | None = None) -> bytes | None:
        """Return the newest value of a key, or None. With `wait_s`, wait that long for the key to be written."""
        message = await self.newest(mq, key, wait_s=wait_s)
        return None if message is None else live_value(message)

    async def newest(self, mq: Corgi, key: str | bytes, *, wait_s: float | None = None) -> Message[bytes] | None:
        """Like `get`, but return the record, even if it has expired."""
        return await creating(lambda: mq.get(self.topic, key, wait=wait_s), lambda: self.create(mq))

    async def changes(
        self, mq: Corgi, key: str | bytes, after: int = -1, *, wait_s: float | None = None
    ) -> Sequence[Message[bytes]]:
        """Return the next records of a key after an offset, oldest first. Read each with `live_value`.

        With `wait_s`, wait that long for the first record.
        """
        return await creating(lambda: mq.history(self.topic, key, after=after, wait=wait_s), lambda: self.create(mq))

    async def delete(self, mq: Corgi, key: str | bytes, *, timeout_s: float | None = None) -> None:
        """Delete a key's value, if it has one. `timeout_s` overrides the client's `publish_timeout`."""
        await creating(
            lambda: mq.publish(self.topic, None, key=key, headers=self._marks(), timeout=timeout_s),
            lambda: self.create(mq),
        )

    async def create(self, mq: Corgi, expires_s: float | None = None) -> None:
        """Create the topic, unless it exists. `expires_s` overrides the store's default."""
        await self._ensure(mq, _retention_ms(expires_s or self._expires_s))

    async def _ensure(self, mq: Corgi, wanted_ms: int) -> None:
        topic = await ensure_topic(mq, self.topic, retention_ms=wanted_ms, **self._settings)
        retention_ms = int(topic.config.get("retention_ms", NO_LIMIT))
        if not _covers(retention_ms, wanted_ms):
            try:
                await mq.topics.alter(self.topic, retention_ms=wanted_ms)
            except CorgiError as error:
                if error.retryable:
                    raise
                logger.warning(
                    "the topic %s deletes results after %d ms, before they expire (%s); "
                    "run: corgi topic alter %s --config retention_ms=%d",
                    self.topic, retention_ms, error.message, self.topic, wanted_ms,
                )  # fmt: skip
        self._checked_ms = wanted_ms


def expiry_headers(expires_s: float | None) -> list[tuple[str, bytes]] | None:
    """Return the headers of a value that expires after this time."""
    return [(EXPIRES_AT, b"%d" % (time.time() * 1000 + _retention_ms(expires_s)))] if expires_s else None


def live_value(message: Message[bytes]) -> bytes | None:
    """Return the value of a record, or None if it is a deletion or has expired."""
    expires_at = message.header(EXPIRES_AT)
    if expires_at is not None and expires_at.isdigit() and int(expires_at[:20]) <= time.time() * 1000:
        return None
    return message.value


def _retention_ms(expires_s: float | None) -> int:
    return NO_LIMIT if expires_s is None else max(1, int(expires_s * 1000))


def _covers(retention_ms: int, wanted_ms: int) -> bool:
    return retention_ms == NO_LIMIT or NO_LIMIT != wanted_ms <= retention_ms
