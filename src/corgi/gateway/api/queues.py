"""Inspection and control of queues."""

from typing import Annotated, Any

import msgspec
from litestar import get, patch, post, put
from litestar.params import JSONBody, QueryParameter
from msgspec import UNSET, Meta, UnsetType

from corgi import QueueControls, QueueDescription, QueueStats
from corgi._internal import HOT_MAX
from corgi.base.errors import CorgiError
from corgi.base.jobs.queue_controls import CONCURRENCY_MAX
from corgi.gateway.api.common import (
    After,
    Client,
    Group,
    Key,
    KeyBase64,
    Limit,
    Page,
    TopicPath,
    bytes_of,
    required_key,
)
from corgi.gateway.bodies import GatewayRequest
from corgi.gateway.messages import StoredMessage, text_or_base64, to_json

_Concurrency = Annotated[int, Meta(ge=1, le=CONCURRENCY_MAX)]
Delayed = Annotated[bool, QueryParameter(description="Also cancel the delayed messages.")]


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


class LimitsChange(msgspec.Struct, forbid_unknown_fields=True):
    """A change of a consumer group's limits. An omitted limit stays as it is, and null restores its default.

    Attributes:
        key_concurrency: How many messages of one key may be in flight. More than 1 gives up their order.
        key_rate: The rate at which each key's messages are delivered, such as `10/s` or `3/5m`.
        concurrency: How many messages the whole group may have in flight.
        rate: The rate at which the whole group receives messages.
    """

    key_concurrency: _Concurrency | UnsetType | None = UNSET
    key_rate: str | UnsetType | None = UNSET
    concurrency: _Concurrency | UnsetType | None = UNSET
    rate: str | UnsetType | None = UNSET


class KeyLimits(msgspec.Struct):
    """The limits that one key has instead of its consumer group's. With null, the group's applies.

    Attributes:
        key: The key, if it is text.
        key_base64: Any other key.
        key_concurrency: How many of its messages may be in flight.
        key_rate: The rate at which its messages are delivered.
    """

    key: str | None
    key_base64: str | None
    key_concurrency: int | None
    key_rate: str | None


class Controls(msgspec.Struct):
    """A consumer group's pauses and limits. Null means no limit.

    Attributes:
        paused: Whether the whole group is paused.
        paused_keys: The keys that are paused on their own, if they are text.
        paused_keys_base64: The other paused keys.
        key_concurrency: How many messages of one key may be in flight.
        key_rate: The rate at which each key's messages are delivered.
        concurrency: How many messages the whole group may have in flight.
        rate: The rate at which the whole group receives messages.
        key_limits: The keys that have limits of their own.
    """

    paused: bool
    paused_keys: list[str]
    paused_keys_base64: list[str]
    key_concurrency: int
    key_rate: str | None
    concurrency: int | None
    rate: str | None
    key_limits: list[KeyLimits]


@get("/topics/{topic:str}/queues")
async def list_queues(
    mq: Client, topic: TopicPath, group: Group, after: After = None, limit: Limit = 100
) -> Page[Queue]:
    """List the queues with unsettled messages

    The order is arbitrary. After a change of leader, the queues of one partition can be listed again. In a topic with
    priorities, a key is listed once for each of its priorities.
    """
    page = await mq.queues.page(topic, group=group, after=after, limit=limit)
    return Page([_queue(one) for one in page.items], page.next)


@get("/topics/{topic:str}/queues/longest")
async def list_longest_queues(mq: Client, topic: TopicPath, group: Group, limit: Limit = 20) -> LongestQueues:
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
async def purge_queues(
    request: GatewayRequest, mq: Client, topic: TopicPath, group: Group, delayed: Delayed = True
) -> Purged:
    """Purge all queues and the delayed messages"""
    if "key" in request.query_params or "key_base64" in request.query_params:
        raise CorgiError("invalid-argument", "this path purges every key", hint="for one key, use queue/purge")
    return Purged(await mq.queues.purge_all(topic, group=group, delayed=delayed))


@put("/topics/{topic:str}/queues/group", status_code=204)
async def create_group(mq: Client, topic: TopicPath, group: Group) -> None:
    """Create a consumer group before its first worker"""
    await mq.groups.create(group, topic)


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


@get("/topics/{topic:str}/queues/controls")
async def get_controls(mq: Client, topic: TopicPath, group: Group) -> Controls:
    """Show a consumer group's pauses and limits"""
    return _controls(await mq.queues.controls(topic, group=group))


@patch("/topics/{topic:str}/queues/controls")
async def set_limits(
    mq: Client,
    topic: TopicPath,
    group: Group,
    data: JSONBody[LimitsChange],
    key: Key = None,
    key_base64: KeyBase64 = None,
) -> Controls:
    """Set the rate and concurrency limits of a consumer group, or of one of its keys"""
    limits: dict[str, Any] = msgspec.to_builtins(data)
    return _controls(await mq.queues.configure(topic, group=group, key=bytes_of(key, key_base64, "key"), **limits))


def _controls(one: QueueControls) -> Controls:
    keys = [text_or_base64(key) for key in one.paused_keys]
    texts, encoded = ([key[side] for key in keys] for side in (0, 1))
    return Controls(
        one.paused, [key for key in texts if key is not None], [key for key in encoded if key is not None],
        one.key_concurrency, one.key_rate, one.concurrency, one.rate,
        [KeyLimits(*text_or_base64(own.key), own.key_concurrency, own.key_rate) for own in one.key_limits],
    )  # fmt: skip


def _queue(one: QueueDescription) -> Queue:
    text, encoded = text_or_base64(one.key)
    return Queue(text, encoded, one.partition, one.length, one.oldest_ms, one.attempts, one.not_before_ms, one.worker)


HANDLERS = (
    list_queues, list_longest_queues, list_busy_queues, describe_queue, peek_queue, purge_queue,
    count_messages, purge_queues, create_group, pause_queues, resume_queues, get_controls, set_limits,
)  # fmt: skip
