"""One group name with members that own partitions, and with queue workers or share consumers."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import corgi
from corgi.broker.consumers.share_groups import ShareHeartbeat
from corgi.broker.service.tasks import NoClient
from corgi.mirror.corgi_source import CorgiSource

GROUP = "mail"


async def ignore(_):
    pass


@asynccontextmanager
async def worker(mq, topic):
    stop = asyncio.Event()
    await mq.publish(topic, b"x", key=b"key")
    run = asyncio.create_task(mq.run(ignore, topic, group=GROUP, start="earliest", stop=stop))
    await asyncio.sleep(3)
    yield
    stop.set()
    await run


async def with_backlog(cluster):
    """Leave the group without members, and one message behind on the plain topic."""
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create("plain", partitions=1)
    await mq.topics.create("jobs", partitions=1, queues=True)
    async with worker(mq, "plain"):
        pass
    await mq.publish("plain", b"x")
    return mq


async def join_share_member(cluster, mq):
    (group,) = await mq.groups.list()
    process = cluster.nodes.process_of(group.coordinator)
    heartbeat = ShareHeartbeat("share", 0, ("jobs",), "client", "host")
    process.call(process.node.driver.start, process.node.services.share_groups.heartbeat(NoClient(), GROUP, heartbeat))
    await asyncio.sleep(1)
    assert (await mq.groups.describe(GROUP)).kind == "share"


async def lags(mq):
    return [(unit.topic, unit.lag) for unit in (await mq.groups.describe(GROUP)).units]


async def test_queue_workers_do_not_hide_the_lag_of_a_plain_topic(virtual_cluster):
    mq = await with_backlog(virtual_cluster)
    async with worker(mq, "jobs"):
        assert await lags(mq) == [("jobs", 0), ("plain", 1)]
    assert await lags(mq) == [("jobs", 0), ("plain", 1)]


async def test_share_members_do_not_hide_the_lag_of_another_topic(virtual_cluster):
    mq = await with_backlog(virtual_cluster)
    await join_share_member(virtual_cluster, mq)
    assert await lags(mq) == [("plain", 1)]


async def test_mirror_copies_offsets_beside_share_members(virtual_cluster):
    mq = await with_backlog(virtual_cluster)
    await join_share_member(virtual_cluster, mq)
    assert (await CorgiSource(mq, "").groups()).with_offsets == [GROUP]


async def test_list_includes_queue_workers(virtual_cluster):
    mq = await with_backlog(virtual_cluster)
    async with worker(mq, "jobs"):
        assert [(one.members, one.topics) for one in await mq.groups.list()] == [(1, ("jobs",))]
        with pytest.raises(corgi.CorgiError, match="group-not-empty"):
            await mq.groups.delete(GROUP)
        async with worker(mq, "plain"):
            assert [one.topics for one in await mq.groups.list()] == [("jobs", "plain")]


async def test_offsets_from_before_a_migration_to_workers_are_no_lag(virtual_cluster):
    mq = await with_backlog(virtual_cluster)
    await mq.publish("jobs", b"x", key=b"key")
    async with mq.subscribe("jobs", group=GROUP, start="earliest") as messages, await anext(messages):
        pass
    await mq.groups.create(GROUP, "jobs")
    async with worker(mq, "jobs"):
        assert await lags(mq) == [("jobs", 0), ("plain", 1)]
