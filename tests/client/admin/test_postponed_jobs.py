"""A postponed job is not a failing one, and a postponement counts once."""

import asyncio

import pytest
from steering_support import G, fail_over, jobs_in, kinds_of, topic_with

from corgi.broker.queues.settlement.settling import Settling
from corgi.broker.service.tasks import NoClient

pytestmark = pytest.mark.long


async def counts(mq, topic):
    stats = await mq.queues.stats(topic, **G)
    return stats.ready, stats.retrying, stats.waiting


@pytest.mark.virtual_cluster(nodes=3)
async def test_the_last_verdict_decides_whether_a_job_is_failing(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"job"))
    async with mq.receiver(name, **G) as receiver:
        await (await receiver.receive())[0].retry(0)
        await (await receiver.receive())[0].postpone("1h")
        await fail_over(virtual_cluster, mq, name)
        assert await counts(mq, name) == (0, 0, 1)
        assert [(job.attempts, job.state) for job in await jobs_in(mq, name, "waiting")] == [(1, "waiting")]
        await mq.jobs.run_now(f"{name}/0@0", **G)
        [job] = await receiver.receive()
        assert await counts(mq, name) == (0, 0, 0)
        await job.retry("1h")
        assert await counts(mq, name) == (0, 1, 0)
        assert [job.state for job in await jobs_in(mq, name, "retrying")] == ["retrying"]
        assert not await jobs_in(mq, name, "waiting")


async def postpone_all(mq, topic, *delays):
    async with mq.receiver(topic, **G) as receiver:
        for delay in delays:
            [job] = await receiver.receive(limit=1)
            await (job.retry("1h") if delay is None else job.postpone(delay))


async def test_waiting_job_becomes_ready_without_a_worker(mq, name):
    await topic_with(mq, name, ("a", b"soon"), ("b", b"later"))
    await postpone_all(mq, name, "1m", "1h")
    assert await counts(mq, name) == (0, 0, 2)
    await asyncio.sleep(90)
    assert await counts(mq, name) == (1, 0, 1)
    listed = [[job.message.value for job in await jobs_in(mq, name, one)] for one in ("ready", "retrying", "waiting")]
    assert listed == [[b"soon"], [], [b"later"]]


@pytest.mark.virtual_cluster(nodes=3)
async def test_waiting_jobs_are_no_lag(mq, name):
    await topic_with(mq, name, ("a", b"waits"), ("b", b"waits"))
    await postpone_all(mq, name, "1h", "1h")
    await asyncio.sleep(600)
    group = await mq.groups.describe(G["group"])
    assert (group.lag, group.waiting, await mq.groups.oldest(group)) == (0, 2, [])
    await mq.publish(name, b"new", key="c")
    group = await mq.groups.describe(G["group"])
    assert (group.lag, [one.offset for one in await mq.groups.oldest(group)]) == (1, [2])
    assert (await mq.lateness(group)).behind_s < 60


@pytest.mark.parametrize(("state", "left"), [("retrying", (0, 1, 1)), ("waiting", (1, 1, 0))])
async def test_running_one_state_now_leaves_the_other(mq, name, state, left):
    await topic_with(mq, name, ("a", b"job"), ("b", b"job"))
    await postpone_all(mq, name, "1h", None)
    assert await mq.jobs.run_all_now(name, state=state, **G) == 1
    assert await counts(mq, name) == left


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
