"""A job whose handler has ended stays with its worker until the commit is answered, even if its lease lapses."""

import asyncio

import pytest

import corgi

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]


@pytest.mark.parametrize("outage_s", [12, 12.3, 12.6, 20])
@pytest.mark.parametrize("ending", ["result", "two-phase result", "dead letter"])
async def test_finished_job_is_not_repeated_after_an_outage(mq, virtual_cluster, ending, outage_s):
    async def handle(message):
        starts.append(message.value)
        if starts == [b"first"]:
            await asyncio.sleep(1)
            for node in virtual_cluster.nodes.up():
                virtual_cluster.nodes.kill(node)
            virtual_cluster.world.after(outage_s, virtual_cluster.nodes.start_all)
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
