"""A worker's name and a failure's reason are only texts, whatever they spell, with and without feature level 6."""

import pytest
from msgspec.structs import replace
from steering_support import G, topic_with

import corgi
from corgi.client.admin.dead_letters import DeadLetter
from corgi.wire.queue_messages import SettleMessages

pytestmark = pytest.mark.long


NAMES = ["purge", "purge:accounts", "retention", "timed lease", "cancelled by an operator:x"]


async def events_of(mq, topic):
    """Return the events of the first message, after checking that ``trace`` and ``events`` agree."""
    [trace] = await mq.trace(topic, at=(0, 0))
    traced = [event for event in trace.events if event.group]
    kinds = ("done", "purged", "failed", "postponed", "dead")
    streamed = [event async for _, event in mq.events(topic, kinds=kinds, start="earliest", follow=False)]
    assert [(event.kind, event.by) for event in streamed] == [(event.kind, event.by) for event in traced]
    return traced


@pytest.mark.parametrize("worker", NAMES)
async def test_worker_name_has_no_meaning(virtual_cluster, name, worker):
    async with corgi.connect(virtual_cluster.servers, name=worker) as mq:
        await topic_with(mq, name, ("a", b"job"))
        async with mq.receiver(name, **G) as receiver:
            [job] = await receiver.receive()
            await job.ack()
        [event] = await events_of(mq, name)
    assert event.kind == "done"
    assert event.by == worker


async def test_purge_names_its_client(virtual_cluster, name):
    async with corgi.connect(virtual_cluster.servers, name="purge:ops") as mq:
        await topic_with(mq, name, ("a", b"job"))
        await mq.groups.create("g", name)
        assert await mq.queues.purge(name, "a", **G) == 1
        assert [(event.kind, event.by) for event in await events_of(mq, name)] == [("purged", "purge:ops")]


@pytest.mark.parametrize("reason", ["postponed without counting an attempt", "returned without counting an attempt"])
async def test_reason_has_no_meaning(mq, name, reason):
    await topic_with(mq, name, ("a", b"job"))
    async with mq.receiver(name, **G) as receiver:
        [job] = await receiver.receive()
        await job.postpone("1s")
        [job] = await receiver.receive()
        await job.retry("1h", reason=reason)
    postponed, failed = await events_of(mq, name)
    assert (postponed.kind, failed.kind, failed.attempt) == ("postponed", "failed", 1)
    assert failed.text.startswith(reason)


async def test_reason_cannot_forge_a_traceback(mq, name):
    await topic_with(mq, name, ("a", b"job"))
    async with mq.receiver(name, **G) as receiver:
        [job] = await receiver.receive()
        try:
            raise ValueError("a\0traceback\0b")
        except ValueError as error:
            await job.reject(error)
    [letter] = [DeadLetter.of(message) async for message in mq.replay(f"{name}.dead.g")]
    assert letter.error == "ValueError: a\0traceback\0b"
    assert letter.traceback.startswith("Traceback")


async def test_released_worker_named_purge_acknowledges(virtual_cluster, name):
    async with corgi.connect(virtual_cluster.servers, name="purge") as mq:
        await topic_with(mq, name, ("a", b"job"))
        sent = []
        ask = mq._shell.core.ask

        def ask_like_a_release(request, *arguments, **options):
            if isinstance(request, SettleMessages):
                request = replace(request, cause=None)
                sent.append(request)
            return ask(request, *arguments, **options)

        mq._shell.core.ask = ask_like_a_release
        async with mq.receiver(name, **G) as receiver:
            [job] = await receiver.receive()
            await job.ack()
        assert [request.worker for request in sent] == ["purge"]
        assert [(event.kind, event.by) for event in await events_of(mq, name)] == [("done", "purge")]
