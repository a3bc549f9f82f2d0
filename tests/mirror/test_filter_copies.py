"""Consumer groups' filters in standbys and backups."""

import asyncio
import subprocess
import sys
from contextlib import AsyncExitStack
from functools import partial

import pytest
from mirror_fixture import two_clusters
from standby_support import same, take

import corgi
from backup.backup_support import RestoredCluster
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


async def publish(mq, *kinds, topic="jobs"):
    for kind in kinds:
        await mq.publish(topic, kind, key="k", headers={"type": kind})


async def has_ready(mq, count):
    return (await mq.queues.stats("jobs", group="workers")).ready == count


@pytest.fixture
async def world():
    """The primary's group "workers" has one of two jobs left."""
    async with two_clusters(native=True) as found:
        for mq in (found.source, found.target):
            await mq.raise_level()
        await found.source.topics.create("jobs", partitions=1, queues=True)
        await found.source.groups.set_filter("workers", "jobs", {"type": "paid*"})
        await publish(found.source, b"new", b"paid")
        await eventually(partial(has_ready, found.source, 1))
        yield found


async def check_filter_continues(mq):
    await publish(mq, b"new", b"paid again")
    assert [job.value for job in await take(mq, 2)] == [b"paid", b"paid again"]


async def test_a_promoted_standby_continues_to_filter(world):
    async with world.mirror():
        await same(world)
        with pytest.raises(corgi.CorgiError, match="topic-mirrored"):
            await world.target.groups.remove_filter("workers", "jobs")
    await world.source_broker.stop()
    await world.promote(force=True)
    await check_filter_continues(world.target)


async def test_a_restored_cluster_continues_to_filter(world, tmp_path):
    backup = [sys.executable, "-m", "corgi", "backup", tmp_path / "store", "--cluster", world.source_broker.servers]
    await asyncio.to_thread(subprocess.run, backup, check=True, capture_output=True, timeout=PATIENCE_S)
    async with AsyncExitStack() as stack:
        restored = RestoredCluster(tmp_path / "new", tmp_path / "store", nodes=1, groups=2)
        await asyncio.to_thread(stack.enter_context, restored)
        mq = await stack.enter_async_context(corgi.connect(restored.native))
        assert await has_ready(mq, 1)
        await check_filter_continues(mq)
