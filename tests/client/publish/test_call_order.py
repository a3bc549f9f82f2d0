"""Concurrent calls of one client keep the order of their key, whichever options they have."""

import asyncio
import random

import pytest

import corgi
from corgi import CorgiError
from corgi.broker.time.timekeeper import Timekeeper
from corgi.client.publish.gathering import Gatherer
from corgi.wire.dedup_messages import PublishEach, PublishOnce
from suites.known_issues import expect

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


async def test_first_jobs_of_a_function_keep_their_order(virtual_cluster, mq):
    app = corgi.App("a", connection=corgi.connect(virtual_cluster.servers))

    @app.job()
    async def echo(n: int) -> int:
        return n

    calls = []
    for n in range(30):
        calls.append(asyncio.create_task(echo.submit(n, key="k", **({} if n % 3 else {"unique": str(n)}))))
        await asyncio.sleep(0.001)
    await asyncio.gather(*calls)
    assert [int(message.value) async for message in mq.replay(echo.topic)] == list(range(30))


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


async def test_queued_messages_follow_a_waiting_one(virtual_cluster, mq):
    await create(mq)
    calls = [asyncio.create_task(mq.publish("t", str(n), key="k", dedup_id=name)) for n, name in enumerate(["0", None])]
    await asyncio.sleep(0)
    mq.publish_nowait("t", "2", key="k")
    await asyncio.gather(mq.publish_many("t", [(b"k", b"3"), (b"k", b"4")]), *calls)
    assert await values(mq) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("end", ["flush", "close"])
async def test_held_message_is_stored_by_a_flush(virtual_cluster, mq, end):
    await create(mq)
    async with corgi.connect(virtual_cluster.servers) as other:
        first = asyncio.create_task(other.publish("t", "0", key="k", dedup_id="0"))
        await asyncio.sleep(0)
        receipt = other.publish_nowait("t", "1", key="k")
        await getattr(other, end)()
    assert [(await first).offset, (await receipt).offset] == [0, 1]


async def test_held_message_keeps_its_share_of_a_full_buffer(virtual_cluster, mq):
    await create(mq)
    async with corgi.connect(virtual_cluster.servers, buffer_bytes=64 * 1024, batch_bytes=16 * 1024) as other:
        await other.topics.describe("t")
        first = asyncio.create_task(other.publish("t", "0", key="k", dedup_id="0"))
        await asyncio.sleep(0)
        await other.publish_many("t", [("k", str(n).ljust(n * 100)) for n in range(1, MANY)])
        await first
    assert await values(mq) == list(range(MANY))


async def test_available_topic_holds_no_message_back(virtual_cluster, mq):
    await mq.topics.create("t", availability="available")
    await mq.publish("t", "0", key="k")
    await asyncio.sleep(2)
    for node in list(virtual_cluster.nodes.members)[1:]:
        virtual_cluster.nodes.kill(node)
    await asyncio.sleep(8)
    first = asyncio.create_task(mq.publish("t", "1", key="k", dedup_id="1"))
    await asyncio.sleep(0)
    assert (await mq.publish("t", "2", key="k")).spooled_on
    assert first.cancel()


async def test_backlog_of_a_key_shares_requests_after_a_stall(virtual_cluster, mq, monkeypatch):
    await create(mq)
    sent, ask = [], mq._shell.core.ask
    monkeypatch.setattr(mq._shell.core, "ask", lambda one, *a, **k: (sent.append(type(one)), ask(one, *a, **k)))
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.pause(node)
    calls = []
    for n in range(MANY):
        calls.append(asyncio.create_task(mq.publish("t", str(n), key="k", dedup_id=str(n))))
        await asyncio.sleep(0.02)
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.resume(node)
    await asyncio.gather(*calls)
    assert sent.count(PublishOnce) + sent.count(PublishEach) < 10
    assert await values(mq) == list(range(MANY))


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


async def test_held_message_times_out_while_its_topic_is_unknown(virtual_cluster, mq):
    await create(mq)
    async with corgi.connect(virtual_cluster.servers) as other:
        for node in virtual_cluster.nodes.members:
            virtual_cluster.nodes.pause(node)
        first = other.publish("t", "0", key="k", dedup_id="0", timeout=1)
        errors = await asyncio.gather(first, other.publish("t", "1", key="k", timeout=2), return_exceptions=True)
        for node in virtual_cluster.nodes.members:
            virtual_cluster.nodes.resume(node)
        await asyncio.sleep(3)
    assert [(type(error), error.in_doubt) for error in errors] == [(CorgiError, False)] * 2
    assert await values(mq) == []


@pytest.mark.known_issue("held-message-outlasts-its-timeout")
async def test_held_message_keeps_its_deadline(virtual_cluster, mq):
    await create(mq)
    async with corgi.connect(virtual_cluster.servers, publish_timeout=10) as other:
        await other.publish("t", "0", key="k")
        for node in virtual_cluster.nodes.members:
            virtual_cluster.nodes.pause(node)
        first = asyncio.create_task(other.publish("t", "1", key="k", dedup_id="1"))
        await asyncio.sleep(1)
        began = virtual_cluster.now
        await asyncio.gather(first, other.publish("t", "2", key="k"), return_exceptions=True)
        waited_s = virtual_cluster.now - began
    expect(waited_s < 13, True)


@pytest.mark.known_issue("burst-of-one-key-is-slow")
async def test_named_timers_of_a_key_share_requests(virtual_cluster, mq, monkeypatch):
    await create(mq)
    sent, ask = [], mq._shell.core.ask
    monkeypatch.setattr(mq._shell.core, "ask", lambda one, *a, **k: (sent.append(one), ask(one, *a, **k)))
    await asyncio.gather(*[LATER["named timer"](mq, str(n), "k") for n in range(MANY)])
    expect(len(sent) < 10, True)
