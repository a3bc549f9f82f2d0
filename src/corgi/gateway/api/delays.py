"""Administration of delayed messages."""

from __future__ import annotations

from typing import Annotated

import msgspec
from litestar import delete, get
from litestar.params import PathParameter, QueryParameter

from corgi.gateway.api.common import Client, Limit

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


class PendingTimers(msgspec.Struct):
    """The timers that are due first.

    Attributes:
        total: The number of all pending timers.
        items: The first of them, in order.
    """

    total: int
    items: list[PendingTimer]


@get("/timers")
async def list_timers(mq: Client, topic: OnlyTopic = None, limit: Limit = 100) -> PendingTimers:
    """List the timers that are due first"""
    found = await mq.timers.list(topic, limit=limit)
    return PendingTimers(found.total, [PendingTimer(one.id, one.topic, one.partition, one.due) for one in found.next])


@delete("/timers/{timer:str}")
async def cancel_timer(
    mq: Client, timer: Annotated[str, PathParameter(description="The timer's ID, with its slashes escaped.")]
) -> None:
    """Cancel a delayed message"""
    await mq.timers.cancel(timer)


HANDLERS = (list_timers, cancel_timer)
