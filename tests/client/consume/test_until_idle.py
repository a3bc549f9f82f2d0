"""Runs that end once nothing is left."""

import asyncio

import pytest

import corgi
from corgi.client.consume import retry_policy
from corgi.testing.embedded import embedded
from queue_transaction_support import OpenTransaction, aborted

pytestmark = pytest.mark.long

both_kinds = pytest.mark.parametrize("kind", ["stream", "events"])
IDLE = {"group": "g", "until_idle": True}


@both_kinds
@pytest.mark.parametrize("count", [0, 1, 500])
async def test_run_handles_the_backlog_once_and_ends(mq, kind, count):
    await mq.topics.create("t", kind=kind, partitions=3)
    await mq.publish_many("t", [b""] * count)
    assert [(await mq.run(lambda _: None, "t", **IDLE)).handled for _ in range(2)] == [count, 0]


@both_kinds
@pytest.mark.parametrize("semantics", ["at_least_once", "at_most_once", "exactly_once"])
async def test_runs_that_feed_each_other_end_together(mq, kind, semantics):
    seen = []

    def forwarding_to(topic):
        async def forward(message):
            await asyncio.sleep(3)
            seen.append(int(message.value))
            if seen[-1] < 5:
                mq.publish_nowait(topic, str(seen[-1] + 1))

        return forward

    for topic in ("ping", "pong"):
        await mq.topics.create(topic, kind=kind)
    await mq.publish("ping", "0")
    await asyncio.gather(
        mq.run(forwarding_to("pong"), "ping", group="a", until_idle=True, semantics=semantics),
        mq.run(forwarding_to("ping"), "pong", group="b", until_idle=True, semantics=semantics),
    )
    assert seen == list(range(6))


@pytest.mark.parametrize(("kind", "order"), [("stream", "none"), ("stream", "key"), ("events", "key")])
async def test_retries_are_awaited_but_delayed_messages_are_not(mq, kind, order):
    def fail(_):
        raise ValueError

    await mq.topics.create("t", kind=kind)
    await mq.publish("t", b"now")
    await mq.publish("t", b"later", delay="1d")
    totals = await mq.run(fail, "t", attempts=3, backoff="10s", order=order, **IDLE)
    assert (totals.failed, totals.dead) == (3, 1)
    await mq.timers.fire_all("t")
    assert (await mq.run(lambda _: None, "t", order=order, **IDLE)).handled == 1


@both_kinds
@pytest.mark.virtual_cluster(nodes=1, groups=2)
async def test_transaction_markers_and_filtered_messages_are_no_work(mq, kind):
    await mq.topics.create("t", kind=kind, partitions=4)
    await mq.groups.set_filter("g", "t", {"type": ["wanted"]})
    async with mq.atomic() as tx:
        for partition in range(4):
            tx.publish("t", b"", partition=partition, headers={"type": "other" if partition else "wanted"})
    assert tx.receipt.two_phase
    assert (await mq.run(lambda _: None, "t", **IDLE)).handled == 1


@both_kinds
async def test_run_can_start_at_the_end(mq, kind):
    await mq.topics.create("t", kind=kind)
    await mq.publish("t", b"")
    assert (await mq.run(lambda _: None, "t", start="latest", **IDLE)).handled == 0


async def handled(mq, handler=lambda _: None, **options):
    """Return the count of a run on the topic "t", which must end within a virtual minute."""
    return (await asyncio.wait_for(mq.run(handler, "t", **IDLE, **options), 60)).handled


@pytest.mark.parametrize("semantics", ["at_least_once", "at_most_once", "exactly_once"])
async def test_slices_without_messages_are_no_work(mq, semantics):
    await mq.topics.create("t")
    await mq.publish_many("t", [(b"key", b"")] * 3)
    assert await handled(mq, sharing="key", semantics=semantics) == 3


async def test_run_can_start_at_the_end_offset(mq):
    await mq.topics.create("t")
    await mq.publish("t", b"")
    assert await handled(mq, start=1) == 0


@both_kinds
async def test_large_aborted_transaction_is_no_work(mq, kind):
    await mq.topics.create("t", kind=kind)
    await mq.publish("t", b"")
    await aborted(mq, "t", *[b"key"] * 1_500)
    assert await handled(mq) == 1


async def test_aborted_messages_are_work_for_an_uncommitted_reader(mq):
    def fail_once(message):
        if message.attempt == 1:
            raise ValueError

    await mq.topics.create("t")
    await aborted(mq, "t", b"key")
    assert await handled(mq, fail_once, read="uncommitted", backoff="10s") == 1


@both_kinds
async def test_messages_after_an_open_transaction_are_awaited(mq, kind):
    await mq.topics.create("t", kind=kind)
    await OpenTransaction(mq, life_s=20).publish("t", b"key")
    await mq.publish("t", b"")
    assert await handled(mq) == 1


async def test_offsets_of_an_earlier_subscriber_are_no_work(mq):
    await mq.topics.create("t", kind="events")
    await mq.publish("t", b"")
    async with mq.subscribe("t", group="g", start="earliest") as messages:
        (await anext(aiter(messages))).ack()
    await mq.publish("t", b"")
    await mq.groups.create("g", "t")
    assert await handled(mq) == 2


async def test_run_waits_for_its_topic_if_asked(mq):
    run = asyncio.create_task(handled(mq, wait_for_topic=True))
    await asyncio.sleep(5.5)
    await mq.topics.create("t")
    await mq.publish("t", b"")
    assert await run == 1


async def test_callback_of_a_batch_is_awaited(mq):
    seen = []
    await mq.topics.create("rows", kind="jobs", results="1d")
    await mq.topics.create("exports", kind="jobs")
    await mq.submit_batch("rows", [b""] * 20, then=corgi.Message(topic="exports", value=b"done"))
    await asyncio.gather(
        mq.run(lambda _: asyncio.sleep(1), "rows", group="workers", results=True, until_idle=True),
        mq.run(lambda message: seen.append(message.value), "exports", **IDLE),
    )
    assert seen == [b"done"]


async def test_stop_and_errors_end_only_their_own_run(mq):
    await mq.topics.create("t", kind="events")
    await mq.publish("t", b"")
    await mq.groups.create("paused", "t")
    await mq.queues.pause("t", group="paused")
    stop = asyncio.Event()
    asyncio.get_running_loop().call_later(30, stop.set)
    paused, missing, slow = await asyncio.gather(
        mq.run(print, "t", group="paused", until_idle=True, stop=stop),
        mq.run(print, "missing", **IDLE),
        mq.run(lambda _: asyncio.sleep(60), "t", rebalance_timeout="1s", **IDLE),
        return_exceptions=True,
    )
    assert (paused.handled, missing.code, slow.handled) == (0, "unknown-topic", 1)


@both_kinds
@pytest.mark.virtual_cluster(nodes=3, groups=2)
async def test_outage_does_not_count_as_idle(mq, virtual_cluster, kind):
    await mq.topics.create("t", kind=kind)
    await mq.publish_many("t", [(b"key", b"%d" % number) for number in range(10)])
    seen = set()

    async def handle(message):
        seen.add(message.value)
        await asyncio.sleep(1)

    run = asyncio.create_task(mq.run(handle, "t", **IDLE))
    await asyncio.sleep(3)
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.kill(node)
    await asyncio.sleep(60)
    assert not run.done()
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.start(node)
    await run
    assert len(seen) == 10


def test_synchronous_run_ends(servers, name):
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(f"{name}.a", kind="events")
        mq.publish(f"{name}.a", b"")
        assert mq.run(lambda _: None, f"{name}.*", **IDLE).handled == 1


@pytest.mark.parametrize(("kind", "order"), [("stream", "none"), ("stream", "key"), ("events", "key")])
async def test_outage_leaves_the_messages_waiting(mq, kind, order):
    applied, began = [], asyncio.get_running_loop().time()

    def apply(message):
        if asyncio.get_running_loop().time() < began + 25:
            raise ConnectionError
        applied.append((message.key, int(message.value)))

    await mq.topics.create("t", kind=kind)
    items = [(key, number) for key in (b"ada", b"bob") for number in range(10)]
    await mq.publish_many("t", [(key, str(number)) for key, number in items])
    failing = 20 if order == "none" else 2
    with pytest.raises(corgi.CorgiError, match=f"{failing} failed messages.*retries-pending"):
        await mq.run(apply, "t", order=order, **IDLE)
    await asyncio.sleep(30)
    totals = await mq.run(apply, "t", order=order, **IDLE)
    assert (totals.handled, totals.dead) == (20, 0)
    assert sorted(applied, key=None if order == "none" else lambda one: one[0]) == items


@both_kinds
@pytest.mark.parametrize("options", [corgi.RETRY_FOR_A_DAY, {"backoff": "50ms"}, {"backoff_max": "2s"}])
async def test_run_that_states_a_backoff_outlasts_an_outage(mq, kind, options):
    began = asyncio.get_running_loop().time()

    def apply(_):
        if asyncio.get_running_loop().time() < began + 25:
            raise ConnectionError

    await mq.topics.create("t", kind=kind)
    await mq.publish("t", b"")
    assert await handled(mq, apply, **options) == 1


@pytest.mark.parametrize("delay", ["rate", "postponement", "slow handler", "other run"])
async def test_backoffs_end_no_run_that_has_other_work(mq, delay):
    seen = []

    async def handle(message):
        if message.key == b"poison":
            raise ValueError
        if delay == "postponement" and not seen:
            message.postpone("40s")
        await asyncio.sleep(40 if delay in ("slow handler", "other run") else 0)
        seen.append(message.value)

    await mq.topics.create("t", kind="events", partitions=1)
    await mq.topics.create("other", kind="events")
    if delay == "rate":
        await mq.queues.configure("t", group="g", key_rate="1/m")
    await mq.publish("t", b"", key="poison")
    await mq.publish_many("other" if delay == "other run" else "t", [("key", "1"), ("key", "2")])
    runs = [mq.run(handle, topic, group="g", until_idle=True) for topic in ("t", "other")]
    failing, other = await asyncio.gather(*runs, return_exceptions=True)
    assert (failing.code, other.failed, seen[-1]) == ("retries-pending", 0, b"2")


async def test_embedded_broker_keeps_the_short_policy(monkeypatch):
    def fail(_):
        raise ValueError

    monkeypatch.setattr(retry_policy, "SHORT_BACKOFF", "1ms")
    async with embedded() as mq:
        await mq.topics.create("t", kind="events")
        await mq.publish("t", b"")
        totals = await mq.run(fail, "t", **IDLE)
    assert (totals.failed, totals.dead) == (8, 1)
