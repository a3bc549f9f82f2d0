"""A restored cluster has the unique names of the jobs that were unfinished at the backup."""

import pytest
from tests.backup.restore_commands import command, restore
from tests.server.founding_support import FixedCommandCluster

import corgi
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


async def test_names_are_restored_with_their_jobs(tmp_path):
    backup = tmp_path / "backup"
    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            await mq.topics.create("tasks", kind="jobs", partitions=1, results="1d")
            waiting = await mq.submit("tasks", b"", unique="waiting")
            delayed = await mq.submit("tasks", b"", unique="delayed", delay="30d")
            await (await mq.submit("tasks", b"", unique="ended")).cancel()
            await command("backup", backup, "--cluster", cluster.native)
            await mq.submit("tasks", b"", unique="lost")
        await restore(cluster, backup)
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            jobs = [await mq.submit("tasks", b"", unique=name) for name in ("waiting", "delayed", "ended", "lost")]
    assert [job.id for job in jobs if job.duplicate] == [waiting.id, delayed.id]
