"""Every feature on real nodes, none of which hosts all the data, with clients that connected before the cluster grew.

This is a single test, because setting up the cluster takes most of the time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import confluent_kafka as kafka
import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

import corgi
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

PARTITIONS = (0, 1)  # one in each Paxos group
NAMES = ("a", "d")  # their records are stored in different Paxos groups
VALUES = [b"0", b"1"]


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
            asyncio.to_thread(kafka_shares, cluster.kafka),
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


async def stored(mq: corgi.Corgi, topic: str) -> list[bytes]:
    return sorted([message.value async for message in mq.replay(topic)])


async def arriving(mq: corgi.Corgi, topic: str) -> list[bytes]:
    async with mq.subscribe(topic, start="earliest") as messages:
        return sorted([(await anext(messages)).value for _ in VALUES])


# ---- the SDK


async def groups(mq: corgi.Corgi) -> None:
    """Process exactly once into both Paxos groups, and again after a reset."""
    await mq.topics.create("invoices", partitions=2)
    seen: set[bytes] = set()
    done = asyncio.Event()

    async def bill(message: corgi.Delivered[bytes]) -> list[corgi.Message[bytes]]:
        seen.add(message.value)
        if len(seen) == len(VALUES):
            done.set()
        return [corgi.Message(topic="invoices", partition=one, value=message.value) for one in PARTITIONS]

    await mq.run(bill, "orders", group="billing", semantics="exactly_once", start="earliest", stop=done)
    assert "billing" in [group.name for group in await mq.groups.list()]
    await mq.groups.reset("billing", "orders", to="earliest")
    assert (await mq.groups.describe("billing")).lag == len(VALUES)
    seen.clear()
    done.clear()
    await mq.run(bill, "orders", group="billing", semantics="exactly_once", stop=done)


async def transactions(mq: corgi.Corgi) -> None:
    await mq.topics.create("moves", partitions=2)
    async with mq.atomic("mover") as tx:
        for partition in PARTITIONS:
            tx.publish("moves", VALUES[partition], partition=partition)
    assert tx.receipt.two_phase
    assert await stored(mq, "moves") == VALUES
    await mq.topics.trim("moves", before="latest")
    assert await stored(mq, "moves") == []


async def prepared(mq: corgi.Corgi) -> None:
    async def decide(_: corgi.Check) -> bool:
        return True

    await mq.topics.create("placed", partitions=2)
    for partition in PARTITIONS:
        await mq.prepare("placed", VALUES[partition], partition=partition, producer="shop", check_after="1s")
    assert [one.state for one in await mq.transactions() if one.name == "shop"] == ["prepared"] * 2
    async with mq.answer("shop", decide):
        assert await arriving(mq, "placed") == VALUES


async def timers(mq: corgi.Corgi) -> None:
    await mq.topics.create("later", partitions=2)
    far = [await mq.publish("later", b"never", partition=partition, delay="1h") for partition in PARTITIONS]
    assert (await mq.timers.list("later")).total == len(far)
    for partition, timer in enumerate(far):
        await timer.cancel()
        await mq.publish("later", VALUES[partition], partition=partition, delay="50ms")
    assert await arriving(mq, "later") == VALUES


async def queues(mq: corgi.Corgi) -> None:
    keys = [f"user-{number}" for number in range(6)]
    assert {(await mq.publish("inbox", key, key=key)).partition for key in keys} == set(PARTITIONS)
    assert (await mq.queues.list("inbox", group="app")).total == len(keys)
    for key in keys:
        async with mq.queue("inbox", key, group="app") as queue:
            (await anext(queue)).ack()
    assert (await mq.queues.list("inbox", group="app")).total == 0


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


# ---- Kafka's clients


def polled(poll: Callable[[], Any]) -> list[bytes]:
    found: list[bytes] = []

    def complete() -> bool:
        found.extend(message.value() for message in poll() if not message.error())
        return len(found) >= len(VALUES)

    eventually_sync(complete, lambda: found)
    return sorted(found)


def kafka_transactions(servers: str, name: str) -> None:
    """Commit offsets through a group coordinator that does not store the transaction's record."""
    group, protocol = (NAMES[1], "classic") if name == NAMES[0] else (NAMES[0], "consumer")
    settings = {"group.id": group, "group.protocol": protocol, "auto.offset.reset": "earliest"}
    with closing(kafka.Consumer({"bootstrap.servers": servers, "enable.auto.commit": False, **settings})) as consumer:
        consumer.subscribe(["orders"])
        assert polled(lambda: consumer.consume(2, 0.1)) == VALUES
        producer = kafka.Producer({"bootstrap.servers": servers, "transactional.id": name})
        producer.init_transactions(PATIENCE_S)
        producer.begin_transaction()
        for partition in PARTITIONS:
            producer.produce(f"copy-{name}", VALUES[partition], partition=partition)
        places = [kafka.TopicPartition("orders", partition, 1) for partition in PARTITIONS]
        producer.send_offsets_to_transaction(places, consumer.consumer_group_metadata(), PATIENCE_S)
        producer.commit_transaction(PATIENCE_S)
        assert [one.offset for one in consumer.committed(places, PATIENCE_S)] == [1, 1]
    with closing(kafka.Consumer({"bootstrap.servers": servers, "group.id": "reader"})) as reader:
        reader.assign([kafka.TopicPartition(f"copy-{name}", partition, 0) for partition in PARTITIONS])
        assert polled(lambda: reader.consume(2, 0.1)) == VALUES


def kafka_shares(servers: str) -> None:
    """Check that both leaders start the share group at the earliest offset and dead-letter rejected messages."""
    admin, group = AdminClient({"bootstrap.servers": servers}), ConfigResource(ConfigResource.Type.GROUP, "sharing")
    key = "share.auto.offset.reset"
    group.add_incremental_config(ConfigEntry(key, "earliest", incremental_operation=AlterConfigOpType.SET))
    admin.incremental_alter_configs([group])[group].result(PATIENCE_S)
    assert admin.describe_configs([group])[group].result(PATIENCE_S)[key].value == "earliest"
    settings = {"bootstrap.servers": servers, "group.id": "sharing", "share.acknowledgement.mode": "explicit"}
    with closing(kafka.ShareConsumer(settings)) as consumer:

        def reject() -> list[Any]:
            messages = [message for message in consumer.poll(0.1) if not message.error()]
            for message in messages:
                consumer.acknowledge(message, kafka.AcknowledgeType.REJECT)
            return messages

        consumer.subscribe(["orders"])
        assert polled(reject) == VALUES
        consumer.commit_sync(PATIENCE_S)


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
