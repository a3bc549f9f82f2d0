"""The task that keeps a node informed of its memory: frequent readings, and a less frequent estimate by use.

A reading does not wait for a long estimate. On a busy node with many partitions one takes seconds, in which the node
could grow far beyond its limit.
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator

from corgi.base.limits import MIB
from corgi.broker.node.memory_use import Sizes, StateSizes, estimate, no_sizes
from corgi.broker.node.node import Node
from corgi.client.tasks import start_task
from corgi.server import logs
from corgi.server.runtime.memory import MemoryFiles, release_free_memory

READING_S = 0.5
ESTIMATE_WAIT_S = 0.02  # enough for a small node, whose reading and estimate then agree
READINGS_PER_ESTIMATE = 10  # while memory is not full
GROWTH_BYTES = 4 * MIB  # of resident memory, which renews the estimate early


@contextlib.asynccontextmanager
async def watching_memory(node: Node, files: MemoryFiles) -> AsyncIterator[None]:
    """Report the memory to the node: once before the block starts, and then periodically."""
    reading = files.read()
    if reading is None:
        what = "this system does not report memory as Linux does, so no memory limit is enforced"
        logs.info("memory-unknown", node=node.options.node, message=what)
        yield
        return
    states = StateSizes(node.changes.watch().take)
    sizes = await _estimate(node, states)
    node.services.memory.update(reading, sizes)
    task = start_task(_watch(node, files, sizes, states))
    try:
        yield
    finally:
        task.cancel()


async def _watch(node: Node, files: MemoryFiles, sizes: Sizes, states: StateSizes) -> None:
    memory = node.services.memory
    resident_bytes = 0  # at the last estimate
    estimating: asyncio.Task[Sizes] | None = None
    async with asyncio.TaskGroup() as tasks:
        for number in itertools.count(1):
            await asyncio.sleep(READING_S)
            due = memory.full or number % READINGS_PER_ESTIMATE == 0
            if memory.full:
                node.values.tail.shrink()  # nothing else empties it while publishing is refused
            elif not memory.low:
                node.values.tail.restore()
            if due and memory.low:
                await asyncio.to_thread(release_free_memory)
            reading = files.read()
            if reading is None:
                continue
            if estimating is None and (due or reading.resident_bytes > resident_bytes + GROWTH_BYTES):
                estimating = tasks.create_task(_estimate(node, states))
                resident_bytes = reading.resident_bytes
            if estimating is not None and (await asyncio.wait([estimating], timeout=ESTIMATE_WAIT_S))[0]:
                sizes = estimating.result()
                estimating = None
            memory.update(reading, sizes)


async def _estimate(node: Node, states: StateSizes) -> Sizes:
    sizes = no_sizes()
    for _ in estimate(node, sizes, states):
        await asyncio.sleep(0)
    return sizes
