"""Queue workers while leaders are killed: no message is lost or reordered, and no queue has two workers at once."""

import asyncio
from collections import Counter, defaultdict

import pytest

import corgi
from waiting import eventually

pytestmark = pytest.mark.long

QUEUES = 40
ROUNDS = 3


@pytest.mark.virtual_cluster(nodes=3)
async def test_queues_survive_failovers(virtual_cluster) -> None:
    sent: dict[bytes, list[bytes]] = defaultdict(list)
    seen: dict[bytes, list[bytes]] = defaultdict(list)
    running: Counter[bytes] = Counter()
    overlaps: list[bytes] = []
    stop = asyncio.Event()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        key, value = message.key or b"", message.value or b""
        running[key] += 1
        if running[key] > 1:
            overlaps.append(key)
        try:
            await asyncio.sleep(0.002)
            seen[key].append(value)
        finally:
            running[key] -= 1

    async def work() -> None:
        async with corgi.connect(virtual_cluster.servers) as mq:
            await mq.run(handle, "inbox", group="app", concurrency=10, stop=stop)

    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("inbox", partitions=4, queues=True)
        workers = [asyncio.create_task(work()) for _ in range(3)]
        for number in range(ROUNDS * 20):
            for queue in range(QUEUES):
                key = b"user-%d" % queue
                sent[key].append(b"%d" % number)
                mq.publish_nowait("inbox", b"%d" % number, key=key)
            if number % 20 == 10:
                node = 1 + number // 20
                virtual_cluster.nodes.kill(node)
                await asyncio.sleep(0.3)
                virtual_cluster.nodes.start(node)
            await asyncio.sleep(0.02)
        await mq.flush()
        await eventually(lambda: all(set(seen[key]) == set(values) for key, values in sent.items()))
        stop.set()
        await asyncio.gather(*workers)
    assert not overlaps
    assert all(list(dict.fromkeys(seen[key])) == values for key, values in sent.items())
