"""A standby follows the primary's operators."""

import asyncio
from functools import partial

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from mirror_fixture import committed, false_on_error, two_clusters
from standby_support import NEVER, job_state_of, machine_of, same, take

from corgi import CorgiError
from corgi.base.ids import Offset
from corgi.client.transport.requests import ask_for, info_of
from corgi.mirror import jobs
from corgi.mirror.partition import Partition
from corgi.mirror.source import Leader, SourceTopic
from corgi.mirror.target import Target
from corgi.wire.group_messages import Commit, CommitEntry, CommitReply
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo
from waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
async def world(monkeypatch):
    monkeypatch.setattr(jobs, "RETRY_S", 0.05)
    monkeypatch.setattr(jobs, "REPORT_S", 0.05)
    async with two_clusters(native=True) as found:
        await found.source.topics.create("jobs", partitions=1, queues=True)
        await found.source.publish_many("jobs", [(key, b"job") for key in "abcdefgh"])
        yield found


async def has_no_offsets(mq, group):
    return not await false_on_error(partial(committed, mq, group))


async def test_every_action_on_jobs_is_followed(world):
    mq, where = world.source, {"group": "workers"}
    letters = mq.dead_letters("jobs", group="workers")
    actions = [
        lambda: take(mq, 1, lambda job: job.retry(after="1h")),
        lambda: mq.publish("jobs", b"early", key="t", delay="1h"),
        lambda: mq.jobs.run_all_now("jobs", **where),
        lambda: take(mq, 2, lambda job: job.reject("broken")),
        letters.retry,
        lambda: mq.jobs.cancel("jobs/0@7", **where),
        lambda: mq.queues.pause("jobs", key="c", **where),
        lambda: mq.queues.resume("jobs", key="c", **where),
        lambda: mq.queues.configure("jobs", rate="500/s", **where),
        lambda: mq.queues.purge("jobs", "g", **where),
        lambda: mq.queues.reopen("jobs", 0, [7], **where),
        lambda: mq.publish("jobs", b"later", key="t", delay="1h"),
        lambda: mq.queues.purge_all("jobs", **where),
        lambda: mq.groups.reset("workers", "jobs", "earliest"),
        lambda: mq.schedules.put("tick", "jobs", b"", key="s", cron=NEVER),
        lambda: mq.schedules.put("tick", "jobs", b"changed", key="s", cron=NEVER),
        lambda: mq.schedules.delete("tick", "jobs"),
        lambda: mq.groups.delete("workers"),
    ]
    async with world.mirror():
        for action in actions:
            before = job_state_of(world.source_broker)
            await action()
            assert job_state_of(world.source_broker) != before
            await same(world)
        await mq.topics.trim("jobs", {0: 2})
        await world.caught_up("jobs")


@pytest.mark.parametrize("native", [False, True])
async def test_reset_and_deleted_offsets_are_followed(native):
    async with two_clusters(native=native) as world:
        await world.source.topics.create("t", partitions=2)
        await world.fill("t", 3)
        for group in ("running", "stopped", "moved"):
            await world.commit(group, 2)
        async with world.mirror():
            await world.has_offsets("moved", {0: 2})
            info = await info_of(world.target._shell, "t")
            entry = CommitEntry(info.topic, 1, 0, 0, -1, Offset(0))
            await ask_for(world.target._shell, Commit("moved", "", 10_000, (entry,)), CommitReply)
            await world.commit("running", 1)
            await world.has_offsets("running", {0: 1})
            for group in ("moved", "running"):
                await world.source.groups.delete(group)
            await eventually(partial(has_no_offsets, world.target, "running"))
        await world.source.groups.delete("stopped")
        await world.promote()
        assert await has_no_offsets(world.target, "stopped")
        assert await committed(world.target, "moved") == {0: 2, 1: 0}


@pytest.mark.parametrize("native", [True, False])
async def test_negative_offset_is_copied_as_no_offset(native):
    async def commit(broker, group, offset):
        async with AIOKafkaConsumer(bootstrap_servers=broker.kafka_servers, group_id=group) as consumer:
            consumer.assign([TopicPartition("t", 0)])
            await consumer.commit({TopicPartition("t", 0): offset})

    async with two_clusters(native=native) as world:
        await world.source.topics.create("t", partitions=1)
        await world.fill("t", 3)
        await world.commit("g", 2)
        async with world.mirror():
            await world.has_offsets("g", {0: 2})
            await commit(world.source_broker, "g", -2)
            await eventually(partial(has_no_offsets, world.target, "g"))
            await commit(world.target_broker, "g", -2)
            await world.commit("g", 1)
            await world.has_offsets("g", {0: 1})


async def test_deleted_topic_keeps_its_copy_and_offsets_unless_deletions_are_followed(world):
    async def names():
        return [topic.name for topic in await world.target.topics.list()] == ["jobs"]

    await world.source.topics.create("t", partitions=1)
    await world.commit("g", 0)
    async with world.mirror():
        await world.has_offsets("g", {0: 0})
        await world.source.topics.delete("t")
        await world.heard("its copy is kept")
    assert await committed(world.target, "g") == {0: 0}
    async with world.mirror(deletions=True):
        await eventually(names)
        await world.source.topics.delete("jobs")
        await world.source.topics.create("jobs", partitions=1)
        await world.fill("jobs", 1)
        await world.caught_up("jobs")
    copy = (await Target(world.target._shell).topics())["jobs"]
    await world.promote()
    with pytest.raises(CorgiError, match="mirror-fenced"):
        await Target(world.target._shell).delete_copy(copy)


@pytest.mark.parametrize(("jobs_round", "start"), [(0, 5), (1, 0)])
def test_full_disk_deletes_no_job_before_its_follow_ups_are_stored(jobs_round, start):
    copy = TopicInfo("jobs", 1000, (0,), {"cleanup": "settled", "cleanup_groups": "workers"})
    partition = Partition(SourceTopic("jobs", "east", "1", (Leader(0, 0),)), copy, 0)
    partition.load(MirrorInfo(1000, 0, 5, 9, -1, 9, 0, 0, "", False, 0, jobs_round=jobs_round), 0.0)
    [write] = partition.report("full", 0.0, disk_full=True)
    assert write.entry.source_start == start


async def test_promotion_beside_many_failing_keys_repeats_nothing():
    keys = [key for number in range(150) for key in (f"bad-{number}", "good")] * 5
    handled, stop = [], asyncio.Event()

    async def fail_some(message):
        if message.key != b"good":
            return message.retry(after="1h")
        handled.append(message.offset)
        if len(handled) == len(keys) // 2:
            stop.set()
        return None

    async def handle(message):
        handled.append(message.offset)

    async with two_clusters(native=True) as world:
        await world.source.topics.create("t", partitions=1)
        await world.source.publish_many("t", [(key, b"") for key in keys])
        await world.source.run(fail_some, "t", group="g", semantics="exactly_once", stop=stop)
        assert machine_of(world.source_broker, "t")[0].cursors.pages
        async with world.mirror():
            await world.has_offsets("g", {0: 0})
        await world.promote()
        await world.target.run(handle, "t", group="g", backoff_max="1s", until_idle=True)
    assert sorted(handled) == list(range(len(keys)))
