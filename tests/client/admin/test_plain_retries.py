"""Retrying the dead letters of a plain topic for their own consumer group."""

import asyncio

import pytest
from tests.client.consume.runner_variants import MemoryStore

import corgi
from corgi.base.topics.part_names import retry_topic
from corgi.client.admin.dead_letters import DeadLetters
from waiting import eventually

pytestmark = pytest.mark.long

WAYS = {
    "key": {},
    "partition": {"order": "partition"},
    "slices": {"sharing": "key"},
    "exactly once": {"semantics": "exactly_once"},
}


async def reject_all(mq, topic, group="billing", **options):
    async def reject(message):
        message.reject("declined")

    await mq.run(reject, topic, group=group, until_idle=True, **options)
    return mq.dead_letters(topic, group=group)


async def handled_by(mq, topic, group="billing", **options):
    seen = []

    async def handle(message):
        seen.append(message)

    await mq.run(handle, topic, group=group, until_idle=True, **options)
    return seen


@pytest.mark.parametrize("group", ["billing", "billing/europe"])
@pytest.mark.parametrize(
    "options", [{}, {"order": "none"}, {"semantics": "exactly_once"}, {"sharing": "key"}, {"start": "latest"}]
)
async def test_only_its_group_receives_a_retried_letter(mq, group, options):
    await mq.topics.create("orders", partitions=2)
    await handled_by(mq, "orders", group, **options)
    await mq.publish_many("orders", [("a", b"1"), ("a", b"2")])
    await mq.run(lambda message: message.reject(), "orders", group=group, until_idle=True, threads=False, **options)
    assert len(await handled_by(mq, "orders", "shipping")) == 2
    assert await mq.dead_letters("orders", group=group).retry() == (2, 0)
    seen = await handled_by(mq, "orders", group, **options)
    assert sorted([(one.value, one.attempt, one.header("corgi-topic")) for one in seen]) == [
        (b"1", 1, b"orders"),
        (b"2", 1, b"orders"),
    ]
    assert await handled_by(mq, "orders", "shipping") == []


async def test_retry_keeps_the_newest_value_of_a_table(mq):
    await mq.topics.create("prices", kind="table")
    await mq.publish("prices", b"old", key="tea")
    letters = await reject_all(mq, "prices")
    await mq.publish("prices", b"new", key="tea")
    assert await letters.retry() == (1, 0)
    assert (await mq.get("prices", "tea")).value == b"new"


async def test_retried_letter_that_fails_again_names_its_original(mq):
    await mq.topics.create("orders")
    await mq.publish_many("orders", [("a", b"1"), ("a", b"2"), ("a", b"3")])
    letters = await reject_all(mq, "orders")
    assert await letters.retry(lambda letter: letter.value != b"2") == (2, 0)
    await reject_all(mq, "orders")
    assert [(one.origin.topic, one.origin.offset) async for one in letters.unresolved()] == [
        ("orders", offset) for offset in (1, 0, 2)
    ]


async def iterate(mq, handle, stop):
    async with mq.subscribe("orders", group="billing") as messages:
        async for message in messages:
            async with message:
                await handle(message)
            if stop.is_set():
                return


CONSUMERS = {
    "run": lambda mq, handle, stop: mq.run(handle, "orders", group="billing", stop=stop),
    "pattern": lambda mq, handle, stop: mq.run(handle, "orders*", group="billing", stop=stop),
    "iterator": iterate,
    "database": lambda mq, handle, stop: mq.run_in(MemoryStore({}, handle, 1), "orders", group="billing", stop=stop),
}


@pytest.mark.parametrize("consume", CONSUMERS.values(), ids=CONSUMERS)
async def test_running_consumer_receives_retries_and_outlives_their_topic(mq, consume):
    await mq.topics.create("orders")
    await mq.publish("orders", b"declined", key="a")
    letters, seen, stop = await reject_all(mq, "orders"), [], asyncio.Event()

    async def handle(message):
        seen.append(message.value)
        if message.value == b"last":
            stop.set()

    running = asyncio.create_task(consume(mq, handle, stop))
    await asyncio.sleep(5)
    seen.clear()  # a new database has no offset
    assert await letters.retry() == (1, 0)
    await eventually(lambda: seen)
    await mq.topics.delete(retry_topic("orders", "billing"))
    await asyncio.sleep(5)
    await mq.publish("orders", b"last", key="a")
    await running
    assert seen == [b"declined", b"last"]


async def test_interrupted_retry_is_repeated_without_a_second_copy(mq, monkeypatch):
    await mq.topics.create("orders")
    await mq.publish("orders", b"1", key="a")
    letters = await reject_all(mq, "orders")
    with monkeypatch.context() as patch:
        patch.setattr(DeadLetters, "_checkpoint", lambda *_: asyncio.Event().wait())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(letters.retry(), 5)
    assert await letters.retry() == (1, 0)
    assert len(await handled_by(mq, "orders")) == 1


async def test_letter_of_a_deleted_group_remains(mq):
    await mq.topics.create("orders")
    await mq.publish("orders", b"1")
    letters = await reject_all(mq, "orders")
    await mq.groups.delete("billing")
    assert await letters.retry() == (0, 1)


async def test_retried_letter_keeps_its_timestamp(mq):
    await mq.topics.create("orders")
    await mq.publish("orders", b"1", key="a")
    [original] = await handled_by(mq, "orders", "shipping")
    letters = await reject_all(mq, "orders")
    await asyncio.sleep(1)
    assert await letters.retry() == (1, 0)
    await reject_all(mq, "orders")
    assert await letters.retry() == (1, 0)
    assert [one.timestamp for one in await handled_by(mq, "orders")] == [original.timestamp]


async def test_retention_of_the_retry_topic_counts_from_the_retry(mq):
    await mq.topics.create("orders")
    await mq.topics.create(retry_topic("orders", "billing"), retention_ms="5m")
    await mq.publish("orders", b"1", key="a", timestamp=1)
    letters = await reject_all(mq, "orders")
    assert await letters.retry() == (1, 0)
    await asyncio.sleep(60)
    assert len(await handled_by(mq, "orders")) == 1


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("way", ["key", "partition", "slices", "exactly once", "batches", "database"])
async def test_retried_letter_never_overlaps_its_key(mq, virtual_cluster, way, workers):
    """Workers join while letters are retried beside a backlog of their keys."""
    keys, running, overlaps, seen, stop = list(map(str, range(6))), set(), [], [], asyncio.Event()
    await mq.topics.create("orders", partitions=3)
    await mq.publish_many("orders", [(key, "old") for key in keys * 3])
    letters = await reject_all(mq, "orders", **WAYS.get(way, {}))
    await mq.publish_many("orders", [(key, "new") for key in keys * 12])

    async def handle(*messages):
        own = {message.key for message in messages}
        overlaps.extend(own & running)
        running.update(own)
        await asyncio.sleep(0.7)
        running.difference_update(own)
        seen.extend([message.value for message in messages if message.topic != "orders" or message.value == b"new"])

    async def work(store):
        async with corgi.connect(virtual_cluster.servers) as own:
            run = {"group": "billing", "stop": stop}
            if way == "database":
                return await own.run_in(store, "orders", batch=1, **run)
            if way == "batches":
                return await own.run_batches(lambda batch: handle(*batch), "orders", batch=2, **run)
            return await own.run(handle, "orders", **run, **WAYS[way])

    store = MemoryStore({}, handle, 4)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(work(store))
        await asyncio.sleep(1)
        assert await letters.retry() == (18, 0)
        for _ in range(1, workers):
            await asyncio.sleep(2.5)
            tasks.create_task(work(store))
        await eventually(lambda: len(seen) >= 15 * len(keys))
        stop.set()
    assert (overlaps, seen.count(b"old"), seen.count(b"new")) == ([], 18, 72)


async def test_retried_letter_runs_during_the_backoff_of_its_key(mq):
    await mq.topics.create("orders")
    await mq.publish("orders", b"create", key="a")
    letters, applied = await reject_all(mq, "orders"), []
    await mq.publish("orders", b"change", key="a")

    async def handle(message):
        if message.value == b"change" and not applied:
            raise LookupError
        applied.append(message.value)

    run = asyncio.create_task(mq.run(handle, "orders", group="billing", backoff="1m", until_idle=True))
    await asyncio.sleep(5)
    assert await letters.retry() == (1, 0)
    await asyncio.sleep(10)
    assert applied == [b"create"]
    assert (await run).handled == 2


async def test_at_most_once_keeps_messages_that_wait_for_their_turn(mq):
    await mq.topics.create("orders")
    await mq.publish_many("orders", [("a", b"old")] * 2)
    letters, seen, stop = await reject_all(mq, "orders"), [], asyncio.Event()
    await mq.publish_many("orders", [("a", b"new")] * 5)
    assert await letters.retry() == (2, 0)

    async def handle(message):
        await asyncio.sleep(2)
        seen.append(message.value)

    run = asyncio.create_task(mq.run(handle, "orders", group="billing", semantics="at_most_once", stop=stop))
    await asyncio.sleep(30)
    stop.set()
    await run
    assert sorted(seen) == [b"new"] * 5 + [b"old"] * 2


@pytest.mark.parametrize("options", [{}, {"order": "partition"}, {"semantics": "at_most_once"}])
async def test_ordered_consumer_continues_the_retries_of_an_unordered_one(mq, options):
    await mq.topics.create("orders")
    await mq.publish_many("orders", [("a", b"1"), ("a", b"2")])
    events = []

    async def handle(message):
        if message.attempt == 1:
            message.retry(after="20s")
            return
        events.append("start")
        await asyncio.sleep(1)
        events.append("end")

    async def run_for(duration_s, **own):
        stop = asyncio.Event()
        asyncio.get_running_loop().call_later(duration_s, stop.set)
        await mq.run(handle, "orders", group="billing", stop=stop, **own)

    await run_for(5, order="none")
    await run_for(5, **options)
    assert events == []
    await run_for(20, **options)
    await run_for(5, **options)
    assert events == ["start", "end"] * 2
