"""Administration of delayed messages, deduplication IDs and recurring schedules."""

from typing import Annotated

import msgspec
from litestar import delete, get, post, put
from litestar.params import JSONBody, PathParameter, QueryParameter

from corgi import Missed, Schedule
from corgi.gateway.api.common import After, Client, Key, KeyBase64, Limit, Page, TopicPath, bytes_of, page_of

SCHEDULES_MAX = 10_000  # the SDK lists no more
SchedulePath = Annotated[str, PathParameter(description="The schedule's name.", max_length=249)]
OnlyTopic = Annotated[str | None, QueryParameter(description="Only this topic.", max_length=249)]


class PendingTimer(msgspec.Struct):
    """A delayed message.

    Attributes:
        id: The timer's ID.
        topic: The topic that it will be published to.
        partition: The partition.
        due: When, in milliseconds since 1970.
    """

    id: str
    topic: str
    partition: int
    due: int


class FreedId(msgspec.Struct):
    """The result of freeing a deduplication ID.

    Attributes:
        freed: Whether the ID was in use.
    """

    freed: bool


class PendingTimers(msgspec.Struct):
    """Part of the pending timers.

    Attributes:
        total: The number of all pending timers.
        items: The timers, in the order of their due times.
        next: The `after` parameter for the next page, or null on the last page.
    """

    total: int
    items: list[PendingTimer]
    next: str | None


class NewSchedule(msgspec.Struct, forbid_unknown_fields=True):
    """A message to publish repeatedly.

    Attributes:
        cron: A cron expression.
        zone: Its time zone.
        missed: What to do about times that passed while the cluster was down.
        key: The message's key.
        value: Its value, as text.
        value_base64: Its value in Base64, if it is not text.
        headers: Its headers.
    """

    cron: str
    zone: str = "UTC"
    missed: Missed = "once"
    key: str | None = None
    value: str | None = None
    value_base64: str | None = None
    headers: dict[str, str] = {}


class ActiveSchedule(msgspec.Struct):
    """A recurring schedule.

    Attributes:
        name: Its name.
        topic: The topic that it publishes to.
        cron: Its cron expression.
        zone: Its time zone.
        next_ms: When it fires next, in milliseconds since 1970.
        last_ms: When it last fired.
        owner: The user who last put it, if that is recorded and the caller may see it.
        suspended: Why it publishes nothing, if its owner was removed or may no longer publish to the topic.
    """

    name: str
    topic: str
    cron: str
    zone: str
    next_ms: int | None
    last_ms: int | None
    owner: str | None
    suspended: str | None


@get("/timers")
async def list_timers(mq: Client, topic: OnlyTopic = None, after: After = None, limit: Limit = 100) -> PendingTimers:
    """List pending timers"""
    page = await mq.timers.page(topic, after=after, limit=limit)
    items = [PendingTimer(one.id, one.topic, one.partition, one.due) for one in page.items]
    return PendingTimers(page.total or 0, items, page.next)


@delete("/timers/{timer:str}")
async def cancel_timer(
    mq: Client, timer: Annotated[str, PathParameter(description="A timer's or job's ID, with its slashes escaped.")]
) -> None:
    """Cancel a delayed message"""
    await mq.timers.cancel(timer)


@post("/topics/{topic:str}/dedup-ids/free", status_code=200)
async def free_dedup_id(
    mq: Client,
    topic: TopicPath,
    dedup_id: Annotated[str, QueryParameter(description="The ID.")],
    key: Key = None,
    key_base64: KeyBase64 = None,
    partition: Annotated[int | None, QueryParameter(description="The partition, if the publish named one.")] = None,
) -> FreedId:
    """Free a deduplication ID

    The next publish with it is stored. Give the key with which it was published, if any.
    """
    message_key = bytes_of(key, key_base64, "key")
    return FreedId(await mq.topics.free_dedup_id(topic, dedup_id, key=message_key, partition=partition))


@get("/schedules")
async def list_schedules(
    mq: Client, topic: OnlyTopic = None, after: After = None, limit: Limit = 100
) -> Page[ActiveSchedule]:
    """List schedules

    Covers the 10,000 schedules that fire first.
    """
    found = await mq.schedules.list(topic, limit=SCHEDULES_MAX)
    return page_of(map(_active, found), lambda one: f"{one.topic}/{one.name}", after, limit)


@put("/topics/{topic:str}/schedules/{name:str}")
async def put_schedule(mq: Client, topic: TopicPath, name: SchedulePath, data: JSONBody[NewSchedule]) -> ActiveSchedule:
    """Create or replace a schedule"""
    value = bytes_of(data.value, data.value_base64, "value")
    headers = {header: text.encode() for header, text in data.headers.items()}
    return _active(
        await mq.schedules.put(
            name, topic, value, cron=data.cron, zone=data.zone, missed=data.missed, key=data.key, headers=headers
        )
    )


@delete("/topics/{topic:str}/schedules/{name:str}")
async def delete_schedule(mq: Client, topic: TopicPath, name: SchedulePath) -> None:
    """Delete a schedule"""
    await mq.schedules.delete(name, topic)


def _active(one: Schedule) -> ActiveSchedule:
    next_ms, last_ms = (None if time is None else int(time.timestamp() * 1000) for time in (one.next, one.last))
    return ActiveSchedule(one.name, one.topic, one.cron, one.zone, next_ms, last_ms, one.owner, one.suspended)


HANDLERS = (list_timers, cancel_timer, free_dedup_id, list_schedules, put_schedule, delete_schedule)
