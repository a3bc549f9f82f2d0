"""Topics that are created on first use. A topic that exists keeps its settings, so operators can create it first."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from corgi import Corgi, CorgiError, TopicDescription
from corgi.contrib.jobs.names import GROUP
from corgi.integration import BATCH_BYTES_MAX

T = TypeVar("T")
PRIORITIES = 16  # the levels are 0 to 15; a higher one runs sooner
TRACEABLE_MS = 3_600_000  # how long finished tasks stay stored: the default search range of `corgi trace`


async def ensure_topic(mq: Corgi, topic: str, **settings: Any) -> TopicDescription:
    """Return a topic, creating it if necessary. Only the creation needs the permission to create topics."""
    try:
        return await mq.topics.describe(topic)
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
    return await mq.topics.create(topic, exist_ok=True, max_batch_bytes=BATCH_BYTES_MAX, **settings)


async def ensure_queue(mq: Corgi, topic: str, **settings: Any) -> TopicDescription:
    """Return the topic of a task queue, creating it if necessary. `settings` override the defaults."""
    defaults = {
        "queues": True,
        "keyless": True,
        "priorities": PRIORITIES,
        "cleanup": "settled",
        "cleanup_groups": [GROUP],
        "min_compaction_lag_ms": TRACEABLE_MS,
    }
    return await ensure_topic(mq, topic, **(defaults | settings))


async def creating(use: Callable[[], Awaitable[T]], create: Callable[[], Awaitable[object]]) -> T:
    """Call `use`. If its topic does not exist, call `create` and try once more."""
    try:
        return await use()
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
    await create()
    return await use()
