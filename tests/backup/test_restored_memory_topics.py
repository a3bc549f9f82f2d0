"""Topics with durability="memory" in a backup, which has only their settings."""

import pytest
from tests.backup.restore_commands import command, restore
from tests.server.founding_support import FixedCommandCluster

import corgi
from suites.known_issues import expect
from waiting import PATIENCE_S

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


@pytest.mark.known_issue("backup-omits-schedules-of-memory-topics")
async def test_backup_has_the_schedules_and_pauses(tmp_path):
    backup, topics = tmp_path / "backup", {"durable": {}, "fast": {"durability": "memory"}}

    async def steer(topic):
        await mq.schedules.put("yearly", topic, b"tick", cron="0 0 1 1 *")
        await mq.queues.pause(topic, group="workers")

    async def steering(topic):
        return len(await mq.schedules.list(topic)), (await mq.queues.controls(topic, group="workers")).paused

    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            for topic, settings in topics.items():
                await mq.topics.create(topic, kind="jobs", partitions=1, **settings)
                await steer(topic)
        await command("backup", backup, "--cluster", cluster.native)
        await restore(cluster, backup)
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            assert await steering("durable") == (1, True)
            restored = await steering("fast")
            for topic in topics:  # the remedy
                await steer(topic)
            assert [await steering(topic) for topic in topics] == [(1, True), (1, True)]
    expect(restored, (1, True))


async def ignore(_message):
    pass
