"""A restored cluster has the unique names of the jobs that were unfinished at the backup, and the limits of keys."""

import asyncio

import pytest
from tests.backup.restore_commands import command, restore
from tests.server.founding_support import FixedCommandCluster

import corgi
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


def submit_many(mq):
    """Submit so many jobs together that they share commands."""
    options = [
        {"unique" if n < 60 else "dedup_id": str(n), "delay": "30d" if 40 <= n < 50 else None} for n in range(80)
    ]
    return asyncio.gather(*[mq.submit("tasks", b"", **one) for one in options])


async def test_names_and_key_limits_are_restored(tmp_path):
    backup = tmp_path / "backup"
    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            await mq.topics.create("tasks", kind="jobs", partitions=1, results="1d")
            waiting = await mq.submit("tasks", b"", unique="waiting")
            delayed = await mq.submit("tasks", b"", unique="delayed", delay="30d")
            await (await mq.submit("tasks", b"", unique="ended")).cancel()
            await mq.queues.configure("tasks", group="workers", key="premium", key_concurrency=4)
            shared = await submit_many(mq)
            await asyncio.gather(*[job.cancel() for job in shared[20:30]])
            await mq.topics.create("later")
            timers = await asyncio.gather(*[mq.publish("later", str(n), key="k", delay="30d") for n in range(40)])
            await command("backup", backup, "--cluster", cluster.native)
            await mq.submit("tasks", b"", unique="lost")
        await restore(cluster, backup)
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            jobs = [await mq.submit("tasks", b"", unique=name) for name in ("waiting", "delayed", "ended", "lost")]
            controls = await mq.queues.controls("tasks", group="workers")
            assert [job.duplicate for job in await submit_many(mq)] == [not 20 <= n < 30 for n in range(80)]
            assert [one.id for one in (await mq.timers.list("later")).next] == [one.id for one in timers]
            await mq.timers.fire_all("later")
            assert [int(one.value) async for one in mq.replay("later")] == list(range(40))
    assert [job.id for job in jobs if job.duplicate] == [waiting.id, delayed.id]
    assert controls.key_limits == (corgi.KeyLimits(b"premium", 4, None),)
