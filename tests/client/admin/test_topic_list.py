"""The list of topics during restarts, failovers and outages."""

import asyncio

import pytest

import corgi

SLOW_SYNC_S = 0.1


async def create_topic(mq):
    topic = await mq.topics.create("x", partitions=1)
    assert topic.partitions[0].group != 0, "the topic's record must be the last write in Paxos group 0"


async def names(mq):
    return [topic.name for topic in await mq.topics.list()]


async def test_list_after_a_crash_has_the_newest_topic(virtual_cluster, mq):
    """The node's log has the vote for the topic, but not yet the record that it was chosen."""
    await create_topic(mq)
    virtual_cluster.nodes.kill(1, power=True)
    virtual_cluster.nodes.computers[1].disk.slow = SLOW_SYNC_S
    virtual_cluster.nodes.start(1)
    assert await names(await corgi.connect(virtual_cluster.servers)) == ["x"]


@pytest.mark.virtual_cluster(nodes=3)
async def test_list_during_a_failover_has_the_newest_topic(virtual_cluster, mq):
    await create_topic(mq)
    virtual_cluster.nodes.kill(1, power=True)
    for computer in virtual_cluster.nodes.computers.values():
        computer.disk.slow = SLOW_SYNC_S
    assert await names(mq) == ["x"]


@pytest.mark.long
@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_list_without_a_majority_does_not_wait(virtual_cluster, mq, fault):
    await create_topic(mq)
    await asyncio.sleep(1)
    for node in (1, 2):
        getattr(virtual_cluster.nodes, fault)(node)
    await names(mq)  # the client finds the remaining node
    began = virtual_cluster.now
    assert await names(mq) == ["x"]
    assert virtual_cluster.now - began < 1
