"""Helpers for the tests of consumer groups."""

import asyncio
from typing import Any

import corgi


class Until:
    """Stops a run after ``count`` messages have been handled."""

    def __init__(self, count: int) -> None:
        self.event = asyncio.Event()
        self.left = count

    def one(self) -> None:
        self.left -= 1
        if self.left <= 0:
            self.event.set()


async def checkpoints(mq: corgi.Corgi, group: str) -> dict[int, int]:
    """Return the group's checkpoint for each partition."""
    return {unit.partition: unit.checkpoint for unit in (await mq.groups.describe(group)).units if unit.topic == group}


async def fill(mq: corgi.Corgi, name: str, count: int, keys: int = 10, partitions: int = 2, **config: Any) -> None:
    await mq.topics.create(name, partitions=partitions, **config)
    await mq.publish_many(name, [(b"k%d" % (n % keys), b"%d" % n) for n in range(count)])
