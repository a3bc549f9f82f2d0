"""A restored cluster has the unique names of the jobs that were unfinished at the backup, and the limits of keys."""

import pytest
from tests.backup.restore_commands import command, restore
from tests.server.founding_support import FixedCommandCluster

import corgi
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


async def test_names_and_key_limits_are_restored(tmp_path):
    backup = tmp_path / "backup"
    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            await mq.topics.create("tasks", kind="jobs", partitions=1, results="1d")
            waiting = await mq.submit("tasks", b"", unique="waiting")
            delayed = await mq.submit("tasks", b"", unique="delayed", delay="30d")
            await (await mq.submit("tasks", b"", unique="ended")).cancel()
            await mq.queues.configure("tasks", group="workers", key="premium", key_concurrency=4)
            await command("backup", backup, "--cluster", cluster.native)
            await mq.submit("tasks", b"", unique="lost")
        await restore(cluster, backup)
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            jobs = [await mq.submit("tasks", b"", unique=name) for name in ("waiting", "delayed", "ended", "lost")]
            controls = await mq.queues.controls("tasks", group="workers")
    assert [job.id for job in jobs if job.duplicate] == [waiting.id, delayed.id]
    assert controls.key_limits == (corgi.KeyLimits(b"premium", 4, None),)
