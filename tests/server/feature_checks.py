"""Short uses of each feature on topics with two partitions, for tests of clusters that have grown."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from typing import Any

import confluent_kafka as kafka
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

import corgi
from waiting import PATIENCE_S, eventually_sync

PARTITIONS = (0, 1)  # one in each Paxos group
NAMES = ("a", "d")  # their records are stored in different Paxos groups
VALUES = [b"0", b"1"]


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


def kafka_shares(servers: str, native: str) -> None:
    """Check that both leaders start the share group at the earliest offset and dead-letter rejected messages.

    Leadership returns to a new node some seconds after it has joined. A rejection that meets this handover is refused,
    and the new leader delivers the message again. So the consumer stays until the dead letters are stored.
    """
    admin, group = AdminClient({"bootstrap.servers": servers}), ConfigResource(ConfigResource.Type.GROUP, "sharing")
    key = "share.auto.offset.reset"
    group.add_incremental_config(ConfigEntry(key, "earliest", incremental_operation=AlterConfigOpType.SET))
    admin.incremental_alter_configs([group])[group].result(PATIENCE_S)
    assert admin.describe_configs([group])[group].result(PATIENCE_S)[key].value == "earliest"
    settings = {"bootstrap.servers": servers, "group.id": "sharing", "share.acknowledgement.mode": "explicit"}
    received: list[bytes] = []
    outcomes: list[tuple[bytes, str]] = []  # of the rejections; commit_sync omits those that a poll has sent

    def record(offsets: dict[kafka.TopicPartition, set[int]], error: kafka.KafkaException | None) -> None:
        outcomes.extend((VALUES[one.partition], error.args[0].name() if error else "confirmed") for one in offsets)

    def explain() -> str:
        return f"received: {received}; rejections: {outcomes}; dead letters by partition: {letter_counts(mq)}"

    with corgi.connect_sync(native) as mq, closing(kafka.ShareConsumer(settings)) as consumer:

        def reject() -> bool:
            for message in consumer.poll(0.1):
                if not message.error():
                    received.append(message.value())
                    consumer.acknowledge(message, kafka.AcknowledgeType.REJECT)
            return sum(letter_counts(mq).values()) >= len(VALUES)

        consumer.set_acknowledgement_commit_callback(record)
        consumer.subscribe(["orders"])
        eventually_sync(reject, explain)
        consumer.close()  # reports the remaining outcomes
        refused = [value for value, outcome in outcomes if outcome == "NOT_LEADER_FOR_PARTITION"]
        confirmed = [value for value, outcome in outcomes if outcome == "confirmed"]
        assert sorted(received) == sorted(refused + confirmed), explain()
        assert len(confirmed) == len(set(confirmed)), explain()
        assert letter_counts(mq) == dict.fromkeys(PARTITIONS, 1), explain()


def letter_counts(mq: corgi.sync.Corgi) -> dict[int, int]:
    try:
        return dict(mq.topics.offsets("orders.dead.sharing", "latest"))
    except corgi.CorgiError as error:
        if error.code != "unknown-topic":
            raise
        return {}
