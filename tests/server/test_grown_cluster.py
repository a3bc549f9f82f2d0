"""Every feature on real nodes, none of which hosts all the data, with clients that connected before the cluster grew.

This is a single test, because setting up the cluster takes most of the time.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic
from feature_checks import (
    NAMES,
    PARTITIONS,
    VALUES,
    arriving,
    groups,
    kafka_shares,
    kafka_transactions,
    prepared,
    queues,
    stored,
    timers,
    transactions,
)

import corgi
from process_cluster import ProcessCluster
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


@pytest.mark.extended
def test_cluster_grows_and_replaces_its_nodes_under_load(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, nodes=3, groups=2, kafka_port=0) as cluster:
        asyncio.run(asyncio.wait_for(use(cluster), 4 * PATIENCE_S))


async def use(cluster: ProcessCluster) -> None:
    async with corgi.connect(cluster.native, name="tester") as mq:
        await mq.topics.create("inbox", partitions=2, queues=True)  # waits for the feature level that names need
        async with steady_stream(mq, "growing"):
            await asyncio.to_thread(cluster.grow, 3)
        await mq.topics.create("orders", partitions=2)
        for partition in PARTITIONS:
            await mq.publish("orders", VALUES[partition], partition=partition)
        replicas = [set(one.replicas) for one in (await mq.topics.describe("orders")).partitions]
        assert list(map(len, replicas)) == [3, 3]
        assert not replicas[0] & replicas[1]
        await asyncio.gather(
            *[feature(mq) for feature in (groups, transactions, prepared, timers, queues, traces)],
            *[asyncio.to_thread(kafka_transactions, cluster.kafka, name) for name in NAMES],
            asyncio.to_thread(kafka_shares, cluster.kafka, cluster.native),
        )
        assert await arriving(mq, "orders.dead.sharing") == VALUES
        await asyncio.to_thread(kafka_administration, cluster, replicas)
        await further_groups(mq)
        await asyncio.to_thread(kafka_factor, cluster.kafka)
        async with steady_stream(mq, "shrinking"):
            await asyncio.to_thread(cluster.shrink, 1, 2, 3, force=True)
        assert [one.node for one in await mq.topics.nodes()] == [4, 5, 6]
        assert await stored(mq, "invoices") == sorted(VALUES * 4)
        assert (await mq.groups.describe("billing")).lag == 0
        assert await stored(mq, "precious") == VALUES
        await mq.topics.delete("orders")


@asynccontextmanager
async def steady_stream(mq: corgi.Corgi, topic: str) -> AsyncIterator[None]:
    """Publish and receive one message at a time, until one round after the block ends."""
    await mq.topics.create(topic, partitions=2)
    over = asyncio.get_running_loop().create_future()

    async def stream() -> None:
        async with mq.subscribe(topic, start="earliest") as messages:
            offset, last = 0, False
            while not last:
                last = over.done()
                for partition in PARTITIONS:
                    assert (await mq.publish(topic, b"%d" % offset, partition=partition)).offset == offset
                    message = await anext(messages)
                    assert (message.partition, message.value) == (partition, b"%d" % offset)
                offset += 1
                await asyncio.wait([over], timeout=0.05)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(stream())
        yield
        over.set_result(None)


async def traces(mq: corgi.Corgi) -> None:
    for partition in PARTITIONS:
        [found] = await mq.trace("orders", at=(partition, 0))
        assert (found.events[0].kind, found.events[0].by) == ("published", "tester")


async def further_groups(mq: corgi.Corgi) -> None:
    """Use Paxos groups that are created after the client, its transactional name and the coordinators."""
    await mq.topics.create("precious", partitions=2, replicas=4)
    async with mq.atomic("mover") as tx:
        for partition in PARTITIONS:
            tx.publish("precious", VALUES[partition], partition=partition)
    async with mq.subscribe("precious", group="late", start="earliest") as messages:
        for _ in VALUES:
            (await anext(messages)).ack()
    [found] = await mq.trace("precious", at=(0, 0))
    assert [event.kind for event in found.events] == ["published", "done"]


def kafka_administration(cluster: ProcessCluster, replicas: list[set[int]]) -> None:
    for node in cluster.nodes:
        admin = AdminClient({"bootstrap.servers": node.kafka})
        told = admin.list_topics("orders", PATIENCE_S).topics["orders"].partitions
        assert [set(told[partition].replicas) for partition in PARTITIONS] == replicas
        assert all({one.leader, *one.isrs} <= set(one.replicas) for one in told.values())
    listed = admin.list_consumer_groups().result(PATIENCE_S).valid
    assert {*NAMES, "billing"} <= {one.group_id for one in listed}


def kafka_factor(servers: str) -> None:
    """Check that a replication factor above the cluster's has its own majority size."""
    admin, key = AdminClient({"bootstrap.servers": servers}), "min.insync.replicas"
    admin.create_topics([NewTopic("ledger", 1, 4, config={key: "3"})])["ledger"].result(PATIENCE_S)
    topic = ConfigResource(ConfigResource.Type.TOPIC, "ledger")
    assert admin.describe_configs([topic])[topic].result(PATIENCE_S)[key].value == "3"
    assert len(admin.list_topics("ledger", PATIENCE_S).topics["ledger"].partitions[0].replicas) == 4
