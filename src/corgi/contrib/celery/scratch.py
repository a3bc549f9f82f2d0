"""A topic for records that are needed until their user discards them, however long that takes.

Retention only removes what has been abandoned, such as the results of a chord whose tasks were purged. Everything in
this module runs in the client's thread.
"""

import logging
from collections.abc import AsyncIterator
from typing import Any

from corgi import Corgi, CorgiError, Message
from corgi._internal import group_warnings_to
from corgi.base.jobs.job_headers import FOLLOW_UP
from corgi.contrib import jobs

logger = logging.getLogger("corgi.celery")
ABANDONED_S = 30 * 86_400
NO_LIMIT = -1


class Scratch:
    """Lists of records by key, in a topic that is created on first use.

    Args:
        topic: The topic.
        kept_s: How long a record that is never discarded is kept. None keeps it indefinitely.
        follows: Whether the records continue accepted work, so that a full disk takes them.
    """

    def __init__(self, topic: str, kept_s: float | None = ABANDONED_S, *, follows: bool = False) -> None:
        self.topic = topic
        self._headers = [FOLLOW_UP] if follows else None
        self._retention_ms = NO_LIMIT if kept_s is None else int(kept_s * 1000)
        self._checked = False

    async def append(self, mq: Corgi, key: str, value: bytes) -> int:
        """Store a record durably, and return its offset."""
        if not self._checked:
            await self._ensure(mq)
        receipt = await jobs.creating(
            lambda: mq.publish(self.topic, value, key=key, headers=self._headers), lambda: self._ensure(mq)
        )
        return receipt.offset

    async def read(
        self, mq: Corgi, key: str, after: int = -1, until: int | None = None
    ) -> AsyncIterator[Message[bytes]]:
        """Yield the records of a key above an offset, at least up to the offset `until`, or all of them."""
        while (until is None or after < until) and (messages := await self._page(mq, key, after)):
            for message in messages:
                yield message
            after = messages[-1].offset

    async def discard(self, mq: Corgi, key: str, until: int | None = None) -> None:
        """Free the space of a key's records, up to an offset. If that fails, retention frees it later."""
        try:
            with group_warnings_to(None):
                await mq.queues.purge(self.topic, key, group=jobs.GROUP, until=until)
        except CorgiError as error:
            logger.warning("the records of %s stay in the topic %s until they expire: %s", key, self.topic, error)

    async def _page(self, mq: Corgi, key: str, after: int) -> list[Message[bytes]]:
        return await jobs.creating(lambda: mq.history(self.topic, key, after=after), lambda: self._ensure(mq))

    async def _ensure(self, mq: Corgi) -> None:
        """Create the topic, or change one that would delete records too early, as those of release 0.3.0 do."""
        settings: dict[str, Any] = {
            "cleanup": "settled",
            "cleanup_groups": [jobs.GROUP],
            "retention_ms": self._retention_ms,
        }
        topic = await jobs.ensure_topic(mq, self.topic, queues=True, **settings)
        retention_ms = int(topic.config.get("retention_ms", NO_LIMIT))
        if retention_ms != NO_LIMIT and not retention_ms >= self._retention_ms != NO_LIMIT:
            try:
                await mq.topics.alter(self.topic, **settings)
            except CorgiError as error:
                if jobs.is_transient(error):
                    raise
                logger.warning(
                    "the topic %s deletes records after %d ms, even if they are still needed (%s); run: "
                    "corgi topic alter %s --config cleanup=settled --config cleanup_groups=%s --config retention_ms=%d",
                    self.topic, retention_ms, error.message, self.topic, jobs.GROUP, self._retention_ms,
                )  # fmt: skip
        self._checked = True
