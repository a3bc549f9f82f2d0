"""Client failover on three nodes: no message is lost, duplicated or reordered when one node fails."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

import corgi
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]

PARTITIONS = 6


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path, groups=3) as running:
        yield running


@pytest.fixture
async def real_mq(cluster: ProcessCluster) -> AsyncIterator[corgi.Corgi]:
    async with corgi.connect(cluster.native, publish_timeout=PATIENCE_S, request_timeout=PATIENCE_S) as client:
        yield client


class Traffic:
    """Publishes numbered messages to every partition while a subscription reads them back."""

    def __init__(self, mq: corgi.Corgi, topic: str) -> None:
        self.mq = mq
        self.topic = topic
        self.receipts: dict[tuple[int, int], bytes] = {}
        self.read: dict[int, list[tuple[int, bytes | None]]] = {partition: [] for partition in range(PARTITIONS)}
        self.sent = [0] * PARTITIONS
        self.acknowledged = [0] * PARTITIONS
        self.stopped = False
        self.subscription = mq.subscribe(topic, start="earliest")

    async def publish(self, partition: int) -> None:
        """Publish continuously, with several messages in flight."""
        window: list[tuple[bytes, corgi.PendingReceipt]] = []
        while not self.stopped or window:
            if not self.stopped:
                value = b"%d" % self.sent[partition]
                self.sent[partition] += 1
                window.append((value, self.mq.publish_nowait(self.topic, value, partition=partition)))
            if len(window) >= 20 or self.stopped:
                value, pending = window.pop(0)
                receipt = await pending
                self.receipts[receipt.partition, receipt.offset] = value
                self.acknowledged[partition] += 1
            await asyncio.sleep(0 if self.sent[partition] % 5 else 0.005)  # in bursts, which limits the load

    async def consume(self) -> None:
        async for message in self.subscription:
            self.read[message.partition].append((message.offset, message.value))
            if self.stopped and self.complete():
                return

    def complete(self) -> bool:
        return [len(messages) for messages in self.read.values()] == self.sent

    async def run(self, disturb: Any) -> None:
        """Generate traffic while ``disturb`` runs, then read everything and compare."""
        async with asyncio.TaskGroup() as group:
            reader = group.create_task(self.consume())
            writers = [group.create_task(self.publish(partition)) for partition in range(PARTITIONS)]
            await disturb(self)
            self.stopped = True
            await asyncio.gather(*writers)
            if self.complete():
                self.subscription.close()
            await reader
        for partition in range(PARTITIONS):
            assert [value for _, value in self.read[partition]] == [b"%d" % n for n in range(self.sent[partition])]
            assert [offset for offset, _ in self.read[partition]] == list(range(self.sent[partition]))
        stored = {(p, offset): value for p, messages in self.read.items() for offset, value in messages}
        assert self.receipts == stored

    async def progress(self, records: int) -> None:
        """Wait until the given number of additional messages is acknowledged in every partition."""
        before = list(self.acknowledged)
        await eventually(lambda: all(self.acknowledged[p] >= before[p] + records for p in range(PARTITIONS)))


async def busiest_leader(mq: corgi.Corgi, topic: str) -> int:
    leaders = Counter(p.leader for p in (await mq.topics.describe(topic)).partitions)
    return max(leaders, key=lambda node: (node != 0, leaders[node]))


@pytest.mark.smoke("killed leader")
async def test_client_survives_a_killed_leader(real_mq: corgi.Corgi, cluster: ProcessCluster, name: str) -> None:
    await real_mq.topics.create(name, partitions=PARTITIONS)
    victim = await busiest_leader(real_mq, name)

    async def disturb(traffic: Traffic) -> None:
        await traffic.progress(50)
        await asyncio.to_thread(cluster.kill, victim)
        await traffic.progress(50)
        await asyncio.to_thread(cluster.start_nodes, [cluster.node(victim)])
        await traffic.progress(50)

    await Traffic(real_mq, name).run(disturb)


async def test_client_survives_a_paused_leader(virtual_cluster, mq: corgi.Corgi, name: str) -> None:
    """Its connections stay open, so silence is the only sign of the failure."""
    await mq.topics.create(name, partitions=PARTITIONS)
    victim = await busiest_leader(mq, name)

    async def disturb(traffic: Traffic) -> None:
        await traffic.progress(50)
        virtual_cluster.nodes.pause(victim)
        await traffic.progress(50)
        virtual_cluster.nodes.resume(victim)
        await traffic.progress(50)

    await Traffic(mq, name).run(disturb)


async def test_client_survives_a_hundred_broken_connections(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=PARTITIONS)

    async def disturb(traffic: Traffic) -> None:
        for number in range(100):
            await traffic.progress(2)
            links = list(mq._shell._connections)
            if links:
                transport = links[number % len(links)]._transport
                assert transport is not None
                transport.abort()

    traffic = Traffic(mq, name)
    await traffic.run(disturb)
    assert traffic.subscription.statistics().attachments > 50
