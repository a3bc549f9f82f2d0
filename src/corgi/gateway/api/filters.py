"""The filters of consumer groups."""

import msgspec
from litestar import delete, get, put
from litestar.params import JSONBody

from corgi.base.topics.filters import filter_of
from corgi.gateway.api.common import Client, GroupPath, TopicPath

_Value = str | dict[str, str]


class NewFilter(msgspec.Struct, forbid_unknown_fields=True):
    """A consumer group's filter in one topic.

    Attributes:
        filter: The values that each header may have, such as `{"type": ["order.paid", "refund.*"]}`.
    """

    filter: dict[str, _Value | list[_Value]]


class GroupFilter(msgspec.Struct):
    """A stored filter.

    Attributes:
        filter: A list of values for each header, or null if the consumer group has no filter in the topic.
    """

    filter: dict[str, list[_Value]] | None


@get("/groups/{group:str}/filters/{topic:str}")
async def get_filter(mq: Client, group: GroupPath, topic: TopicPath) -> GroupFilter:
    """Show a consumer group's filter"""
    return GroupFilter(await mq.groups.get_filter(group, topic))


@put("/groups/{group:str}/filters/{topic:str}")
async def set_filter(mq: Client, group: GroupPath, topic: TopicPath, data: JSONBody[NewFilter]) -> GroupFilter:
    """Set a consumer group's filter

    The group then gets only the messages of the topic whose headers match.
    """
    await mq.groups.set_filter(group, topic, data.filter)
    return GroupFilter(filter_of(data.filter).rules)


@delete("/groups/{group:str}/filters/{topic:str}")
async def remove_filter(mq: Client, group: GroupPath, topic: TopicPath) -> None:
    """Remove a consumer group's filter"""
    await mq.groups.remove_filter(group, topic)


HANDLERS = (get_filter, set_filter, remove_filter)
