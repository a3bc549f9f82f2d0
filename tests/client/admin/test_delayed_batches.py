"""Each message of a batch with delay headers is a job of its own."""

import asyncio

import pytest
from steering_support import G, fail_over, jobs_in

from corgi.base.records import encode_batch
from corgi.broker.service import delay_headers
from corgi.client.transport.requests import ask_for, route_of
from corgi.wire.messages import Produce, ProduceReply

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]


async def produce(mq, topic, numbers, due_ms, codec="none"):
    """Send one batch, as a Kafka client does."""
    route = await route_of(mq._shell, topic)
    headers = [("corgi-deliver-at", b"%d" % due_ms)]
    batch = encode_batch([(b"key", b"%d" % number, headers, due_ms - 60_000) for number in numbers], codec=codec)
    request = Produce(2, 10_000, ((route.topic, 0, len(batch)),))
    await ask_for(mq._shell, request, ProduceReply, group=route.groups[0], payload=(batch,))


@pytest.mark.parametrize("codec", ["none", "zstd"])
@pytest.mark.parametrize("stored_by", ["this release", "release 0.5.0"])
async def test_action_on_one_job_spares_its_batch(mq, name, virtual_cluster, monkeypatch, stored_by, codec):
    await mq.topics.create(name, partitions=1, queues=True, delays=True)
    due_ms = int(virtual_cluster.wall() * 1000) + 60_000
    with monkeypatch.context() as patch:
        if stored_by == "release 0.5.0":
            patch.setattr("corgi.broker.delays.splitting._has_delay_headers", lambda _: False)
            batches_of = delay_headers._timer_batches
            patch.setattr(delay_headers, "_timer_batches", lambda *timers: batches_of(*timers)[:1])  # without the split
        await produce(mq, name, range(5), due_ms, codec)
        await produce(mq, name, [5], due_ms, codec)
        await asyncio.sleep(10)
    await fail_over(virtual_cluster, mq, name)
    await asyncio.sleep(15)
    jobs = await jobs_in(mq, name, "delayed", limit=2)
    assert [int(job.message.value) for job in jobs] == list(range(6))
    assert (await mq.queues.stats(name, **G)).delayed == 6

    await mq.groups.create("g", name)
    await mq.jobs.cancel(jobs[1].id, **G)
    await mq.jobs.run_now(jobs[3].id, **G)
    [cancelled] = await mq.trace(name, timer=jobs[1].id)
    assert (cancelled.message.value, cancelled.events[-1].kind) == (b"1", "cancelled")
    searched = await mq.trace(name, key="key", include_timers=True)
    assert sorted(int(trace.message.value) for trace in searched) == list(range(6))
    await asyncio.sleep(40)
    assert [int(message.value) async for message in mq.replay(name)] == [3, 0, 2, 4, 5]
