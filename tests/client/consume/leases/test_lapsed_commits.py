"""A job whose handler has ended stays with its worker until the commit is answered, even if its lease lapses."""

import asyncio

import pytest

import corgi
from corgi.client.consume.leases.queue_source import QueueSource

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]


@pytest.mark.parametrize("outage_s", [12, 12.3, 12.6, 20])
@pytest.mark.parametrize("ending", ["no result", "two-phase result", "dead letter"])
async def test_finished_job_is_not_repeated_after_an_outage(mq, virtual_cluster, ending, outage_s):
    async def handle(message):
        starts.append(message.value)
        if starts == [b"first"]:
            await asyncio.sleep(1)
            virtual_cluster.outage(outage_s)
        if ending == "dead letter":
            raise ValueError("invalid")
        partitions = range(8 if ending == "two-phase result" else 0)
        return [corgi.Message(topic="results", partition=number, value=b"done") for number in partitions]

    starts = []
    await mq.topics.create("t", queues=True, partitions=1)
    await mq.topics.create("results", partitions=8)
    await mq.publish_many("t", [("a", b"first"), ("a", b"second")])
    totals = await mq.run(handle, "t", group="g", semantics="exactly_once", attempts=1, until_idle=True)
    assert starts == [b"first", b"second"]
    assert totals.dead == (2 if ending == "dead letter" else 0)
    stored = await mq.run(lambda _: None, "results", group="count", start="earliest", until_idle=True)
    assert stored.handled == (16 if ending == "two-phase result" else 0)


@pytest.mark.parametrize("outage_s", [12, 12.3, 12.6, 20])
async def test_one_phase_result_is_stored_once_after_an_outage(mq, virtual_cluster, outage_s):
    async def handle(message):
        starts.append(message.value)
        if starts == [b"first"]:
            await asyncio.sleep(1)
            virtual_cluster.outage(outage_s)
        return corgi.Message(topic="results", value=message.value)

    starts = []
    await mq.topics.create("t", queues=True, partitions=1)
    await mq.topics.create("results", partitions=1, colocate_with="t")
    await mq.publish_many("t", [("a", b"first"), ("a", b"second")])
    totals = await mq.run(handle, "t", group="g", semantics="exactly_once", until_idle=True)
    assert totals.two_phase == 0
    assert starts == [b"first", b"second"]
    assert [result.value async for result in mq.replay("results")] == starts


def disconnect(client, cluster, outage_s):
    async def refuse(address):
        await asyncio.sleep(0.01)
        shell._dial_failed(address, corgi.CorgiError("unreachable"))

    shell = client._shell
    shell._dial = refuse
    for transport in shell.transports:
        transport.abort()
    cluster.world.after(outage_s, delattr, shell, "_dial")


@pytest.mark.parametrize("outage_s", [8, 25])
@pytest.mark.parametrize("semantics", ["at_least_once", "exactly_once"])
async def test_late_rejection_spares_a_job_that_another_worker_runs(mq, virtual_cluster, semantics, outage_s):
    async def reject(message):
        await asyncio.sleep(1)
        disconnect(first, virtual_cluster, outage_s)
        message.reject("the database is unreachable")

    async def succeed(message):
        await asyncio.sleep(30)
        finished.append(message.value)

    finished, stop = [], asyncio.Event()
    await mq.topics.create("t", queues=True, partitions=1)
    await mq.publish("t", b"job", key="a")
    async with corgi.connect(virtual_cluster.servers) as first, asyncio.TaskGroup() as runs:
        runs.create_task(first.run(reject, "t", group="g", semantics=semantics, stop=stop))
        await asyncio.sleep(2)
        runs.create_task(mq.run(succeed, "t", group="g", semantics=semantics, stop=stop))
        await asyncio.sleep(70)
        stop.set()
    assert finished == [b"job"]
    assert (await mq.queues.stats("t", group="g")).dead == 0


@pytest.mark.parametrize("verdict", ["reject", "retry"])
async def test_receiver_learns_that_its_late_dead_letter_was_refused(mq, virtual_cluster, verdict):
    async def succeed(message):
        await asyncio.sleep(40)
        stop.set()

    stop = asyncio.Event()
    await mq.topics.create("t", queues=True, partitions=1)
    await mq.publish("t", b"job", key="a")
    async with corgi.connect(virtual_cluster.servers) as first, first.receiver("t", group="g", attempts=1) as receiver:
        message = await anext(receiver)
        disconnect(first, virtual_cluster, 25)
        settlement = getattr(message, verdict)()
        other = asyncio.create_task(mq.run(succeed, "t", group="g", stop=stop))
        with pytest.raises(corgi.CorgiError) as refusal:
            async with asyncio.timeout(60):
                await settlement
        assert refusal.value.code == "not-delivered"
        assert (await other).handled == 1
    assert (await mq.queues.stats("t", group="g")).dead == 0


@pytest.mark.parametrize("outage_s", [8, 25])
async def test_at_most_once_job_runs_once_if_its_first_acknowledgement_is_late(
    mq, virtual_cluster, monkeypatch, outage_s
):
    async def acknowledge_late(source, message):
        monkeypatch.setattr(QueueSource, "ack_first", ack_first)
        disconnect(first, virtual_cluster, outage_s)
        return await ack_first(source, message)

    async def handle(message):
        starts.append(message.value)

    starts, stop, ack_first = [], asyncio.Event(), QueueSource.ack_first
    monkeypatch.setattr(QueueSource, "ack_first", acknowledge_late)
    await mq.topics.create("t", queues=True, partitions=1)
    await mq.publish("t", b"job", key="a")
    async with corgi.connect(virtual_cluster.servers) as first, asyncio.TaskGroup() as runs:
        runs.create_task(first.run(handle, "t", group="g", semantics="at_most_once", stop=stop))
        await asyncio.sleep(2)
        assert starts == []
        runs.create_task(mq.run(handle, "t", group="g", semantics="at_most_once", stop=stop))
        await asyncio.sleep(70)
        stop.set()
    assert starts == [b"job"]
