"""Concurrent calls of one client keep the order of their key, whichever options they have."""

import asyncio
import random

import pytest

import corgi
from corgi import CorgiError
from corgi.broker.time.timekeeper import Timekeeper
from corgi.client.publish.gathering import Gatherer
from corgi.wire.dedup_messages import PublishEach, PublishOnce

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]
MANY = 120
AT_ONCE = {
    "publish": lambda mq, n, key: mq.publish("t", n, key=key),
    "expiring": lambda mq, n, key: mq.publish("t", n, key=key, expires="1h"),
    "deduplicated": lambda mq, n, key: mq.publish("t", n, key=key, dedup_id=n),
    "with a timeout": lambda mq, n, key: mq.publish("t", n, key=key, dedup_id=n, timeout=30),
    "submit": lambda mq, n, key: mq.submit("t", n, key=key),
    "unique": lambda mq, n, key: mq.submit("t", n, key=key, unique=n),
    "named": lambda mq, n, key: mq.submit("t", n, key=key, name=n),
}
LATER = {
    "publish": lambda mq, n, key: mq.publish("t", n, key=key, delay="1s"),
    "named timer": lambda mq, n, key: mq.publish("t", n, key=key, delay="1s", timer_id=n),
    "replacing": lambda mq, n, key: mq.publish("t", n, key=key, delay="1s", timer_id=n, replace=True),
    "submit": lambda mq, n, key: mq.submit("t", n, key=key, delay="1s"),
    "unique": lambda mq, n, key: mq.submit("t", n, key=key, delay="1s", unique=n),
    "debounced": lambda mq, n, key: mq.submit("t", n, key=key, debounce="1s", timer_id=n),
}


async def create(mq):
    await mq.topics.create("t", kind="tasks", partitions=1)
    await mq.topics.describe("t")


async def values(mq):
    assert not mq._order.last
    return [int(message.value) async for message in mq.replay("t")]


@pytest.mark.parametrize("cause", ["nothing", "failover", "new client"])
@pytest.mark.parametrize("keys", [1, 25])
@pytest.mark.parametrize("calls", [AT_ONCE, LATER], ids=["at once", "later"])
async def test_concurrent_calls_keep_the_order_of_their_key(virtual_cluster, mq, calls, keys, cause):
    await create(mq)
    leader = (await mq.topics.describe("t")).partitions[0].leader
    chosen = random.Random(keys).choices(list(calls.values()), k=MANY)
    async with corgi.connect(virtual_cluster.servers) as other:
        client, tasks = other if cause == "new client" else mq, []
        for n, call in enumerate(chosen):
            tasks.append(asyncio.create_task(call(client, str(n), str(n % keys))))
            if n % 8 == 7:
                await asyncio.sleep(0.0002)
            if cause == "failover" and n == MANY // 2:
                virtual_cluster.nodes.kill(leader)
        await asyncio.gather(*tasks)
    await asyncio.sleep(3)
    assert sorted(await values(mq), key=lambda n: n % keys) == sorted(range(MANY), key=lambda n: n % keys)


@pytest.mark.parametrize("keys", [1, 60])
async def test_unique_jobs_with_keys_share_requests(virtual_cluster, mq, monkeypatch, keys):
    await create(mq)
    sent, ask = [], mq._shell.core.ask
    monkeypatch.setattr(mq._shell.core, "ask", lambda one, *a, **k: (sent.append(type(one)), ask(one, *a, **k)))
    await asyncio.gather(*[mq.submit("t", str(n), key=str(n % keys), unique=str(n)) for n in range(600)])
    assert sent.count(PublishOnce) + sent.count(PublishEach) < 30
    assert sorted(await values(mq), key=lambda n: n % keys) == sorted(range(600), key=lambda n: n % keys)


async def test_deduplicated_message_follows_a_queued_one(virtual_cluster, mq):
    await create(mq)
    for n in range(0, 20, 2):
        mq.publish_nowait("t", str(n), key="k")
        await mq.publish("t", str(n + 1), key="k", dedup_id=str(n))
    assert await values(mq) == list(range(20))


async def test_cancelled_call_stays_before_the_next(virtual_cluster, mq, monkeypatch):
    await create(mq)
    send, is_sending = Gatherer._send_shared, asyncio.Event()

    async def late(*arguments):
        is_sending.set()
        await asyncio.sleep(1)
        return await send(*arguments)

    monkeypatch.setattr(Gatherer, "_send_shared", late)
    calls = [asyncio.create_task(mq.submit("t", str(n), key="k", unique=str(n))) for n in range(3)]
    await is_sending.wait()
    for call in calls:
        call.cancel()
    await mq.submit("t", "3", key="k")
    await asyncio.sleep(2)
    assert await values(mq) == [0, 1, 2, 3]


@pytest.mark.parametrize("options", [{}, {"unique": "1"}, {"name": "1"}])
async def test_call_that_times_out_behind_another_is_not_stored(virtual_cluster, mq, options):
    await create(mq)
    for node in virtual_cluster.nodes.up():
        virtual_cluster.nodes.pause(node)
    first = asyncio.create_task(mq.submit("t", "0", key="k", unique="0"))
    await asyncio.sleep(0)
    with pytest.raises(CorgiError, match="earlier message") as raised:
        await mq.submit("t", "1", key="k", timeout=1, **options)
    assert (raised.value.code, raised.value.in_doubt) == ("timeout", False)
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.resume(node)
    await first
    await asyncio.sleep(1)
    assert await values(mq) == [0]


@pytest.mark.parametrize("call", ["publish", "submit"])
async def test_slower_clock_does_not_reorder_delayed_messages(virtual_cluster, mq, monkeypatch, call):
    await create(mq)
    await LATER[call](mq, "0", "k")
    date_ms = Timekeeper.date_ms
    monkeypatch.setattr(Timekeeper, "date_ms", lambda self: date_ms(self) - 200)
    await LATER[call](mq, "1", "k")
    await asyncio.sleep(3)
    assert await values(mq) == [0, 1]
