"""The limits of a job's headers and key, in the SDK and in the node."""

import asyncio

import pytest

import corgi
from corgi.base.limits import HEADERS_MAX, JOB_KEY_BYTES_MAX

pytestmark = pytest.mark.long


def headers(count):
    return [(f"h{number}", b"") for number in range(count)]


EXCESSES = [{"headers": headers(2 * HEADERS_MAX)}, {"key": bytes(JOB_KEY_BYTES_MAX + 1)}]


async def connected(cluster):
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create("t", kind="tasks", partitions=1)
    return mq


async def reject(message):
    message.reject("no")


async def finish(message):
    return message.header("h999") + b"done"


async def test_job_at_the_limits_can_die_and_be_retried(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit("t", b"x", key=bytes(JOB_KEY_BYTES_MAX), headers=headers(HEADERS_MAX), priority=1)
    await mq.run(reject, "t", group="workers", until_idle=True)
    assert (await mq.dead_letters("t", group="workers").retry()).resolved == 1
    await mq.run(finish, "t", group="workers", until_idle=True)
    assert await job.result() == b"done"


@pytest.mark.parametrize("excess", EXCESSES)
async def test_excess_is_refused_without_its_neighbours(virtual_cluster, excess):
    mq = await connected(virtual_cluster)
    submits = [mq.submit("t", b"x", **options) for options in ({}, excess, {})]
    first, refused, last = await asyncio.gather(*submits, return_exceptions=True)
    assert " can have " in str(refused)
    assert [(await job.status()).state for job in (first, last)] == ["ready", "ready"]


@pytest.mark.parametrize("excess", EXCESSES)
async def test_node_refuses_the_excess_of_another_client(virtual_cluster, excess, monkeypatch):
    mq = await connected(virtual_cluster)
    monkeypatch.setattr("corgi.client.arguments.HEADERS_MAX", 10**6)
    monkeypatch.setattr("corgi.client.core.producer.JOB_KEY_BYTES_MAX", 10**6)
    with pytest.raises(corgi.CorgiError, match=" can have "):
        await mq.publish("t", b"x", **excess)
