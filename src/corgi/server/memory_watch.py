"""The task that keeps a node informed of its memory: frequent readings, and a less frequent estimate by use."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from corgi.broker.node.memory_use import Sizes, estimate, no_sizes
from corgi.broker.node.node import Node
from corgi.runtime.memory import MemoryFiles, release_free_memory
from corgi.server import logs

READING_S = 0.5
READINGS_PER_ESTIMATE = 10  # while memory is not full


@contextlib.asynccontextmanager
async def watching_memory(node: Node, files: MemoryFiles) -> AsyncIterator[None]:
    """Report the memory to the node: once before the block starts, and then periodically."""
    reading = files.read()
    if reading is None:
        what = "this system does not report memory as Linux does, so no memory limit is enforced"
        logs.info("memory-unknown", node=node.options.node, message=what)
        yield
        return
    sizes = await _estimate(node)
    node.services.memory.update(reading, sizes)
    task = asyncio.create_task(_watch(node, files, sizes))
    try:
        yield
    finally:
        task.cancel()


async def _watch(node: Node, files: MemoryFiles, sizes: Sizes) -> None:
    memory = node.services.memory
    readings = 0
    while True:
        await asyncio.sleep(READING_S)
        readings += 1
        if memory.full:
            node.values.tail.shrink()  # nothing else empties it while publishing is refused
        elif not memory.low:
            node.values.tail.restore()
        if memory.full or readings % READINGS_PER_ESTIMATE == 0:
            sizes = await _estimate(node)
            if memory.low:
                await asyncio.to_thread(release_free_memory)
        if (reading := files.read()) is not None:
            memory.update(reading, sizes)


async def _estimate(node: Node) -> Sizes:
    sizes = no_sizes()
    for _ in estimate(node, sizes):
        await asyncio.sleep(0)
    return sizes
