"""The counts of a consumer group's jobs, as far as the viewer may see them."""

from __future__ import annotations

from msgspec.structs import asdict

from corgi import Corgi, CorgiError
from corgi._internal import checked_stats, count_messages


async def counts_of(topic: str, group: str, mq: Corgi) -> dict[str, object]:
    """Return the fields of ``QueueStats``. "dead" is None if the caller may not count the dead letters."""
    try:
        stats, dead_known = await checked_stats(mq.queues, topic, group)
    except CorgiError as error:
        if error.code != "permission-denied":
            raise
        stats = await count_messages(mq.queues, topic, group)  # the role `view-jobs` does not cover dead letters
        dead_known = False
    return asdict(stats) | {"dead": stats.dead if dead_known else None}
