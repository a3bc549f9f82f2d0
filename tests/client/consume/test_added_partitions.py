"""Partitions that are added after a consumer group has started, and markers that retention deletes."""

import asyncio

import pytest

from corgi import CorgiError
from corgi.broker.consumers.lags import lags
from corgi.broker.consumers.owners import Owners
from corgi.client.consume.partitions.start_offsets import StartOffsets
from queue_transaction_support import OpenTransaction

pytestmark = pytest.mark.long

PARTITIONS = 3
NEW = [(0, b"new"), (1, b"new"), (2, b"new")]


async def start_group(mq, name, partitions=1, **options):
    """Start a group after one message per partition, and stop it."""
    await mq.topics.create(name, partitions=partitions)
    await publish_to_each(mq, name, b"old", partitions)
    async with mq.subscribe(name, group=name, **{"start": "latest"} | options) as subscription:
        await subscription.ready()


async def publish_to_each(mq, name, value, partitions=PARTITIONS):
    for partition in range(partitions):
        await mq.publish(name, value, partition=partition)


async def handle_all(mq, name, **options):
    handled, options = [], {"start": "latest", **options}
    await mq.run(lambda one: handled.append((one.partition, one.value)), name, group=name, until_idle=True, **options)
    return sorted(handled)


async def expire_all(mq, name):
    await mq.topics.alter(name, retention_ms=1_000)
    await asyncio.sleep(60)
    assert await mq.topics.offsets(name, "earliest") == await mq.topics.offsets(name, "latest")
    await mq.topics.alter(name, retention_ms=None)


def stall_start_lookups(patch):
    patch.setattr(StartOffsets, "find", lambda *_: asyncio.sleep(3600))


@pytest.mark.parametrize("partitions", [1, 2])
@pytest.mark.parametrize("options", [{}, {"sharing": "key", "slices": 2}], ids=["whole", "sliced"])
async def test_second_owner_reads_an_added_partition_whole(mq, name, monkeypatch, partitions, options):
    await start_group(mq, name, partitions, **options)
    await mq.topics.alter(name, partitions=PARTITIONS)
    await publish_to_each(mq, name, b"new")
    with monkeypatch.context() as patch:
        stall_start_lookups(patch)
        async with mq.subscribe(name, group=name, **{"start": "latest"} | options):
            await asyncio.sleep(1)
    assert await handle_all(mq, name, **options) == NEW


async def test_joining_a_starting_group_does_not_replay_old_messages(mq, name, monkeypatch):
    await mq.topics.create(name, partitions=PARTITIONS)
    await publish_to_each(mq, name, b"old")
    transfer = Owners.transfer

    async def delay_last_partition(owners, number, wanted, timeout_s):
        if wanted.partition == PARTITIONS - 1 and not has_joined:
            raise CorgiError("timeout")
        await transfer(owners, number, wanted, timeout_s)

    has_joined = False
    monkeypatch.setattr(Owners, "transfer", delay_last_partition)
    async with mq.subscribe(name, group=name, start="latest"):
        await asyncio.sleep(1)
        async with mq.subscribe(name, group=name, start="latest"):
            await asyncio.sleep(1)
        has_joined = True
        await asyncio.sleep(5)
    assert await handle_all(mq, name) == []


async def test_refused_member_commits_nothing(mq, name):
    await start_group(mq, name, sharing="key", slices=2)
    await mq.topics.alter(name, partitions=PARTITIONS)
    with pytest.raises(CorgiError, match="slices"):
        await handle_all(mq, name)
    assert {unit.partition for unit in (await mq.groups.describe(name)).units if unit.checkpoint >= 0} == {0}


async def test_partition_added_to_a_running_group_survives_its_first_owner(mq, name, monkeypatch):
    await start_group(mq, name)
    with monkeypatch.context() as patch:
        stall_start_lookups(patch)
        async with mq.subscribe(name, group=name, start="latest") as subscription:
            await subscription.ready()
            await mq.topics.alter(name, partitions=PARTITIONS)
            await publish_to_each(mq, name, b"new")
            await asyncio.sleep(5)
    assert await handle_all(mq, name) == NEW


async def test_added_partition_stays_known_after_a_restart(mq, name, monkeypatch, virtual_cluster):
    await start_group(mq, name)
    await mq.topics.alter(name, partitions=PARTITIONS)
    await publish_to_each(mq, name, b"new")
    with monkeypatch.context() as patch:
        stall_start_lookups(patch)
        async with mq.subscribe(name, group=name, start="latest"):
            await asyncio.sleep(1)
    virtual_cluster.outage(1)
    await asyncio.sleep(10)
    assert await handle_all(mq, name) == NEW


async def test_deleted_group_starts_again_with_all_partitions(mq, name):
    await start_group(mq, name)
    await mq.topics.alter(name, partitions=PARTITIONS)
    await publish_to_each(mq, name, b"new")
    await mq.groups.delete(name)
    assert await handle_all(mq, name) == []


async def test_start_by_partition_applies_to_added_partitions(mq, name):
    await start_group(mq, name)
    await mq.topics.alter(name, partitions=PARTITIONS)
    await publish_to_each(mq, name, b"new")
    assert await handle_all(mq, name, start={2: 1}) == NEW[:2]


@pytest.mark.parametrize("options", [{}, {"sharing": "key", "slices": 2}], ids=["whole", "sliced"])
async def test_lag_of_a_stopped_group_includes_added_partitions(mq, name, options):
    await start_group(mq, name, **options)
    await mq.topics.alter(name, partitions=PARTITIONS)
    await publish_to_each(mq, name, b"new")
    assert (await mq.groups.describe(name)).lag == PARTITIONS


@pytest.mark.parametrize(
    "settings", [{}, pytest.param({"replicas": 3}, marks=pytest.mark.virtual_cluster(nodes=5, groups=5))]
)
async def test_lag_metric_of_a_stopped_group_includes_added_partitions(mq, name, virtual_cluster, settings):
    async def scraped():
        await asyncio.sleep(1)
        total = 0
        for number in virtual_cluster.nodes.members:
            node = virtual_cluster.nodes.process_of(number).node
            names = {number: topic.name for number, topic in node.meta.topics.by_id.items()}
            found = lags(node.groups, names, node.wall_ms(), node.elapsed_ms, node.services.started_groups.of)
            total += sum(lag.messages for lag in found)
        return total

    await mq.topics.create(name, **settings)
    await handle_all(mq, name)
    await mq.topics.alter(name, partitions=5)
    await publish_to_each(mq, name, b"new", 5)
    await scraped()  # a node without the first partition queries it for the next scrape
    assert await scraped() == 5
    await handle_all(mq, name)
    assert await scraped() == 0


@pytest.mark.parametrize("ends_aborted", [False, True])
@pytest.mark.parametrize("semantics", ["exactly_once", "at_least_once", "at_most_once"])
async def test_deleted_transaction_marker_is_not_reported_as_unread(mq, name, caplog, semantics, ends_aborted):
    await mq.topics.create(name)
    transaction = OpenTransaction(mq)
    await transaction.publish(name, b"key", value=b"old")
    await transaction.commit()
    if ends_aborted:
        assert await handle_all(mq, name, start="earliest") == [(0, b"old")]
        transaction = OpenTransaction(mq)
        await transaction.publish(name, b"key")
        await transaction.abort()
    await handle_all(mq, name, start="earliest", semantics=semantics)
    await expire_all(mq, name)
    await mq.publish(name, b"new")
    assert await handle_all(mq, name) == [(0, b"new")]
    assert [text for text in caplog.messages if "retention deleted" in text] == []


async def test_deleted_message_after_a_marker_is_reported_as_unread(mq, name, caplog):
    await mq.topics.create(name)
    transaction = OpenTransaction(mq)
    await transaction.publish(name, b"key")
    await transaction.commit()
    await handle_all(mq, name, start="earliest")
    await mq.publish(name, b"lost")
    await expire_all(mq, name)
    await mq.publish(name, b"new")
    assert await handle_all(mq, name) == [(0, b"new")]
    assert "retention deleted offsets 2 to 2" in caplog.text
