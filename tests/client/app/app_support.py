"""Helpers for the tests of apps."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass

import corgi


@dataclass
class Order:
    customer: str
    pieces: int = 1


@dataclass
class Invoice:
    cents: int


def app_of(cluster, name="shop", **options):
    return corgi.App(name, connection=corgi.connect(cluster.servers), **options)


@asynccontextmanager
async def working(app, *client, **options):
    """Run an app during the block, and raise its error afterwards."""
    stop = asyncio.Event()
    worker = asyncio.create_task(app.run(*client, stop=stop, **options))
    try:
        yield worker
    finally:
        stop.set()
        await worker


async def until_state(job, state):
    """Return the job's status once it has this state."""
    async with asyncio.timeout(120):
        while (status := await job.status()).state != state:
            assert not status.ended, status
            await asyncio.sleep(0.05)
    return status


async def steps_of(job):
    return {step.name: step.state for step in (await job.status()).steps}
