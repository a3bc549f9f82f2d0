"""The counts of a consumer group's jobs, as far as the viewer may see them."""

from collections.abc import Awaitable
from typing import Any

from msgspec.structs import asdict

from corgi import Corgi, CorgiError
from corgi._internal import checked_stats, count_messages


async def counts_of(topic: str, group: str, mq: Corgi) -> dict[str, Any]:
    """Return the fields of ``QueueStats``. "dead" is None if the caller may not count the dead letters."""
    try:
        stats, dead_known = await checked_stats(mq.queues, topic, group)
    except CorgiError as error:
        if error.code != "permission-denied":
            raise
        stats = await count_messages(mq.queues, topic, group)  # the role `view-jobs` does not cover dead letters
        dead_known = False
    return asdict(stats) | {"dead": stats.dead if dead_known else None}


async def if_known[T](query: Awaitable[T]) -> T | None:
    """Return the result of a query, or None if the viewer may not see it, or its topic is gone."""
    try:
        return await query
    except CorgiError as error:
        if error.code not in ("permission-denied", "unknown-topic"):
            raise
        return None
