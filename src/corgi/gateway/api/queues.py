"""Inspection and control of queues."""

from __future__ import annotations

import msgspec
from litestar import get, post

from corgi.client.queue_controls import QueueStats
from corgi.client.queues import QueueDescription
from corgi.gateway.api.common import Client, Group, Key, KeyBase64, Limit, TopicPath, bytes_of, required_key
from corgi.gateway.messages import StoredMessage, text_or_base64, to_json
from corgi.wire.queue_bounds import HOT_MAX


class Queue(msgspec.Struct):
    """One queue, as a consumer group sees it.

    Attributes:
        key: Its key, if that is text.
        key_base64: Its key, if not.
        partition: Its partition.
        length: The number of unsettled messages.
        oldest_ms: The timestamp of the oldest one.
        attempts: Its failed attempts.
        not_before_ms: When it is retried, or 0.
        worker: The consumer that holds the queue.
    """

    key: str | None
    key_base64: str | None
    partition: int
    length: int
    oldest_ms: int
    attempts: int
    not_before_ms: int
    worker: str


class LongestQueues(msgspec.Struct):
    """The longest queues of a topic.

    Attributes:
        total: The number of queues with unsettled messages.
        exact: False if the backlog was too large to count, and was estimated.
        items: The queues, longest first.
    """

    total: int
    exact: bool
    items: list[Queue]


class BusyQueue(msgspec.Struct):
    """A queue's recent traffic.

    Attributes:
        key: Its key, if that is text.
        key_base64: Its key, if not.
        rate: Published messages per second.
    """

    key: str | None
    key_base64: str | None
    rate: float


class Purged(msgspec.Struct):
    """The result of a purge.

    Attributes:
        purged: The number of messages removed.
    """

    purged: int


@get("/topics/{topic:str}/queues")
async def list_queues(mq: Client, topic: TopicPath, group: Group, limit: Limit = 20) -> LongestQueues:
    """List the longest queues"""
    found = await mq.queues.list(topic, group=group, limit=limit)
    return LongestQueues(found.total, found.exact, [_queue(one) for one in found.longest])


@get("/topics/{topic:str}/queues/top")
async def list_busy_queues(mq: Client, topic: TopicPath, limit: Limit = 20) -> list[BusyQueue]:
    """List the busiest queues

    Returns at most 100.
    """
    found = await mq.queues.top(topic, limit=min(limit, HOT_MAX))
    return [BusyQueue(*text_or_base64(one.key), one.rate) for one in found.highest]


@get("/topics/{topic:str}/queue")
async def describe_queue(
    mq: Client, topic: TopicPath, group: Group, key: Key = None, key_base64: KeyBase64 = None
) -> Queue:
    """Describe a queue"""
    return _queue(await mq.queues.describe(topic, required_key(key, key_base64), group=group))


@get("/topics/{topic:str}/queue/messages")
async def peek_queue(
    mq: Client, topic: TopicPath, group: Group, key: Key = None, key_base64: KeyBase64 = None, limit: Limit = 10
) -> list[StoredMessage]:
    """Show a queue's next messages without consuming them"""
    found = await mq.queues.peek(topic, required_key(key, key_base64), group=group, limit=limit)
    return [to_json(message, StoredMessage) for message in found]


@post("/topics/{topic:str}/queue/purge", status_code=200)
async def purge_queue(
    mq: Client, topic: TopicPath, group: Group, key: Key = None, key_base64: KeyBase64 = None
) -> Purged:
    """Purge a queue"""
    return Purged(await mq.queues.purge(topic, required_key(key, key_base64), group=group))


@get("/topics/{topic:str}/queues/stats")
async def count_messages(mq: Client, topic: TopicPath, group: Group) -> QueueStats:
    """Count a consumer group's messages"""
    return await mq.queues.stats(topic, group=group)


@post("/topics/{topic:str}/queues/purge", status_code=200)
async def purge_queues(mq: Client, topic: TopicPath, group: Group) -> Purged:
    """Purge all queues and the delayed messages"""
    return Purged(await mq.queues.purge_all(topic, group=group))


@post("/topics/{topic:str}/queues/pause", status_code=204)
async def pause_queues(
    mq: Client, topic: TopicPath, group: Group, key: Key = None, key_base64: KeyBase64 = None
) -> None:
    """Pause a consumer group, or one of its queues"""
    await mq.queues.pause(topic, group=group, key=bytes_of(key, key_base64, "key"))


@post("/topics/{topic:str}/queues/resume", status_code=204)
async def resume_queues(
    mq: Client, topic: TopicPath, group: Group, key: Key = None, key_base64: KeyBase64 = None
) -> None:
    """Resume a consumer group, or one of its queues"""
    await mq.queues.resume(topic, group=group, key=bytes_of(key, key_base64, "key"))


def _queue(one: QueueDescription) -> Queue:
    text, encoded = text_or_base64(one.key)
    return Queue(text, encoded, one.partition, one.length, one.oldest_ms, one.attempts, one.not_before_ms, one.worker)


HANDLERS = (
    list_queues, list_busy_queues, describe_queue, peek_queue, purge_queue,
    count_messages, purge_queues, pause_queues, resume_queues,
)  # fmt: skip
