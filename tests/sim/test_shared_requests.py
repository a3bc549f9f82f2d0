"""Bursts of publishes and cancellations that share requests and commands, while nodes fail at random moments."""

import asyncio
from random import Random

import pytest

import corgi
from effort import CAMPAIGN
from virtual_cluster import VirtualCluster

pytestmark = pytest.mark.long

BURSTS, SIZE, KEYS = 4, 40, 3


async def disturb(cluster, chance, node):
    await asyncio.sleep(chance.choice((0.0003, 0.001, 0.003, 0.01)) * chance.random())
    fault = chance.choice(("kill", "pause", "cut"))
    {"kill": cluster.nodes.kill, "pause": cluster.nodes.pause, "cut": cluster.cut_off}[fault](node)
    await asyncio.sleep(chance.choice((0.05, 3.0)))
    {"kill": cluster.nodes.start, "pause": cluster.nodes.resume, "cut": lambda _: cluster.heal()}[fault](node)
    await asyncio.sleep(3)


async def stored(mq, topic):
    return [int(message.value) async for message in mq.replay(topic)]


async def scene(cluster, chance):
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create("jobs", kind="tasks")
    for topic in ("once", "later"):
        await mq.topics.create(topic, colocate_with="jobs")
    jobs, receipts, cancelled = [], [], set()
    for first in range(0, BURSTS * SIZE, SIZE):
        numbers = range(first, first + SIZE)
        doomed = chance.sample(sorted(set(range(first)) - cancelled), min(first, SIZE // 2))
        leader = (await mq.topics.describe("jobs")).partitions[0].leader
        _, submitted, published, _, answers = await asyncio.gather(
            disturb(cluster, chance, leader),
            asyncio.gather(*[mq.submit("jobs", str(n), key=str(n), unique="u") for n in numbers]),
            asyncio.gather(*[mq.publish("once", str(n), dedup_id=str(n)) for n in [*numbers, first, 0]]),
            asyncio.gather(*[mq.publish("later", str(n), key=str(n % KEYS), delay="1s") for n in numbers]),
            asyncio.gather(*[jobs[n].cancel() for n in doomed]),
        )
        assert all(answers)
        assert not any(job.duplicate for job in submitted)
        assert sum(receipt.duplicate for receipt in published) == 2
        jobs += submitted
        receipts += published[:SIZE]
        cancelled.update(doomed)
    await asyncio.sleep(10)
    everything = list(range(BURSTS * SIZE))
    once, later = await stored(mq, "once"), await stored(mq, "later")
    assert ([once[receipt.offset] for receipt in receipts], len(once)) == (everything, len(everything))
    assert sorted(later, key=lambda n: n % KEYS) == sorted(everything, key=lambda n: n % KEYS)
    assert sorted(await stored(mq, "jobs")) == everything
    states = [status.state for status in await asyncio.gather(*[job.status() for job in jobs])]
    assert states == ["cancelled" if n in cancelled else "ready" for n in everything]
    await mq.close()


@pytest.mark.parametrize("seed", range(1, 61 if CAMPAIGN else 3))
def test_shared_writes_happen_once_and_in_order(seed):
    with VirtualCluster(seed, nodes=3).running() as cluster:
        cluster.run(scene(cluster, Random(seed)))
