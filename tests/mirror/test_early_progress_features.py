"""Taking early progress back, together with the other features of queues."""

import asyncio
import subprocess
import sys
from contextlib import AsyncExitStack
from functools import partial

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from confluent_kafka import ShareConsumer
from mirror_fixture import Copying, committed, false_on_error, rows, two_clusters
from standby_support import job_state_of, same, stall, take

import corgi
from backup.backup_support import RestoredCluster
from waiting import PATIENCE_S, eventually, eventually_sync

pytestmark = pytest.mark.long

SETTLED = {"partitions": 1, "queues": True, "cleanup": "settled", "cleanup_groups": ["workers"]}


@pytest.fixture
async def world():
    async with two_clusters(native=True) as found:
        await found.source.topics.create("next", partitions=1, queues=True, keyless=True)
        yield found


async def lose_primary_after(world, monkeypatch, work):
    """Run ``work`` in the primary while the topic "next" is stalled, and then stop the primary."""

    async def is_protected():
        return (await world.state("jobs")).protected

    monkeypatch.setattr("corgi.client.admin.mirrors.EARLY_S", 0)
    await world.commit("g", 0, "jobs")  # its confirmation shows that a cut was complete
    async with world.mirror(stall_s=0.05):
        await same(world)
        await world.has_offsets("g", {0: 0})
        await eventually(partial(false_on_error, is_protected))
        stall(monkeypatch, "next")
        await world.source.publish("next", b"follow-up", dedup_id="follow-up", dedup_for="1h", key="k")
        await work()
        await eventually(lambda: job_state_of(world.source_broker)[:4] == job_state_of(world.target_broker)[:4])
    await world.source_broker.stop()


async def fail_over_after(world, monkeypatch, work):
    await lose_primary_after(world, monkeypatch, work)
    assert [text for text in (await world.promote(force=True)).warnings if "taken back" in text]


async def values(mq, count):
    return [job.value for job in await take(mq, count)]


async def test_jobs_of_a_key_run_again_in_order(world, monkeypatch):
    await world.source.topics.create("jobs", **SETTLED)
    await world.source.publish_many("jobs", [("k", b"%d" % number) for number in range(5)])
    await take(world.source, 1)
    await fail_over_after(world, monkeypatch, partial(take, world.source, 3))
    assert await values(world.target, 4) == [b"1", b"2", b"3", b"4"]


async def test_jobs_run_again_by_priority(world, monkeypatch):
    await world.source.topics.create("jobs", priorities=3, **SETTLED)
    for priority in (1, 0, 2):
        await world.source.publish("jobs", b"%d" % priority, priority=priority)
    await world.source.queues.configure("jobs", group="workers", concurrency=1)
    first = []

    async def work():
        first.extend(await values(world.source, 3))

    await fail_over_after(world, monkeypatch, work)
    assert await values(world.target, 3) == first


async def test_retried_and_delayed_jobs_run_again(world, monkeypatch):
    async def work():
        await world.source.jobs.run_all_now("jobs", group="workers")
        await take(world.source, 2)

    await world.source.topics.create("jobs", keyless=True, **SETTLED)
    await world.source.publish("jobs", b"retried")
    await take(world.source, 1, lambda job: job.retry(after="1h"))
    await world.source.publish("jobs", b"delayed", delay="1h")
    await fail_over_after(world, monkeypatch, work)
    assert sorted(await values(world.target, 2)) == [b"delayed", b"retried"]


async def test_missing_follow_up_is_not_taken_for_a_duplicate(world, monkeypatch):
    await world.source.topics.create("jobs", keyless=True, **SETTLED)
    await world.source.publish("jobs", b"job")
    await fail_over_after(world, monkeypatch, partial(take, world.source, 1))
    [job] = await world.target.leases.receive("jobs", group="workers", wait=PATIENCE_S)
    assert job.message.value == b"job"
    assert not (await world.target.publish("next", b"follow-up", dedup_id="follow-up", key="k")).duplicate
    assert len(await rows(world.target, "next")) == 1


async def test_message_of_a_transaction_is_processed_again(world, monkeypatch):
    async def process():
        async with (
            AIOKafkaProducer(
                bootstrap_servers=world.source_broker.kafka_servers, transactional_id="t", retry_backoff_ms=5
            ) as producer,
            producer.transaction(),
        ):
            await producer.send_and_wait("next", b"result", partition=0)
            await producer.send_offsets_to_transaction({TopicPartition("jobs", 0): 1}, "g")
        await world.has_offsets("g", {0: 1})

    await world.source.topics.delete("next")  # a queue takes no transactions
    for name in ("jobs", "next"):
        await world.source.topics.create(name, partitions=1)
    await world.source.publish("jobs", b"job")
    await fail_over_after(world, monkeypatch, process)
    assert await committed(world.target, "g") == {0: 0}
    assert await rows(world.target, "next") == []


def accept_in_share_group(servers):
    """Accept the first messages that arrive, and return their values."""
    consumer = ShareConsumer({"bootstrap.servers": servers, "group.id": "workers"})
    try:
        consumer.subscribe(["jobs"])
        messages = eventually_sync(partial(consumer.poll, 0.05))
        consumer.commit_sync(PATIENCE_S)
        return [message.value() for message in messages]
    finally:
        consumer.close()


async def test_messages_that_a_share_group_has_accepted_run_again(world, monkeypatch):
    async def work():
        await world.source.publish("jobs", b"early")
        assert await asyncio.to_thread(accept_in_share_group, world.source_broker.kafka_servers) == [b"early"]

    await world.source.topics.create("jobs", keyless=True, **SETTLED)
    await world.source.publish("jobs", b"confirmed")
    await take(world.source, 1)
    await fail_over_after(world, monkeypatch, work)
    assert await asyncio.to_thread(accept_in_share_group, world.target_broker.kafka_servers) == [b"early"]


async def test_restored_standby_takes_early_progress_back(world, monkeypatch, tmp_path):
    async def work():
        await take(world.source, 1)
        await world.commit("g", 2, "jobs")
        await world.has_offsets("g", {0: 2})

    await world.source.topics.create("jobs", keyless=True, **SETTLED)
    await world.source.publish_many("jobs", [b"confirmed", b"early"])
    await take(world.source, 1)
    await lose_primary_after(world, monkeypatch, work)
    backup = [sys.executable, "-m", "corgi", "backup", tmp_path / "store", "--cluster", world.target_broker.servers]
    await asyncio.to_thread(subprocess.run, backup, check=True, capture_output=True, timeout=PATIENCE_S)
    async with AsyncExitStack() as stack:
        restored = RestoredCluster(tmp_path / "new", tmp_path / "store", nodes=1, groups=2)
        await asyncio.to_thread(stack.enter_context, restored)
        mq = await stack.enter_async_context(corgi.connect(restored.native))
        await Copying(world.address, mq).promote(force=True)
        assert (await committed(mq, "g"))[0] in (0, 1)  # the log start, which cleanup may have moved
        assert await values(mq, 1) == [b"early"]
