"""Batches whose callback topic is full wait without occupying their worker."""

import asyncio
import os

import pytest

import corgi
from corgi.client.consume.handlers import batch_callbacks
from results_support import TOPIC, connected, stored, upper, working

pytestmark = pytest.mark.long


@pytest.mark.parametrize("colocate_with", [TOPIC, ""])
async def test_full_callback_topic_holds_back_only_its_batches(virtual_cluster, monkeypatch, colocate_with):
    monkeypatch.setattr(batch_callbacks, "CONCURRENCY", 2)
    mq = await connected(virtual_cluster, partitions=1, results="1m")
    await mq.topics.create("full", partitions=1, max_bytes=10_000, colocate_with=colocate_with)
    await mq.publish("full", os.urandom(20_000))
    await asyncio.sleep(3)
    async with working(mq, upper):
        callback = corgi.Message(topic="full", value=b"done")
        blocked = [await mq.submit_batch(TOPIC, [b"job"], then=callback) for _ in range(3)]
        await asyncio.sleep(5)
        other = await mq.submit_batch(TOPIC, [b"job"])
        assert (await other.result("1m")).failed == {}

        await asyncio.sleep(150)  # the results of the jobs expire
        assert len(await stored(mq, "jobs.results")) < 50
        await mq.topics.alter("full", max_bytes=1_000_000)
        for outcome in await asyncio.gather(*[batch.result("1m") for batch in blocked]):
            assert outcome.failed == {}
    assert [message.value for message in await stored(mq, "full")][1:] == [b"done"] * 3
