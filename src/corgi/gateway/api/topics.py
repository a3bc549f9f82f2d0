"""Administration of topics and consumer groups."""

from datetime import datetime
from typing import Annotated, Any, Literal

import msgspec
from litestar import delete, get, patch, post
from litestar.params import JSONBody
from msgspec import Meta

from corgi import GroupDescription, GroupSummary, Lateness, StoredSize, TopicDescription, TopicSettings
from corgi._internal import as_datetime
from corgi.base.errors import CorgiError
from corgi.base.topics.topic_kinds import TopicKind
from corgi.gateway.api.common import (
    After,
    Client,
    Duration,
    GroupPath,
    Limit,
    Name,
    Offset,
    Page,
    TopicPath,
    page_of,
    seconds_of,
)

Settings = dict[str, str | int | float | bool | None]
_Partitions = Annotated[int, Meta(ge=1, lt=2**31)]


class NewTopic(msgspec.Struct, forbid_unknown_fields=True):
    """A topic to create.

    Attributes:
        name: Its name.
        partitions: The number of partitions.
        config: Its settings, such as `{"queues": true}`.
        colocate_with: A topic whose Paxos groups it shares.
        exist_ok: Succeed if the topic exists.
        kind: Its purpose, which selects settings. Those in `config` take precedence.
        results: With queues, keep the results of submitted jobs for this duration, such as `1d`.
    """

    name: Name
    partitions: _Partitions = 1
    config: Settings = {}
    colocate_with: Name | None = None
    exist_ok: bool = False
    kind: TopicKind = "stream"
    results: Duration | None = None


class TopicChange(msgspec.Struct, forbid_unknown_fields=True):
    """A change of a topic.

    Attributes:
        partitions: The new, higher number of partitions.
        config: The settings to change. Null restores a default.
    """

    partitions: _Partitions | None = None
    config: Settings = {}


class Reset(msgspec.Struct, forbid_unknown_fields=True):
    """A new position for a consumer group.

    Attributes:
        topic: The topic.
        to: `earliest`, `latest`, or a time in milliseconds since 1970.
    """

    topic: Name
    to: Literal["earliest", "latest"] | Offset


@get("/topics")
async def list_topics(mq: Client, after: After = None, limit: Limit = 100) -> Page[TopicDescription]:
    """List topics"""
    return page_of(await mq.topics.list(), lambda topic: topic.name, after, limit)


@post("/topics")
async def create_topic(mq: Client, data: JSONBody[NewTopic]) -> TopicDescription:
    """Create a topic"""
    return await mq.topics.create(
        data.name,
        kind=data.kind,
        partitions=data.partitions,
        colocate_with=data.colocate_with or "",
        exist_ok=data.exist_ok,
        results=None if data.results is None else seconds_of(data.results, "results"),
        **_settings(data.config),
    )


@get("/topics/{topic:str}")
async def describe_topic(mq: Client, topic: TopicPath) -> TopicDescription:
    """Describe a topic"""
    return await mq.topics.describe(topic)


@get("/topic-sizes")
async def list_topic_sizes(mq: Client, after: After = None, limit: Limit = 100) -> Page[StoredSize]:
    """List the sizes of topics"""
    page = page_of(await mq.topics.list(), lambda topic: topic.name, after, limit)
    sizes = await mq.topics.sizes(*page.items) if page.items else {}
    return Page(list(sizes.values()), page.next)


@get("/topics/{topic:str}/size")
async def measure_topic(mq: Client, topic: TopicPath) -> StoredSize:
    """Measure a topic"""
    return (await mq.topics.sizes(topic))[topic]


@patch("/topics/{topic:str}")
async def alter_topic(mq: Client, topic: TopicPath, data: JSONBody[TopicChange]) -> TopicDescription:
    """Change a topic"""
    return await mq.topics.alter(topic, partitions=data.partitions or 0, **_settings(data.config))


@delete("/topics/{topic:str}")
async def delete_topic(mq: Client, topic: TopicPath) -> None:
    """Delete a topic and its messages"""
    await mq.topics.delete(topic)


@get("/groups")
async def list_groups(mq: Client, after: After = None, limit: Limit = 100) -> Page[GroupSummary]:
    """List consumer groups"""
    return page_of(await mq.groups.list(), lambda group: group.name, after, limit)


@get("/groups/{group:str}")
async def describe_group(mq: Client, group: GroupPath) -> GroupDescription:
    """Describe a consumer group"""
    return await mq.groups.describe(group)


@get("/groups/{group:str}/lag")
async def measure_lag(mq: Client, group: GroupPath) -> Lateness:
    """Estimate a consumer group's lag in seconds"""
    return await mq.lateness(group)


@post("/groups/{group:str}/reset", status_code=200)
async def reset_group(mq: Client, group: GroupPath, data: JSONBody[Reset]) -> dict[str, int]:
    """Reset a consumer group

    Returns the new offset of each partition.
    """
    to: Literal["earliest", "latest"] | datetime = as_datetime(data.to) if isinstance(data.to, int) else data.to
    return {str(partition): offset for partition, offset in (await mq.groups.reset(group, data.topic, to)).items()}


@delete("/groups/{group:str}")
async def delete_group(mq: Client, group: GroupPath) -> None:
    """Delete a consumer group that has no members"""
    await mq.groups.delete(group)


def _settings(config: Settings) -> dict[str, Any]:
    known = TopicSettings.__annotations__
    if unknown := [name for name in config if name not in known]:
        raise CorgiError("invalid-argument", f"{unknown[0]!r} is not a topic setting", hint=f"use {', '.join(known)}")
    return config


HANDLERS = (
    list_topics, create_topic, describe_topic, alter_topic, delete_topic, list_topic_sizes, measure_topic,
    list_groups, describe_group, measure_lag, reset_group, delete_group,
)  # fmt: skip
