"""What a consumer and a publisher get without any option."""

import asyncio
import time

import pytest

import corgi
from waiting import PATIENCE_S, eventually, eventually_sync

pytestmark = pytest.mark.long


async def run_until(mq, handler, topic, condition, *, timeout_s=PATIENCE_S, **options):
    stop = asyncio.Event()
    running = asyncio.create_task(mq.run(handler, topic, stop=stop, **{"group": "g"} | options))
    try:
        await eventually(lambda: running.done() or condition(), timeout_s=timeout_s)
    finally:
        stop.set()
    return await running


async def test_new_group_starts_at_the_oldest_message(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"stored")
    seen = []
    await run_until(mq, lambda message: seen.append(message.value), name, lambda: seen)
    async with mq.subscribe(name, group="iterating") as messages:
        seen.append((await anext(messages)).value)
    async with mq.topic(name, bytes).subscribe(group="typed") as messages:
        assert (await anext(messages)).offset == 0
    assert seen == [b"stored", b"stored"]


@pytest.mark.parametrize("options", [{}, {"group": "g", "mode": "broadcast", "instance": "one"}])
async def test_broadcast_and_reader_without_a_group_start_at_the_end(mq, name, options):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"stored")
    async with mq.subscribe(name, **options) as messages:
        await messages.ready()
        await mq.publish(name, b"new")
        assert (await anext(messages)).value == b"new"


async def test_group_that_started_at_the_end_stays_there(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"skipped")
    async with mq.subscribe(name, group="g", start="latest") as messages:
        await messages.ready()
    await mq.publish(name, b"new")
    async with mq.subscribe(name, group="g") as messages:
        assert (await anext(messages)).value == b"new"


@pytest.mark.parametrize("settings", [{}, {"kind": "events"}])
async def test_outage_of_a_minute_makes_no_dead_letter(mq, name, settings):
    await mq.topics.create(name, partitions=1, **settings)
    await mq.publish_many(name, [("k", b"first"), ("k", b"second")])
    handled, now = [], asyncio.get_running_loop().time
    restored_at = now() + 60

    async def handle(message):
        if now() < restored_at:
            raise ConnectionError
        handled.append(message.value)

    totals = await run_until(mq, handle, name, lambda: len(handled) == 2, timeout_s=200)
    assert (handled, totals.dead) == ([b"first", b"second"], 0)


async def test_idle_run_ends_within_seconds(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"bad")
    started = asyncio.get_running_loop().time()
    with pytest.raises(corgi.CorgiError, match="retries-pending"):
        await mq.run(lambda _: 1 / 0, name, group="g", until_idle=True)
    assert 13 < asyncio.get_running_loop().time() - started < 20  # virtual time


async def test_results_group_stores_results_and_calls_back(mq, name):
    await mq.topics.create(name, kind="tasks")
    await mq.topics.create("others", kind="events")
    await mq.topics.create("done", partitions=1)
    job = await mq.submit(name, b"a")
    await mq.submit_batch(name, [b"b"], then=corgi.Message(topic="done", value=b"all"))
    await mq.publish("others", b"c", key="k")
    totals = await mq.run(lambda message: message.value.upper(), [name, "others"], group="workers", until_idle=True)
    assert (totals.handled, await job.result()) == (3, b"A")
    assert [message.value async for message in mq.replay("done")] == [b"all"]


async def test_batch_handler_of_the_results_group_calls_back(mq, name):
    await mq.topics.create(name, kind="tasks")
    await mq.topics.create("done", partitions=1)
    await mq.submit_batch(name, [b"a", b"b"], then=corgi.Message(topic="done", value=b"all"))
    await mq.run_batches(lambda _: None, name, group="workers", until_idle=True)
    assert [message.value async for message in mq.replay("done")] == [b"all"]


@pytest.mark.parametrize(("topic", "options"), [("shop.*", {}), ("shop.jobs", {"semantics": "at_most_once"})])
async def test_run_that_cannot_store_results_is_refused(mq, topic, options):
    await mq.topics.create("shop.jobs", kind="tasks")
    await mq.submit("shop.jobs", b"a")
    with pytest.raises(corgi.CorgiError, match=r"gives the results of 'shop\.jobs'"):
        await mq.run(lambda _: b"", topic, group="workers", until_idle=True, **options)
    assert (await mq.run(lambda _: b"", topic, group="workers", until_idle=True, results=False, **options)).handled == 1


async def returns_a_message(_):
    return corgi.Message(topic="out", value=b"x")


async def waits_and_returns_a_list(_):
    await asyncio.sleep(0.01)
    return [corgi.Message(topic="out", value=b"x")]


def returns_a_pair(_):
    return "out", b"x"


async def yields(_):
    yield corgi.Message(topic="out", value=b"x")


@pytest.mark.parametrize("handler", [returns_a_message, waits_and_returns_a_list, returns_a_pair, yields])
@pytest.mark.parametrize(("kind", "run"), [("stream", "run"), ("jobs", "run"), ("jobs", "run_batches")])
async def test_returned_results_end_a_run_that_would_drop_them(mq, name, handler, kind, run):
    await mq.topics.create(name, kind=kind, partitions=1)
    await mq.publish_many(name, [(b"%d" % number, b"") for number in range(3)])
    with pytest.raises(corgi.CorgiError, match="returned results"):
        await getattr(mq, run)(handler, name, group="g", until_idle=True)

    async def returns_its_argument(given):
        return given

    assert (await getattr(mq, run)(returns_its_argument, name, group="g", until_idle=True)).handled == 3


async def test_publish_many_raises_for_a_failed_item(mq, name):
    await mq.topics.create(name, partitions=1)
    items = [b"a", bytes(2**21), b"c"]
    with pytest.raises(corgi.CorgiError, match="1 of 3 messages failed, the first at index 1") as caught:
        await mq.publish_many(name, items)
    error = caught.value
    assert (error.code, error.in_doubt, error.outcomes[2].offset) == ("record-too-large", True, 1)
    assert list((await mq.publish_many(name, items, return_errors=True)).errors) == [1]
    with pytest.raises(corgi.CorgiError) as caught:
        await mq.publish_many(name, items[1:2])
    assert not caught.value.in_doubt


async def publish_and_raise(servers, topic, before=lambda: None):
    async with corgi.connect(servers) as client:
        await client.publish(topic, b"first")
        before()
        client.publish_nowait(topic, b"second")
        client.publish_nowait(topic, b"third")
        raise KeyError


async def test_exception_in_the_block_flushes_queued_messages(mq, name):
    await mq.topics.create(name, partitions=1)
    with pytest.raises(KeyError) as caught:
        await publish_and_raise(mq.servers, name)
    assert await mq.topics.offsets(name) == {0: 3}
    assert not hasattr(caught.value, "__notes__")


async def test_exception_counts_the_messages_that_an_outage_keeps_back(mq, name, virtual_cluster, caplog):
    await mq.topics.create(name, partitions=1)
    with pytest.raises(KeyError, match="2 published messages that may not be stored"):
        await publish_and_raise(mq.servers, name, lambda: virtual_cluster.nodes.kill(1))
    assert "2 published messages that may not be stored" in caplog.text


async def test_blocking_handler_keeps_its_partitions(real_mq, name):
    await real_mq.topics.create(name, partitions=1)
    await real_mq.publish_many(name, [b"a", b"b"])
    handled = []

    def block(message):
        until = time.monotonic() + 4  # longer than the session
        eventually_sync(lambda: time.monotonic() > until)
        handled.append(message.value)

    totals = await real_mq.run(block, name, group="g", session_timeout="3s", until_idle=True)
    assert (handled, totals.lost_units, totals.handovers) == ([b"a", b"b"], 0, 1)
