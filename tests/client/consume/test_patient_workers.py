"""Workers that outlast an outage of their dependencies, or that start before their topic exists."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import corgi
from corgi.client.consume.retry_policy import RetryPolicy
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


def test_the_named_policy_lasts_about_a_day() -> None:
    policy = RetryPolicy.from_arguments(**corgi.RETRY_FOR_A_DAY)
    assert 23.5 < sum(map(policy.delay_s, range(1, policy.attempts))) / 3_600 < 24.5
    with pytest.raises(TypeError):
        corgi.RETRY_FOR_A_DAY["attempts"] = 1


@pytest.mark.parametrize("queues", [True, False])
async def test_the_named_policy_outlasts_an_outage_and_keeps_key_order(virtual_cluster, mq, name, queues) -> None:
    await mq.topics.create(name, queues=queues, partitions=1)
    await mq.publish_many(name, [("ada", b"needs the database"), ("ada", b"later"), ("bob", b"other")])
    stop, handled, back_at = asyncio.Event(), [], virtual_cluster.now + 60

    def handler(message: corgi.Delivered[bytes]) -> None:
        if message.value == b"needs the database" and virtual_cluster.now < back_at:
            raise ConnectionError
        handled.append(message.value)
        if len(handled) == 3:
            stop.set()

    totals = await mq.run(handler, name, group="g", start="earliest", stop=stop, **corgi.RETRY_FOR_A_DAY)
    assert (handled, totals.dead) == ([b"other", b"needs the database", b"later"], 0)


@pytest.mark.parametrize(("queues", "order"), [(True, "key"), (False, "key"), (False, "none")])
async def test_a_worker_waits_for_its_topics_and_misses_nothing(mq, name, queues, order, caplog) -> None:
    stop, handled, topics = asyncio.Event(), set(), [f"{name}.a", f"{name}.b"]

    def handler(message: corgi.Delivered[bytes]) -> None:
        handled.add(message.topic)
        if len(handled) == 2:
            stop.set()

    running = asyncio.create_task(mq.run(handler, topics, group="g", order=order, wait_for_topic=True, stop=stop))
    for topic in topics:
        await asyncio.sleep(5)
        assert not running.done()
        await mq.topics.create(topic, queues=queues)
        await mq.publish(topic, b"first", key="k")
    assert (await running).handled == 2
    assert caplog.text.count("waits for the topic") == 1


async def test_a_waiting_worker_can_be_stopped(mq, name) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().call_later(3, stop.set)
    assert (await mq.run(print, name, group="g", wait_for_topic=True, stop=stop)).handled == 0
    with pytest.raises(corgi.CorgiError, match=name) as raised:
        await mq.run(print, name, group="g")
    assert raised.value.code == "unknown-topic"


async def test_a_waiting_worker_ends_when_its_client_closes(virtual_cluster, name) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        running = asyncio.create_task(mq.run(print, name, group="g", wait_for_topic=True))
        await asyncio.sleep(3)
    with pytest.raises(corgi.CorgiError) as raised:
        await running
    assert raised.value.code == "closed"


def test_a_synchronous_worker_waits_for_its_topic(servers, name, caplog) -> None:
    stop = threading.Event()
    with corgi.connect_sync(servers) as mq, ThreadPoolExecutor() as pool:
        options = {"group": "g", "wait_for_topic": True, "stop": stop, **corgi.RETRY_FOR_A_DAY}
        running = pool.submit(mq.run, lambda _: stop.set(), name, **options)
        try:
            eventually_sync(lambda: "waits for the topic" in caplog.text)
            mq.topics.create(name)
            mq.publish(name, b"first")
            assert running.result(PATIENCE_S).handled == 1
        finally:
            stop.set()
