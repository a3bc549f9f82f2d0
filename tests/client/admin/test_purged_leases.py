"""Purges and trims of jobs that have timed leases."""

import asyncio

import pytest
from steering_support import G, fail_over, jobs_in, topic_with

from corgi import Verdict
from corgi.integration import PollTerms, poll_leases

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]


async def polled(mq, topic, wait_s):
    return [one.message.offset for one in await poll_leases(mq.leases, topic, PollTerms("g", 1, 3_600.0, wait_s))]


@pytest.mark.parametrize("scope", ["key", "topic"])
@pytest.mark.parametrize(("ending", "failover"), [("expiry", False), ("expiry", True), ("retry", False)])
async def test_purged_job_is_not_delivered_again(mq, name, virtual_cluster, scope, ending, failover):
    await topic_with(mq, name, ("a", b"leased"), ("a", b"waiting"))
    [leased] = await mq.leases.receive(name, lease="30s", **G)
    purge = mq.queues.purge(name, "a", **G) if scope == "key" else mq.queues.purge_all(name, **G)
    assert await purge == 1, "a job that may still be running is not counted"
    await mq.publish(name, b"later", key="a")
    if failover:
        await fail_over(virtual_cluster, mq, name)
    assert await polled(mq, name, 10.0) == [], "the key waits for the job's holder"
    assert [job.cancelled for job in await jobs_in(mq, name, "running")] == [True]
    if ending == "retry":
        await mq.leases.settle(name, [Verdict(leased.receipt, "retry", 0)])
    else:
        await asyncio.sleep(25)
    assert await polled(mq, name, 5.0) == [2]


@pytest.mark.parametrize("failover", [False, True])
async def test_trimmed_job_does_not_block_its_key(mq, name, virtual_cluster, failover):
    await topic_with(mq, name, ("a", b"trimmed"))
    for value in (b"leased", b"waiting"):
        await mq.publish(name, value, key="a")
    _, kept = await poll_leases(mq.leases, name, PollTerms("g", 2, 3_600.0, 5.0))
    await mq.topics.trim(name, before={0: 1})
    if failover:
        await fail_over(virtual_cluster, mq, name)
    assert await polled(mq, name, 5.0) == [], "the lease of a message that is still stored lasts"
    await mq.leases.settle(name, [Verdict(kept.receipt, "ack")])
    assert await polled(mq, name, 10.0) == [2]
