"""A postponed job is not a failing one, and a postponement counts once."""

from __future__ import annotations

import asyncio

import pytest
from steering_support import G, fail_over, jobs_in, kinds_of, topic_with

from corgi.broker.queues.settlement.settling import Settling
from corgi.broker.service.tasks import NoClient


async def counts(mq, topic):
    stats = await mq.queues.stats(topic, **G)
    return stats.retrying, stats.failing, stats.postponed


@pytest.mark.virtual_cluster(nodes=3)
async def test_the_last_verdict_decides_whether_a_job_is_failing(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"job"))
    async with mq.receiver(name, **G) as receiver:
        await (await receiver.receive())[0].retry(0)
        await (await receiver.receive())[0].postpone("1h")
        await fail_over(virtual_cluster, mq, name)
        assert await counts(mq, name) == (1, 0, 1)
        assert [(job.attempts, job.postponed) for job in await jobs_in(mq, name, "retrying")] == [(1, True)]
        await mq.jobs.run_now(f"{name}/0@0", **G)
        [job] = await receiver.receive()
        assert await counts(mq, name) == (0, 0, 0)
        await job.retry("1h")
        assert await counts(mq, name) == (1, 1, 0)
        assert [job.postponed for job in await jobs_in(mq, name, "retrying")] == [False]


@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("failover", [False, True])
async def test_resent_postponement_does_not_undo_run_now(mq, name, virtual_cluster, monkeypatch, failover):
    settle = Settling._settle
    requests = []

    def recording(self, part, client, message, appends, reply):
        requests.append(message)
        settle(self, part, client, message, appends, reply)

    monkeypatch.setattr(Settling, "_settle", recording)
    await topic_with(mq, name, ("a", b"job"))
    async with mq.receiver(name, **G) as receiver:
        await (await receiver.receive())[0].postpone("1h")
    await mq.jobs.run_now(f"{name}/0@0", **G)
    if failover:
        await fail_over(virtual_cluster, mq, name)
    await mq.queues.stats(name, **G)
    for node in virtual_cluster.nodes.up():
        settling = virtual_cluster.nodes.process_of(node).node.services.settling
        for part in list(settling._led.partitions.values()):
            settle(settling, part, NoClient(), requests[0], [], lambda *_, **__: None)
    await asyncio.sleep(1)
    assert await kinds_of(mq, name, 0) == ["postponed", "expedited"]
    async with mq.receiver(name, **G) as receiver:
        assert len(await receiver.receive(timeout="30s")) == 1
