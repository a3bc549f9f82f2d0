"""Where a librdkafka consumer starts if its committed offsets are not available at once."""

import asyncio
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

import corgi
from corgi.base.errors import CorgiError
from corgi.broker.consumers.classic.commits import ClassicCommits
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

FAILURES = 4  # more than librdkafka's retries of one request


@pytest.fixture
async def servers():
    """The Kafka address of a broker whose topic `orders` has two messages."""
    broker = Broker(kafka=True)
    await broker.start()
    try:
        async with corgi.connect(broker.servers) as mq:
            await mq.topics.create("orders", partitions=1)
            await mq.publish_many("orders", [b"first", b"second"])
        yield broker.kafka_servers
    finally:
        await broker.stop()


def consumer_of(servers, protocol="classic"):
    settings = {"group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": servers, "group.protocol": protocol, **settings})
    consumer.subscribe(["orders"])
    return closing(consumer)


def next_value(consumer):
    while (message := consumer.poll(PATIENCE_S)) is not None:
        if not message.error():
            return message.value()
    return None


def first_value(servers, protocol="classic"):
    with consumer_of(servers, protocol) as consumer:
        return next_value(consumer)


@pytest.mark.parametrize(("error", "protocol"), [("not-leader", "consumer"), ("timeout", "classic")])
async def test_consumer_starts_after_its_offset_requests_fail(servers, monkeypatch, error, protocol):
    errors = [error] * FAILURES
    fetch = ClassicCommits.fetch

    async def fail_first(*arguments):
        if errors:
            raise CorgiError(errors.pop())
        return await fetch(*arguments)

    monkeypatch.setattr(ClassicCommits, "fetch", fail_first)
    assert await asyncio.to_thread(first_value, servers, protocol) == b"first"
    assert not errors


async def test_next_owner_waits_for_a_transaction_with_the_first_commit(servers, monkeypatch):
    producer = Producer({"bootstrap.servers": servers, "transactional.id": "biller", "transaction.timeout.ms": 600_000})

    def process_and_leave():
        producer.init_transactions(PATIENCE_S)
        with consumer_of(servers) as consumer:
            assert next_value(consumer) == b"first"
            producer.begin_transaction()
            offsets = [TopicPartition("orders", 0, 1)]
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), PATIENCE_S)

    await asyncio.to_thread(process_and_leave)
    lookups = []
    fetch = ClassicCommits.fetch

    async def observed(*arguments):
        lookups.append(await fetch(*arguments))
        return lookups[-1]

    monkeypatch.setattr(ClassicCommits, "fetch", observed)
    received = asyncio.create_task(asyncio.to_thread(first_value, servers))
    await eventually(lambda: lookups)
    await asyncio.to_thread(producer.commit_transaction, PATIENCE_S)
    assert await received == b"second"
