"""Queue workers while leaders are killed: no message is lost or reordered, and no queue has two workers at once."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

import corgi
from process_cluster import ProcessCluster

pytestmark = pytest.mark.long

QUEUES = 100
ROUNDS = 3


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path / "cluster") as running:
        yield running


async def test_queues_survive_failovers(cluster: ProcessCluster) -> None:
    sent: dict[bytes, list[bytes]] = defaultdict(list)
    seen: dict[bytes, list[bytes]] = defaultdict(list)
    running: Counter[bytes] = Counter()
    overlaps: list[bytes] = []
    stop, news = asyncio.Event(), asyncio.Event()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        key, value = message.key or b"", message.value or b""
        running[key] += 1
        if running[key] > 1:
            overlaps.append(key)
        try:
            await asyncio.sleep(0.002)
            seen[key].append(value)
            news.set()
        finally:
            running[key] -= 1

    async def work() -> None:
        async with corgi.connect(cluster.native) as mq:
            await mq.run(handle, "inbox", group="app", concurrency=10, stop=stop)

    async with corgi.connect(cluster.native) as mq:
        await mq.topics.create("inbox", partitions=4, queues=True)
        workers = [asyncio.create_task(work()) for _ in range(3)]
        for number in range(ROUNDS * 20):
            for queue in range(QUEUES):
                key = b"user-%d" % queue
                sent[key].append(b"%d" % number)
                mq.publish_nowait("inbox", b"%d" % number, key=key)
            if number % 20 == 10:
                node = cluster.node(1 + number // 20)
                await asyncio.to_thread(cluster.kill, node.node)
                await asyncio.sleep(0.3)
                await asyncio.to_thread(cluster.start_nodes, [node])
            await asyncio.sleep(0.02)
        await mq.flush()
        while any(set(seen[key]) != set(values) for key, values in sent.items()):
            news.clear()
            await asyncio.wait_for(news.wait(), 60)
        stop.set()
        await asyncio.gather(*workers)
    assert not overlaps
    assert all(list(dict.fromkeys(seen[key])) == values for key, values in sent.items())
