"""The consumer group metrics that a node exports to Prometheus."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

import corgi
from corgi.server.samples import samples
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


def consumers(broker: Broker) -> dict[tuple[str, str, str], float]:
    assert broker._driver is not None
    return {
        (one.name, *[text for _, text in one.labels]): one.value
        for one in samples(broker._driver)
        if one.name.startswith("consumer_")
    }


async def read(mq: corgi.Corgi, topic: str, count: int) -> None:
    stop = asyncio.Event()
    seen = []

    async def take(message: corgi.Delivered[bytes]) -> None:
        seen.append(message.offset)
        if len(seen) == count:
            stop.set()

    async with asyncio.timeout(PATIENCE_S):
        await mq.run(take, topic, group="mail", start="earliest", stop=stop)


async def test_consumer_group_lag_is_exported() -> None:
    hour_ago = datetime.now(UTC) - timedelta(hours=1)
    async with Broker() as broker, corgi.connect(broker.servers) as mq:
        for topic, queues in (("plain", False), ("inbox", True)):
            await mq.topics.create(topic, partitions=1, queues=queues)
            await mq.publish(topic, b"done", key="k", timestamp=hour_ago)
        assert consumers(broker) == {}
        for topic in ("plain", "inbox"):
            await read(mq, topic, 1)
            assert consumers(broker)["consumer_lag", "mail", topic] == 0
            assert consumers(broker)["consumer_behind_seconds", "mail", topic] == 0
            for _ in range(3):
                await mq.publish(topic, b"late", key="k", timestamp=hour_ago)
            assert consumers(broker)["consumer_lag", "mail", topic] == 3
            assert 3600 <= consumers(broker)["consumer_behind_seconds", "mail", topic] < 4000


async def test_the_end_of_a_transaction_is_no_lag() -> None:
    async with Broker() as broker, corgi.connect(broker.servers) as mq:
        await mq.topics.create("plain", partitions=4)
        async with mq.atomic() as tx:
            for partition in range(4):
                tx.publish("plain", b"done", partition=partition)
        ends = await mq.topics.offsets("plain")
        assert sum(ends.values()) > 4
        await read(mq, "plain", 4)
        assert consumers(broker) == {
            ("consumer_lag", "mail", "plain"): 0,
            ("consumer_behind_seconds", "mail", "plain"): 0,
        }
