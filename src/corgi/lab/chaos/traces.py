"""A final check that the traces of sampled messages show an outcome for every consumer group."""

import asyncio
import random
from collections.abc import Collection

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi

SAMPLED = 100
AT_ONCE = 10


async def missing_in_traces(
    mq: Corgi, topic: str, groups: Collection[str], chance: random.Random, patience_s: float
) -> list[str]:
    """Describe each sampled trace that lacks an outcome."""
    gate = asyncio.Semaphore(AT_ONCE)

    async def check(partition: int, offset: int) -> str:
        async with gate:
            [found] = await mq.trace(topic, at=(partition, offset))
        finished = {event.group for event in found.events if event.kind in ("done", "dead")}
        lacking = ", ".join(sorted(set(groups) - finished))
        return f"the trace of {topic} {partition}@{offset} has no outcome for {lacking}" if lacking else ""

    try:
        async with asyncio.timeout(patience_s * 2):
            places = [(message.partition, message.offset) async for message in mq.replay(topic)]
            some = chance.sample(places, min(SAMPLED, len(places)))
            return [text for text in await asyncio.gather(*[check(*place) for place in some]) if text]
    except (TimeoutError, CorgiError) as error:
        return [f"messages of {topic} could not be traced: {error!r}"]
