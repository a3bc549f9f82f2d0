"""The pull receiver in virtual time."""

import asyncio
import gc
import select
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

import corgi
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


async def fill(mq, topic, count, *, partitions=1):
    await mq.topics.create(topic, queues=True, partitions=partitions)
    await mq.publish_many(topic, [(f"k{n}", b"%d" % n) for n in range(count)])


async def take(receiver, count):
    messages = []
    while len(messages) < count:
        messages += await receiver.receive(count - len(messages))
    return messages


@pytest.mark.parametrize(("partitions", "prefetch"), [(1, 8), (8, 8), (8, 1), (3, 8)])
async def test_prefetch_is_one_limit_across_partitions(mq, name, partitions, prefetch):
    await fill(mq, name, 100, partitions=partitions)
    async with mq.receiver(name, group="g", prefetch=prefetch) as first:
        held = await take(first, prefetch)
        async with mq.receiver(name, group="g", prefetch=200) as second:
            others = await take(second, 100 - prefetch)  # so the first receiver holds nothing more
            assert await first.receive(timeout=0) == []
            assert {int(message.value) for message in held + others} == set(range(100))
            assert {message.attempt for message in others} == {1}


@pytest.mark.parametrize("received", [0, 1])
async def test_closed_receiver_is_freed_with_its_unsettled_messages(mq, name, received):
    await fill(mq, name, 3)
    async with mq.receiver(name, group="g") as receiver:
        await (await take(receiver, 1))[0].ack()
        await take(receiver, received)
    pump = weakref.ref(receiver._pump)
    del receiver
    await asyncio.sleep(60)
    gc.collect()
    assert pump() is None


async def test_a_small_prefetch_drains_every_topic(mq, name):
    topics = [f"{name}-{n}" for n in range(3)]
    for topic, count in zip(topics, (30, 1, 5), strict=True):
        await fill(mq, topic, count)
    async with mq.receiver(topics, group="g", prefetch=1) as receiver:
        for _ in range(36):
            (message,) = await receiver.receive(10)
            await message.ack()
    assert [(await mq.queues.list(topic, group="g")).total for topic in topics] == [0, 0, 0]


async def test_release_counts_no_attempt_and_keeps_the_order_of_a_key(mq, name):
    await mq.topics.create(name, queues=True)
    await mq.publish_many(name, [("k", b"%d" % n) for n in range(3)])
    seen = []
    async with mq.receiver(name, group="g", backoff="1ms") as receiver:
        for settle in ("release", "retry", "release", "ack", "ack", "ack"):
            (message,) = await receiver.receive(5)
            seen.append((message.value, message.attempt))
            await getattr(message, settle)()
    assert seen == [(b"0", 1), (b"0", 1), (b"0", 2), (b"0", 2), (b"1", 1), (b"2", 1)]


async def test_prefetch_zero_stops_deliveries_and_keeps_received_messages(mq, name):
    await fill(mq, name, 10)
    async with mq.receiver(name, group="g", prefetch=4) as receiver:
        (kept,) = await receiver.receive()
        receiver.set_prefetch(0)
        async with mq.receiver(name, group="g") as other:
            assert kept.offset not in {message.offset for message in await take(other, 9)}
        await kept.ack()
        assert await receiver.receive(timeout=0) == []
        receiver.set_prefetch(20)
        assert len(await take(receiver, 9)) == 9


async def test_topics_can_change_while_messages_are_unsettled(mq, name):
    await fill(mq, f"{name}-a", 5)
    await fill(mq, f"{name}-b", 2)
    async with mq.receiver([], group="g") as receiver:
        await receiver.set_topics(f"{name}-a")
        (kept,) = await receiver.receive()
        with pytest.raises(corgi.CorgiError, match="missing"):
            await receiver.set_topics([f"{name}-b", f"{name}-missing"])
        await receiver.set_topics(f"{name}-b")
        assert {message.topic for message in await take(receiver, 2)} == {f"{name}-b"}
        await kept.ack()
        async with mq.receiver(f"{name}-a", group="g") as other:
            assert len(await take(other, 4)) == 4


async def test_failures_reach_the_trace_and_the_dead_letters(mq, name):
    await fill(mq, name, 3)
    async with mq.receiver(name, group="g", attempts=2, backoff="1ms") as receiver:
        first, second, third = sorted(await take(receiver, 3), key=lambda message: message.offset)
        await second.reject(KeyError("user"))
        await third.ack()
        await third.record_failure("ZeroDivisionError: late", dead_letter=True)
        await first.retry(reason="busy")
        async with (await receiver.receive())[0]:
            raise ValueError("again")
    letters = {letter.value: letter.header("corgi-error") async for letter in mq.replay(f"{name}.dead.g")}
    assert letters == {b"0": b"ValueError: again", b"1": b"KeyError: 'user'", b"2": b"ZeroDivisionError: late"}
    traces = [(await mq.trace(name, at=(0, offset)))[0] for offset in (0, 2)]
    texts = [[(event.kind, event.text) for event in trace.events if event.text] for trace in traces]
    assert texts == [[("failed", "busy"), ("dead", "ValueError: again")], [("dead", "ZeroDivisionError: late")]]


async def test_an_exhausted_message_is_delivered_on_request(mq, name):
    await fill(mq, name, 1)
    async with mq.receiver(name, group="g", backoff="1ms") as receiver:
        await (await receiver.receive())[0].retry()
    async with mq.receiver(name, group="g", attempts=1, deliver_exhausted=True) as receiver:
        (message,) = await receiver.receive()
        assert (message.attempt, message.exhausted) == (2, True)


async def test_typed_topics_dead_letter_invalid_values(mq, name):
    await mq.topics.create(name, queues=True)
    await mq.publish_many(name, [("k", b"oops"), ("k", b"7")])
    async with mq.topic(name, int).receiver(group="g", prefetch=1) as receiver:
        assert (await anext(receiver)).value == 7
    assert [letter.value async for letter in mq.replay(f"{name}.dead.g")] == [b"oops"]


async def test_closing_ends_waiting_calls_and_settlements(mq, name):
    await fill(mq, name, 2)
    receiver = mq.receiver(name, group="g")
    acked, late = await take(receiver, 2)
    waiting = asyncio.ensure_future(anext(receiver, None))
    pending = acked.ack()
    with pytest.raises(corgi.CorgiError) as twice:
        acked.release()
    with pytest.raises(corgi.CorgiError, match="block"):
        pending.result()
    await receiver.close()
    await pending
    assert (twice.value.code, await waiting, receiver.fileno()) == ("not-delivered", None, -1)
    with pytest.raises(corgi.CorgiError, match="closed"):
        await late.ack()
    async with mq.receiver(name, group="g") as again:
        assert [(one.offset, one.attempt) for one in await again.receive(5)] == [(late.offset, 1)]


async def test_a_settlement_fails_after_the_group_was_reset(mq, name):
    await fill(mq, name, 1)
    async with mq.receiver(name, group="g") as receiver:
        (old,) = await receiver.receive()
        await mq.groups.reset("g", name, "earliest")
        (new,) = await receiver.receive()
        with pytest.raises(corgi.CorgiError) as lost:
            await old.ack()
        assert lost.value.code == "not-delivered"
        await new.ack()


@pytest.mark.parametrize("options", [{"prefetch": -1}, {"prefetch": 10_001}, {"attempts": 0}, {"group": ""}])
async def test_invalid_arguments_fail_at_the_call(mq, options):
    with pytest.raises(corgi.CorgiError) as error:
        mq.receiver("jobs", **{"group": "g", **options})
    assert error.value.code == "invalid-argument"


def test_the_descriptor_is_readable_while_messages_wait(servers, name):
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name, queues=True)
        with mq.receiver([name], group="g") as receiver:
            assert receiver.receive(timeout=0.01) == []
            assert select.select([receiver], [], [], 0)[0] == []
            mq.publish(name, b"x", key="k")
            assert select.select([receiver], [], [], PATIENCE_S)[0] == [receiver]
            (message,) = receiver.receive(limit=8, timeout=0)
            assert select.select([receiver], [], [], 0)[0] == []
            message.ack().result()


def test_any_thread_may_receive_and_acknowledge(servers, name):
    with corgi.connect_sync(servers) as mq, ThreadPoolExecutor(8) as pool:
        mq.topics.create(name, queues=True, partitions=2)
        mq.publish_many(name, [(f"k{n % 50}", b"%d" % n) for n in range(400)])
        with mq.receiver(name, group="g", prefetch=16) as receiver:

            def work(_):
                message = next(receiver)
                message.ack().result()
                return int(message.value)

            assert sorted(pool.map(work, range(400))) == list(range(400))
        assert mq.queues.list(name, group="g").total == 0


def test_a_topic_without_queues_is_refused(servers, name):
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name)
        with pytest.raises(corgi.CorgiError, match="has no queues"):
            mq.receiver(name, group="g")


@pytest.mark.parametrize(("key", "priorities"), [(None, 1), (None, 3), ("k", 1), ("k", 3)])
async def test_unordered_messages_are_released_alone(mq, name, key, priorities):
    await mq.topics.create(name, queues=True, keyless=True, priorities=priorities)
    await mq.queues.configure(name, group="g", key_concurrency=4)
    for number in range(12):
        await mq.publish(name, b"", key=key, priority=number % priorities or None)
    async with mq.receiver(name, group="g", prefetch=4) as receiver:
        released, *kept = await take(receiver, 4)
        assert released.priority == priorities - 1
        receiver.set_prefetch(0)
        await released.release()
        receiver.set_prefetch(4)
        kept += await take(receiver, 1)
        receiver.set_prefetch(1)
        for message in kept:
            await message.ack()
        for _ in range(8):
            kept += await receiver.receive(4)
            await kept[-1].ack()
    assert sorted((message.offset, message.attempt) for message in kept) == [(offset, 1) for offset in range(12)]
