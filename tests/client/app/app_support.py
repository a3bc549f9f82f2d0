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
