"""Runs on topic patterns."""

import asyncio
import contextlib
import logging

import pytest

import corgi
from corgi.client.consume import patterns
from waiting import eventually

pytestmark = pytest.mark.long

both_kinds = pytest.mark.parametrize("kind", ["stream", "events"])


class Worker:
    """``seen`` has the topic and value of each call. A value of ``b"fail"`` fails, and ``b"slow"`` takes a minute."""

    def __init__(self):
        self.seen = []
        self.finished = []
        self.totals = None

    async def handle(self, message):
        self.seen.append((message.topic, message.value))
        if message.value == b"fail":
            raise ValueError
        if message.value == b"slow":
            await asyncio.sleep(60)
        self.finished.append(message.value)

    async def has(self, *expected):
        await eventually(lambda: len(self.seen) >= len(expected))
        await asyncio.sleep(10)
        assert sorted(self.seen) == sorted(expected)


@contextlib.asynccontextmanager
async def running(mq, topics="orders.*", **options):
    worker, stop = Worker(), asyncio.Event()
    task = asyncio.create_task(mq.run(worker.handle, topics, group="g", stop=stop, **options))
    try:
        yield worker
    finally:
        stop.set()
        worker.totals = await task


async def topic_with(mq, name, *values, **settings):
    await mq.topics.create(name, partitions=2, **settings)
    for value in values:
        await mq.publish(name, value)


@both_kinds
async def test_old_and_new_topics_start_at_their_first_message(mq, kind):
    await topic_with(mq, "orders.eu", b"1", kind=kind)
    await topic_with(mq, "order", b"other", kind=kind)
    async with running(mq) as worker:
        await worker.has(("orders.eu", b"1"))
        await topic_with(mq, "orders.us", b"2", b"3", kind=kind)
        await worker.has(("orders.eu", b"1"), ("orders.us", b"2"), ("orders.us", b"3"))
    assert worker.totals.handled == 3
    await topic_with(mq, "orders.asia", b"4", kind=kind)
    async with running(mq) as worker:
        await worker.has(("orders.asia", b"4"))


async def test_run_waits_for_topics_of_both_sorts(mq, caplog):
    async with running(mq, ["orders.*", "refunds"]) as worker:
        await asyncio.sleep(5)
        assert "no topic matches orders.*, refunds yet" in caplog.text
        await topic_with(mq, "orders.plain", b"1")
        await topic_with(mq, "orders.queues", b"2", kind="jobs")
        await topic_with(mq, "refunds", b"3")
        await topic_with(mq, "refunds2", b"other")
        await worker.has(("orders.plain", b"1"), ("orders.queues", b"2"), ("refunds", b"3"))
        assert (await mq.groups.describe("g")).lag == 0
    assert worker.totals.handled == 3


async def test_run_without_a_topic_stops(mq):
    async with running(mq) as worker:
        await asyncio.sleep(5)
    assert set(worker.totals) == {0}


@both_kinds
async def test_new_topic_interrupts_no_handler(mq, kind):
    await topic_with(mq, "orders.eu", b"slow", kind=kind)
    async with running(mq, rebalance_timeout="1s") as worker:
        await eventually(lambda: worker.seen)
        await topic_with(mq, "orders.us", b"quick", kind=kind)
        await asyncio.sleep(70)
        assert worker.finished == [b"quick", b"slow"]
        assert len(worker.seen) == 2


@both_kinds
async def test_concurrency_covers_all_topics(mq, kind):
    await topic_with(mq, "orders.eu", b"slow", kind=kind)
    async with running(mq, concurrency=1) as worker:
        await eventually(lambda: worker.seen)
        await topic_with(mq, "orders.us", b"quick", kind=kind)
        await asyncio.sleep(80)
        assert worker.finished == [b"slow", b"quick"]


@both_kinds
@pytest.mark.parametrize("pause_s", [0, 10])
@pytest.mark.parametrize("again", ["stream", "events"])
async def test_topic_can_be_deleted_and_created_again(mq, kind, pause_s, again):
    await topic_with(mq, "orders.eu", b"1", b"slow", kind=kind)
    await topic_with(mq, "orders.us", kind=kind)
    async with running(mq) as worker:
        await eventually(lambda: len(worker.seen) == 2)
        await mq.topics.delete("orders.eu")
        await asyncio.sleep(pause_s)
        await topic_with(mq, "orders.eu", b"2", kind=again)
        await mq.publish("orders.us", b"3")
        await worker.has(("orders.eu", b"1"), ("orders.eu", b"slow"), ("orders.eu", b"2"), ("orders.us", b"3"))


@both_kinds
@pytest.mark.parametrize("again", ["stream", "events"])
async def test_only_topic_can_be_replaced(mq, kind, again):
    await topic_with(mq, "orders.eu", b"1", kind=kind)
    async with running(mq) as worker:
        await worker.has(("orders.eu", b"1"))
        await mq.topics.delete("orders.eu")
        await asyncio.sleep(10)
        await topic_with(mq, "orders.eu", b"2", kind=again)
        await worker.has(("orders.eu", b"1"), ("orders.eu", b"2"))
        assert (await mq.groups.describe("g")).lag == 0


@pytest.mark.parametrize(("kind", "order"), [("stream", "none"), ("stream", "key"), ("events", "key")])
async def test_retries_run_once_and_dead_letters_are_left_out(mq, kind, order):
    await topic_with(mq, "orders.eu", kind=kind)
    async with running(mq, attempts=2, order=order) as worker:
        await asyncio.sleep(1)
        await topic_with(mq, "orders.us", b"fail", kind=kind)
        await worker.has(("orders.us", b"fail"), ("orders.us.retry.g" if order == "none" else "orders.us", b"fail"))
    assert len([letter async for letter in mq.replay("orders.us.dead.g")]) == 1


async def test_results_notices_and_redrive_targets_are_left_out(mq):
    settled = {"kind": "jobs", "cleanup": "settled", "cleanup_groups": ["g"]}
    await topic_with(mq, "notices", b"notice", kind="jobs")
    await topic_with(mq, "failures", b"failure", **settled)
    await topic_with(mq, "tasks", b"1", ended_topic="notices", redrive_topic="failures", redrive_attempts=3, **settled)
    await topic_with(mq, "old-ended", b"notice", **{"label.notices_of": "old"})
    await topic_with(mq, "resize", kind="jobs", results="1d")
    await mq.submit_batch("resize", [b"2"])
    await mq.publish("resize.results", b"result", key="key")
    async with running(mq, "*") as worker:
        await worker.has(("tasks", b"1"), ("resize", b"2"))


@both_kinds
async def test_topic_is_given_up_once_it_gets_notices(mq, kind):
    await topic_with(mq, "orders.eu", kind=kind)
    await topic_with(mq, "orders.notices", b"1", kind=kind)
    async with running(mq) as worker:
        await worker.has(("orders.notices", b"1"))
        await topic_with(
            mq, "tasks", kind="jobs", cleanup="settled", cleanup_groups=["g"], ended_topic="orders.notices"
        )
        await asyncio.sleep(5)
        await mq.publish("orders.notices", b"2")
        await worker.has(("orders.notices", b"1"))
        await mq.topics.delete("tasks")
        await worker.has(("orders.notices", b"1"), ("orders.notices", b"2"))


@both_kinds
@pytest.mark.virtual_cluster(nodes=3, groups=2)
async def test_workers_share_new_topics_through_a_failover(mq, virtual_cluster, kind):
    await topic_with(mq, "orders.0", kind=kind)
    async with running(mq) as first, running(mq) as second:
        await asyncio.sleep(5)
        virtual_cluster.nodes.kill((await mq.topics.describe("orders.0")).partitions[0].leader)
        for number in range(1, 5):
            await topic_with(mq, f"orders.{number}", kind=kind)
        await asyncio.sleep(20)
        expected = [(f"orders.{number % 5}", b"%d" % number) for number in range(50)]
        for topic, value in expected:
            await mq.publish(topic, value, key=value)
        await asyncio.sleep(10)
        assert sorted(first.seen + second.seen) == sorted(expected)
        assert kind == "events" or (first.seen and second.seen)  # an idle worker of queues may get every message


async def test_oldest_topics_continue_beyond_the_limit(mq, monkeypatch, caplog):
    monkeypatch.setattr(patterns, "FOLLOWED_MAX", 2)
    for name in "cba":
        await topic_with(mq, f"orders.{name}", b"")
    async with running(mq) as worker:
        await worker.has(("orders.c", b""), ("orders.b", b""))
        assert ["'orders.a' and newer" in one.message for one in caplog.records if one.levelno == logging.ERROR] == [
            True
        ]
        await mq.topics.delete("orders.c")
        await worker.has(("orders.c", b""), ("orders.b", b""), ("orders.a", b""))


async def test_batches_follow_a_pattern(mq):
    seen = []
    for name in ("orders.eu", "orders.us"):
        await topic_with(mq, name, b"1", b"2", kind="events")
    await mq.run_batches(seen.extend, "orders.*", group="g", until_idle=True)
    assert len(seen) == 4


async def test_error_of_one_sort_ends_the_whole_run(mq):
    await topic_with(mq, "orders.plain")
    run = asyncio.create_task(mq.run(print, "orders.*", group="g", order="none"))
    await asyncio.sleep(5)
    await topic_with(mq, "orders.queues", kind="events")
    with pytest.raises(corgi.CorgiError, match="key order"):
        await run
    assert not (await mq.groups.describe("g")).members


@both_kinds
async def test_cancelled_run_leaves_its_group(mq, kind):
    await topic_with(mq, "orders.eu", b"slow", kind=kind)
    worker = Worker()
    run = asyncio.create_task(mq.run(worker.handle, "orders.*", group="g"))
    await eventually(lambda: worker.seen)
    run.cancel()
    await asyncio.wait([run])
    assert run.cancelled()
    assert not any(unit.member for unit in (await mq.groups.describe("g")).units)


@pytest.mark.parametrize(
    ("topic", "options", "code"),
    [
        ("orders.*.eu", {}, "invalid-topic-name"),
        ("orders**", {}, "invalid-topic-name"),
        ("or ders*", {}, "invalid-topic-name"),
        ("orders.*", {"start": "latest"}, "invalid-argument"),
        ("orders.*", {"results": True}, "invalid-argument"),
    ],
)
async def test_invalid_pattern_is_refused(mq, topic, options, code):
    with pytest.raises(corgi.CorgiError) as raised:
        await mq.run(print, topic, group="g", **options)
    assert raised.value.code == code


@pytest.mark.parametrize(("topic", "hint"), [("orders.*", "only mq.run"), ("orders", "create it")])
async def test_call_that_takes_no_pattern_says_so(mq, topic, hint):
    for call in (anext(mq.replay(topic)), mq.publish(topic, b""), mq.groups.set_filter("g", topic, {"type": "paid"})):
        with pytest.raises(corgi.CorgiError) as raised:
            await call
        assert raised.value.code == "unknown-topic"
        assert raised.value.hint.startswith(hint)


async def test_topic_that_is_named_like_dead_letters_is_logged_once(mq, caplog):
    for name in ("orders.eu", "orders.eu.dead.g", "orders.dead-sea", "orders.dead-end", "other.dead-sea"):
        await topic_with(mq, name, b"1")
    async with running(mq, ["orders.*", "orders.dead-end"]) as worker:
        await worker.has(("orders.eu", b"1"), ("orders.dead-end", b"1"))
    [logged] = [text for text in caplog.messages if "add its full name" in text]
    assert "skips 'orders.dead-sea'" in logged


async def test_hints_about_retry_topics_work_on_queues(mq):
    await topic_with(mq, "orders.eu", b"1", kind="events")
    for order, hint in (("key", 'use retry="place"'), ("none", "omit order and retry")):
        with pytest.raises(corgi.CorgiError) as refused:
            await mq.run(print, "orders.eu", group="g", retry="topic", order=order)
        assert refused.value.hint.startswith(hint)
    async with running(mq, retry="place") as worker:
        await worker.has(("orders.eu", b"1"))
