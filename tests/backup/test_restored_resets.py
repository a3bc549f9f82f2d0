"""A backup that is taken during a reset of a consumer group."""

import asyncio
from collections import Counter

import pytest
from backup_support import RestoredCluster

import corgi
from corgi.broker.consumers import reset_writes, resets
from corgi.broker.service.futures import Future
from corgi.server.backup.stores import FolderStore
from corgi.server.backup.upload import Upload
from virtual_cluster import VirtualCluster
from waiting import eventually

pytestmark = pytest.mark.long


async def work(mq):
    """Run all jobs, and return their number in each partition."""
    runs = Counter()

    async def count(message):
        runs[message.partition] += 1

    await mq.run(count, "jobs", group="workers", until_idle=True)
    return runs


async def call_here(function, *arguments):
    return function(*arguments)


def test_restore_completes_a_reset_without_repeating_its_applied_part(tmp_path, monkeypatch):
    append = resets.append

    async def append_only_once(*arguments):
        monkeypatch.setattr(resets, "append", lambda *_: Future())
        await append(*arguments)

    async def back_up(servers):
        mq = await corgi.connect(servers)
        await mq.topics.create("jobs", partitions=2, queues=True, keyless=True)
        for partition in range(2):
            await mq.publish("jobs", b"", partition=partition)
        await work(mq)
        monkeypatch.setattr(reset_writes, "ROUND_UNITS_MAX", 1)
        monkeypatch.setattr(resets, "append", append_only_once)
        resetting = asyncio.create_task(mq.groups.reset("workers", "jobs", 0, timeout="10m"))
        await asyncio.sleep(1)
        assert await work(mq) == {0: 1}
        await Upload(mq._shell, FolderStore(str(tmp_path / "store")), pause_ms=2000).run()
        resetting.cancel()

    async def check(address):
        async def is_complete():
            return (await mq.groups.describe("workers")).units[1].checkpoint == 0

        async with corgi.connect(address) as mq:
            await eventually(is_complete)
            assert await work(mq) == {1: 1}
            await mq.groups.reset("workers", "jobs", 0)
            assert await work(mq) == {0: 1, 1: 1}

    with monkeypatch.context() as patch, VirtualCluster(groups=2).running() as cluster:
        patch.setattr(asyncio, "to_thread", call_here)  # threads have no virtual time
        cluster.run(back_up(cluster.servers))
    with RestoredCluster(tmp_path / "new", tmp_path / "store", nodes=1, groups=2) as restored:
        asyncio.run(check(restored.native))
