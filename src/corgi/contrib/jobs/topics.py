"""Topics that are created on first use. A topic that exists keeps its settings, so operators can create it first."""

from collections.abc import Awaitable, Callable
from typing import Any

from corgi import Corgi, CorgiError, TopicDescription
from corgi.base.jobs.end_notices import SOURCE_LABEL
from corgi.base.topics.part_names import default_ended_topic
from corgi.contrib.jobs.connection import is_transient
from corgi.contrib.jobs.names import GROUP
from corgi.integration import BATCH_BYTES_MAX

PRIORITIES = 16  # the levels are 0 to 15; a higher one runs sooner
TRACEABLE_MS = 3_600_000  # how long finished tasks stay stored: the default search range of `corgi trace`
NOTICES_KEPT_MS = 30 * 86_400_000  # how long an end notice waits for a worker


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


async def ensure_task_queue(mq: Corgi, topic: str, **settings: Any) -> TopicDescription:
    """Like `ensure_queue`. A new queue also gets end notices, if the user's rights allow that."""
    try:
        return await mq.topics.describe(topic)
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
    try:
        queue = await ensure_queue(mq, topic, ended_topic=default_ended_topic(topic), **settings)
        await _ensure_ended_topic(mq, default_ended_topic(topic))
    except CorgiError as error:
        if is_transient(error):
            raise
        return await ensure_queue(mq, topic, **settings)  # its workers request the notices
    return queue


async def ensure_notices(mq: Corgi, topic: str) -> str:
    """Return the topic of a queue's end notices, creating it if necessary.

    A queue without an `ended_topic` is left as it is, because a worker may not be allowed to alter it, and a mirror
    may not be allowed to copy that setting. The topic of the notices names the queue in a label instead.
    """
    name = (await mq.topics.describe(topic)).config.get("ended_topic")
    if name:
        await _ensure_ended_topic(mq, name)
        return name
    name = default_ended_topic(topic)
    if (await _ensure_ended_topic(mq, name, **{SOURCE_LABEL: topic})).config.get(SOURCE_LABEL) != topic:
        await _alter(mq, name, SOURCE_LABEL, topic)
    return name


async def _alter(mq: Corgi, topic: str, setting: str, value: str) -> None:
    """Change a setting. If that is denied, the error has the command for an administrator."""
    changes: dict[str, Any] = {setting: value}
    try:
        await mq.topics.alter(topic, **changes)
    except CorgiError as error:
        if error.code != "permission-denied":
            raise
        hint = f"run: corgi topic alter {topic} --config {setting}={value}"
        raise CorgiError(error.code, f"the topic {topic} has no {setting}", hint=hint) from None


async def _ensure_ended_topic(mq: Corgi, name: str, **labels: str) -> TopicDescription:
    return await ensure_queue(
        mq, name, priorities=None, min_compaction_lag_ms=None, queue_age_ms=NOTICES_KEPT_MS, **labels
    )


async def purge_tasks(mq: Corgi, topic: str) -> int:
    """Discard a queue's waiting and delayed tasks, also before its first worker. Raises "unknown-topic"."""
    try:
        return await mq.queues.purge_all(topic, group=GROUP, delayed=True)
    except CorgiError as error:
        if error.code != "unknown-group":  # an operator has created the topic, without naming the workers
            raise
    await mq.groups.create(GROUP, topic)
    return await mq.queues.purge_all(topic, group=GROUP, delayed=True)


async def creating[T](use: Callable[[], Awaitable[T]], create: Callable[[], Awaitable[object]]) -> T:
    """Call `use`. If its topic does not exist, call `create` and try once more."""
    try:
        return await use()
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
    await create()
    return await use()
