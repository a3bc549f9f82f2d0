"""A delayed task is stored once, in an outage that outlasts the SDK's own retries."""

import asyncio
from contextlib import contextmanager
from unittest import mock

import pytest

import corgi
from corgi.base.limits import REMEMBERED_MS, REPEAT_S
from corgi.client.core.requests import RequestTracker
from corgi.contrib import jobs
from corgi.contrib.jobs import workers
from corgi.wire.dedup_messages import PublishOnceReply
from corgi.wire.delay_messages import PublishLaterReply

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(groups=2)]

QUEUE = "app.default"
FORGOTTEN_S = 2 * REMEMBERED_MS / 1000  # the cluster no longer recognises a retry
RUNNING = mock.Mock(topic=QUEUE, partition=0, offset=0, header=lambda _: None)


@pytest.fixture
def connection(virtual_cluster):
    own = jobs.Connection(virtual_cluster.servers, {"publish_timeout": 4 * FORGOTTEN_S})
    virtual_cluster.run(own.persist(lambda mq: jobs.ensure_queue(mq, QUEUE, partitions=8), "create the queue"))
    return own


async def send(connection, *, in_task):
    workers.current_task.set(RUNNING if in_task else None)
    await workers.publish_task(connection, QUEUE, b"task", delay=1)


async def stored(connection):
    await asyncio.sleep(5)
    return [message.value async for message in (await connection.client()).replay(QUEUE)]


@contextmanager
def first_reply_lost(then, replies=PublishLaterReply | PublishOnceReply):
    """Drop the first confirmation of a timer, and call ``then``."""
    answered, lost = RequestTracker._answered, asyncio.Event()

    def lose(tracker, asked, sent_at, answer, payload):
        if isinstance(answer, replies) and not lost.is_set():
            lost.set()
            then()
            answer = corgi.CorgiError("outcome-unknown")
        answered(tracker, asked, sent_at, answer, payload)

    with mock.patch.object(RequestTracker, "_answered", lose):
        yield lost


@pytest.mark.parametrize("in_task", [False, True])
async def test_task_that_was_published_during_a_partition_is_not_sent_again(connection, virtual_cluster, in_task):
    (node,) = virtual_cluster.nodes.members
    with first_reply_lost(lambda: virtual_cluster.cut_off(node)) as lost:
        sending = asyncio.create_task(send(connection, in_task=in_task))
        await lost.wait()
        await asyncio.sleep(FORGOTTEN_S)
        virtual_cluster.heal()
        await sending
    assert await stored(connection) == [b"task"]


@pytest.mark.parametrize("in_task", [False, True])
async def test_task_that_was_lost_in_a_crash_is_sent_again(connection, virtual_cluster, in_task):
    await send(connection, in_task=in_task)
    sending = asyncio.create_task(send(connection, in_task=in_task))
    virtual_cluster.outage(FORGOTTEN_S)
    await sending
    assert await stored(connection) == [b"task"] * 2


async def test_running_task_without_the_right_to_search_repeats_the_same_timer(connection, virtual_cluster):
    denied = mock.AsyncMock(side_effect=corgi.CorgiError("permission-denied"))
    with first_reply_lost(lambda: virtual_cluster.outage(REPEAT_S + 10)), mock.patch("corgi.Corgi.trace", denied):
        await send(connection, in_task=True)
    assert await stored(connection) == [b"task"]


@pytest.fixture
def may_only_publish(monkeypatch):
    """The running task belongs to another queue, and its user may not consume this one."""
    monkeypatch.setattr(RUNNING, "topic", "other.default")
    monkeypatch.setattr(corgi.Corgi, "trace", mock.AsyncMock(side_effect=corgi.CorgiError("permission-denied")))


async def test_task_for_another_service_is_stored_once_after_hours(connection, virtual_cluster, may_only_publish):
    (node,) = virtual_cluster.nodes.members
    with first_reply_lost(lambda: virtual_cluster.cut_off(node)) as lost:
        sending = asyncio.create_task(send(connection, in_task=True))
        await lost.wait()
        await asyncio.sleep(FORGOTTEN_S)
        virtual_cluster.leap(2 * 3600)
        await asyncio.sleep(FORGOTTEN_S)
        virtual_cluster.heal()
        await sending
    assert await stored(connection) == [b"task"]


async def test_task_for_another_service_is_stored_once_without_an_id(
    connection, virtual_cluster, monkeypatch, may_only_publish
):
    monkeypatch.setattr("corgi.core.state.delays.dedup.IDS_MAX", 0)
    (node,) = virtual_cluster.nodes.members
    with first_reply_lost(lambda: virtual_cluster.cut_off(node), replies=PublishLaterReply) as lost:
        sending = asyncio.create_task(send(connection, in_task=True))
        await lost.wait()
        await asyncio.sleep(FORGOTTEN_S)
        virtual_cluster.heal()
        await sending
    assert await stored(connection) == [b"task"]


async def test_timeout_after_a_lost_reply_is_in_doubt(connection, virtual_cluster):
    connection.options["publish_timeout"] = 2 * REPEAT_S
    began = virtual_cluster.now
    with first_reply_lost(lambda: virtual_cluster.outage(FORGOTTEN_S)), pytest.raises(corgi.CorgiError) as caught:
        await send(connection, in_task=False)
    assert caught.value.in_doubt
    assert virtual_cluster.now - began == pytest.approx(2 * REPEAT_S, abs=2)
