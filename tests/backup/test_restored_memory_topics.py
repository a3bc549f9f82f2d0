"""Topics with durability="memory" in a backup, which has their settings, schedules and controls."""

import asyncio

import pytest
from tests.backup.restore_commands import command, restore
from tests.server.founding_support import FixedCommandCluster

import corgi
from corgi.broker.backup.barriers import CutBarriers
from corgi.server.backup.archive import Archive
from corgi.server.backup.stores import FolderStore
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


async def test_backup_warns_and_a_lost_job_gets_no_other_ending(tmp_path):
    backup = tmp_path / "backup"
    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            await mq.topics.create("durable")
            await mq.topics.create("fast", kind="jobs", partitions=1, durability="memory", results="1d")
            await mq.run(ignore, "fast", group="workers", results=True, until_idle=True)
            warnings = await command("backup", backup, "--cluster", cluster.native)
            lost = await mq.submit("fast", b"lost")
        assert "fast" in warnings
        assert "durable" not in warnings
        await restore(cluster, backup)
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            await mq.publish("fast", b"other")
            await mq.run(ignore, "fast", group="workers", until_idle=True)
            await mq.topics.trim("fast", "latest")
            assert (await mq.job(lost.id).status()).state == "result_expired"


@pytest.mark.parametrize("nodes", [1, 3])
async def test_backup_has_the_schedules_and_pauses(tmp_path, nodes):
    backup = tmp_path / "backup"

    async def values():
        return [message.value async for message in mq.replay("fast")]

    async with FixedCommandCluster(tmp_path / "cluster", nodes=nodes) as cluster:
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            await mq.topics.create("fast", kind="jobs", partitions=2, durability="memory")
            await mq.publish("fast", b"lost")
            await mq.schedules.put("often", "fast", b"tick", cron="* * * * * *")
            await mq.groups.create("workers", "fast")
            await mq.queues.pause("fast", group="workers")
            controls = await mq.queues.configure("fast", group="workers", key="premium", key_rate="9/s")
        assert "schedules" not in await command("backup", backup, "--cluster", cluster.native)
        await command("backup", "verify", backup)
        await restore(cluster, backup, range(1, nodes + 1))
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            assert [one.name for one in await mq.schedules.list("fast")] == ["often"]
            assert controls.paused
            assert await mq.queues.controls("fast", group="workers") == controls
            await asyncio.sleep(1.5)
            assert await values() == []
            await command("backup", "resume", "--cluster", cluster.native)
            await eventually(values)
            await mq.queues.resume("fast", group="workers")
            stop = asyncio.Event()

            async def handle(_message):
                stop.set()

            async with asyncio.timeout(PATIENCE_S):
                await mq.run(handle, "fast", group="workers", stop=stop)


async def test_backup_without_a_memory_group_is_incomplete(tmp_path, monkeypatch):
    def begin(barriers, sender, message, group):
        return not barriers._ctx.options.is_memory(group.id) and real_begin(barriers, sender, message, group)

    real_begin = CutBarriers._begin
    monkeypatch.setattr(CutBarriers, "_begin", begin)
    async with Broker(groups=1) as broker, corgi.connect(broker.servers, request_timeout=PATIENCE_S) as mq:
        await mq.topics.create("fast", durability="memory")
        take = ["backup", str(tmp_path / "backup"), "--cluster", broker.servers]
        with pytest.raises(AssertionError, match="backup-incomplete"):
            await command(*take)
        assert "lacks the schedules" in await command(*take, "--allow-incomplete")
    backups = Archive(FolderStore(str(tmp_path / "backup"))).listing().backups
    assert [backup.complete for backup in backups] == [False, False]


async def ignore(_message):
    pass
