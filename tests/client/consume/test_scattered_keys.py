"""mq.get and mq.history on tables that hold a key outside its partition, or in several."""

import asyncio

import pytest

from corgi import CorgiError
from corgi.base.topics.partitioners import partition_of
from corgi.broker.topics import administration
from corgi.core.state.partitions.compaction import note_unchecked

pytestmark = pytest.mark.long

PARTITIONS = 5
KEYS = [b"customer %d" % number for number in range(40)]
KEY = KEYS[0]
HOME = partition_of(KEY, PARTITIONS, "murmur2")
AWAY, FURTHER = (HOME + 1) % PARTITIONS, (HOME + 2) % PARTITIONS
QUICK_COMPACTION = {"delete_retention_ms": 1_000, "max_compaction_lag_ms": 1_000}
FIVE_NODES = pytest.mark.virtual_cluster(nodes=5, groups=5)
CLUSTERS = pytest.mark.parametrize(
    "layout",
    [
        pytest.param("one node"),
        pytest.param("three nodes", marks=pytest.mark.virtual_cluster(nodes=3)),
        pytest.param("a node lacks partitions", marks=FIVE_NODES),
    ],
)


async def create(mq, name, **settings):
    if len(await mq.status()) > 3:
        settings["replicas"] = 3
    await mq.topics.create(name, kind="table", partitions=PARTITIONS, **settings)


async def put(mq, name, value, partition, key=KEY, **options):
    await asyncio.sleep(0.002)  # for a later timestamp
    return await mq.publish(name, value, key=key, partition=partition, **options)


async def grow_like_an_earlier_release(mq, name, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(administration, "check_growth", lambda *_: _nothing())
        await mq.topics.alter(name, partitions=PARTITIONS)
    await asyncio.sleep(0.002)


async def _nothing():
    pass


async def outcome(mq, name, key=KEY, **options):
    try:
        message = await mq.get(name, key, **options)
    except CorgiError as error:
        return error.code
    return message and message.value


async def compact(mq, name):
    """Let compaction drop the tombstones, and return the keys of those that stay. It spares each last batch."""
    for _ in range(4):
        for partition in range(PARTITIONS):
            await mq.publish(name, b"", key=key_in(partition), partition=partition)
        await asyncio.sleep(30)
    return {message.key async for message in mq.replay(name) if message.value is None}


def key_in(partition):
    """Return a key that two partitioners put in this partition."""
    keys = (b"%d" % number for number in range(10_000))
    return next(key for key in keys if {partition_of(key, PARTITIONS, p) for p in ("crc32", "murmur2")} == {partition})


@CLUSTERS
async def test_keys_of_another_partitioner_are_found_at_once(mq, name, layout):
    await create(mq, name)
    for key in KEYS[:10]:
        assert await mq.get(name, key) is None
        partition = partition_of(key, PARTITIONS, "crc32")
        first = await mq.publish(name, b"old", key=key, partition=partition)
        await mq.publish(name, b"new", key=key, partition=partition)
        found = await mq.get(name, key)
        assert (found.value, found.partition) == (b"new", partition)
        assert await mq.get(name, key, after=found.offset) is None
        assert [one.value for one in await mq.history(name, key)] == [b"old", b"new"]
        assert [one.value for one in await mq.history(name, key, after=first.offset)] == [b"new"]
        await mq.publish(name, None, key=key, partition=partition)
        assert await mq.get(name, key) is None


@CLUSTERS
async def test_latest_message_of_several_partitions_wins(mq, name, layout):
    await create(mq, name)
    writes = [(b"1", HOME), (b"2", AWAY), (None, HOME), (b"3", FURTHER), (None, AWAY), (b"4", HOME)]
    for value, partition in writes:
        await put(mq, name, value, partition)
        assert await outcome(mq, name) == value
    assert [(one.value, one.partition) for one in await mq.history(name, KEY)] == writes


@CLUSTERS
async def test_wait_ends_with_a_change_in_any_partition(mq, name, layout, virtual_cluster):
    await create(mq, name)
    await mq.publish_many(name, [(key, b"") for key in KEYS[1:]])
    after = -1
    for value, partition in [(b"1", AWAY), (b"2", AWAY), (b"3", HOME)]:
        waiting = asyncio.ensure_future(mq.get(name, KEY, after=after, wait="1m"))
        await asyncio.sleep(1)
        assert not waiting.done()
        began = virtual_cluster.now
        after = (await put(mq, name, value, partition)).offset
        assert (await waiting).value == value
        assert virtual_cluster.now - began < (10 if layout == "a node lacks partitions" else 0.5)
    began = virtual_cluster.now
    assert await mq.get(name, KEY, after=after, wait="25s") is None
    assert virtual_cluster.now - began == pytest.approx(25, abs=0.2)
    assert {node.counters["key_lookups_pending"] for node in await mq.status()} == {0}


async def test_equal_timestamps_with_different_values_raise(mq, name, virtual_cluster):
    await create(mq, name)
    timestamp = int(virtual_cluster.wall() * 1000)
    await put(mq, name, b"same", HOME, timestamp=timestamp)
    await put(mq, name, b"same", AWAY, timestamp=timestamp)
    assert await outcome(mq, name) == b"same"
    await put(mq, name, None, FURTHER, timestamp=timestamp)
    assert await outcome(mq, name) == "ambiguous-key"
    await mq.publish(name, b"repaired", key=KEY)
    assert await outcome(mq, name) == b"repaired"


async def test_after_continues_in_another_partition_unless_it_is_ambiguous(mq, name):
    await create(mq, name)
    await put(mq, name, b"", AWAY, key=b"other")
    old = await put(mq, name, b"old", AWAY)
    assert (await put(mq, name, b"new", HOME)).offset < old.offset
    assert await outcome(mq, name, after=old.offset) == b"new"
    assert [one.value for one in await mq.history(name, KEY, after=old.offset)] == [b"new"]
    assert (await put(mq, name, b"newer", HOME)).offset == old.offset
    assert await outcome(mq, name, after=old.offset) == "ambiguous-key"
    with pytest.raises(CorgiError, match="ambiguous-key"):
        await mq.history(name, KEY, after=old.offset)


@FIVE_NODES
async def test_unreachable_partition_is_no_proof_of_absence(mq, name, virtual_cluster):
    await create(mq, name)
    replicas = [set(partition.replicas) for partition in (await mq.topics.describe(name)).partitions]
    partition = max(range(PARTITIONS), key=lambda number: len(replicas[number] - replicas[HOME]))
    await put(mq, name, b"stored", partition)
    assert len(replicas[partition] - replicas[HOME]) == 2
    for node in replicas[partition] - replicas[HOME]:
        virtual_cluster.nodes.kill(node)
    with pytest.raises(CorgiError):
        await mq.get(name, KEY)


async def test_grown_table_has_old_values_new_values_and_deletions(mq, name, monkeypatch):
    await mq.topics.create(name, kind="table", partitions=2)
    await mq.publish_many(name, [(key, b"old") for key in KEYS])
    await grow_like_an_earlier_release(mq, name, monkeypatch)
    changes = dict.fromkeys(KEYS[:10]) | dict.fromkeys(KEYS[10:20], b"new")
    await mq.publish_many(name, list(changes.items()))
    assert {key: await outcome(mq, name, key) for key in KEYS} == dict.fromkeys(KEYS, b"old") | changes


@CLUSTERS
async def test_compaction_of_a_grown_table_restores_no_value_and_hides_none(mq, name, monkeypatch, layout):
    replicas = {"replicas": 3} if layout == "a node lacks partitions" else {}
    await mq.topics.create(name, kind="table", partitions=2, **replicas, **QUICK_COMPACTION)
    await mq.publish_many(name, [(key, b"old") for key in KEYS])
    await grow_like_an_earlier_release(mq, name, monkeypatch)
    await mq.publish_many(name, [(key, None) for key in KEYS[:20]])
    moved = {key for key in KEYS[:20] if partition_of(key, 2, "murmur2") != partition_of(key, PARTITIONS, "murmur2")}
    assert await compact(mq, name) == moved
    assert [await outcome(mq, name, key) for key in KEYS] == [None] * 20 + [b"old"] * 20


async def test_key_of_another_partitioner_stays_deleted(mq, name):
    await create(mq, name, **QUICK_COMPACTION)
    for key in KEYS:
        await put(mq, name, b"old", partition_of(key, PARTITIONS, "crc32"), key)
    await asyncio.sleep(0.002)
    await mq.publish_many(name, [(key, None) for key in KEYS])
    assert await compact(mq, name) < set(KEYS), "a tombstone in its value's partition expires"
    assert {await outcome(mq, name, key) for key in KEYS} == {None}


async def test_key_in_a_chosen_partition_stays_deleted(mq, name):
    await create(mq, name, **QUICK_COMPACTION)
    for key in KEYS:
        await put(mq, name, b"old", HOME, key)
    await asyncio.sleep(0.002)
    await mq.publish_many(name, [(key, None) for key in KEYS])
    assert await compact(mq, name) == {key for key in KEYS if partition_of(key, PARTITIONS, "murmur2") != HOME}
    assert {await outcome(mq, name, key) for key in KEYS} == {None}


async def test_value_whose_tombstone_an_earlier_release_may_have_dropped_is_ambiguous(
    virtual_cluster, mq, name, monkeypatch
):
    [node] = [computer.process.node for computer in virtual_cluster.nodes.computers.values()]
    node.services.compaction.find_shadowed = None  # earlier releases did not check
    await mq.topics.create(name, kind="table", partitions=2, **QUICK_COMPACTION)
    await mq.publish_many(name, [(key, b"old") for key in KEYS])
    await grow_like_an_earlier_release(mq, name, monkeypatch)
    await mq.publish_many(name, [(key, None) for key in KEYS])
    assert not await compact(mq, name)
    for group in node.groups:
        note_unchecked(group.machine)  # as the upgrade does
    assert {await outcome(mq, name, key) for key in KEYS} == {None, "ambiguous-key"}


async def test_after_does_not_hide_news_in_another_partition(mq, name):
    await create(mq, name)
    seen = [await put(mq, name, b"seen", HOME) for _ in range(3)][-1]
    await put(mq, name, b"missed", HOME)
    await put(mq, name, b"newest", AWAY)
    assert await outcome(mq, name, after=seen.offset) == "ambiguous-key"


async def test_compacted_table_of_another_partitioner_stays_readable(mq, name):
    await create(mq, name)
    await mq.topics.alter(name, **QUICK_COMPACTION)
    for value, keys in ((b"old", KEYS), (None, KEYS[:10])):
        for key in keys:
            await mq.publish(name, value, key=key, partition=partition_of(key, PARTITIONS, "crc32"))
    assert not await compact(mq, name)
    assert [await outcome(mq, name, key) for key in KEYS] == [None] * 10 + [b"old"] * 30
