"""Managing topics with the public SDK, and reading compacted ones, against a real node."""

import asyncio
from typing import Any

import pytest
from sdk_support import (
    mq_fixture,  # noqa: F401 - a fixture
    read,
)

import corgi
from corgi import CorgiError
from waiting import PATIENCE_S, eventually


async def test_topics_are_created_described_altered_listed_and_deleted(mq: corgi.Corgi, name: str) -> None:
    made = await mq.topics.create(name, partitions=2, max_batch_bytes=500_000)
    assert made.config["max_batch_bytes"] == "500000"
    assert [partition.partition for partition in made.partitions] == [0, 1]
    await mq.publish(name, b"x", partition=1)
    described = await mq.topics.describe(name)
    assert [(p.start, p.end) for p in described.partitions] == [(0, 0), (0, 1)]
    assert described.partitions[0].leader == 1
    assert name in [topic.name for topic in await mq.topics.list()]
    altered = await mq.topics.alter(name, partitions=3, max_batch_bytes=None)
    assert len(altered.partitions) == 3
    assert "max_batch_bytes" not in altered.config
    assert await mq.topics.offsets(name) == {0: 0, 1: 1, 2: 0}
    assert await mq.topics.offsets(name, "earliest") == {0: 0, 1: 0, 2: 0}
    await mq.topics.delete(name)
    assert name not in [topic.name for topic in await mq.topics.list()]


async def test_colocated_topics_share_their_groups(mq: corgi.Corgi, name: str) -> None:
    first = await mq.topics.create(name, partitions=3)
    second = await mq.topics.create(f"{name}-results", partitions=3, colocate_with=name)
    assert [p.group for p in first.partitions] == [p.group for p in second.partitions]


async def test_recreated_topic_is_a_new_topic(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    await mq.publish(name, b"old")
    await mq.topics.delete(name)
    await mq.topics.create(name)
    assert (await mq.publish(name, b"new")).offset == 0
    [message] = await read(mq.subscribe(name, start="earliest"), 1)
    assert message.value == b"new"


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({"name": "a/b"}, "invalid-topic-name"),
        ({"name": ""}, "invalid-topic-name"),
        ({"name": "__meta"}, "invalid-topic-name"),
        ({"partitions": 0}, "invalid-argument"),
        ({"partitions": "3"}, "invalid-argument"),
        ({"partitions": 2**31}, "invalid-argument"),
        ({"no_such_setting": "1"}, "invalid-argument"),
        ({"colocate_with": "nowhere"}, "unknown-topic"),
        ({"timeout": "never"}, "invalid-argument"),
    ],
)
async def test_invalid_topic_is_reported(mq: corgi.Corgi, name: str, arguments: dict[str, Any], code: str) -> None:
    with pytest.raises(CorgiError) as caught:
        await mq.topics.create(**{"name": name, **arguments})
    assert caught.value.code == code


async def test_duplicate_create_is_refused(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    with pytest.raises(CorgiError) as caught:
        await mq.topics.create(name)
    assert caught.value.code == "topic-exists"


async def test_exist_ok_accepts_an_existing_topic(mq: corgi.Corgi, name: str) -> None:
    made = await mq.topics.create(name, partitions=3, exist_ok=True)
    assert len(made.partitions) == 3
    found = await mq.topics.create(name, exist_ok=True, max_batch_bytes=70_000)
    assert (found.id, len(found.partitions), found.config) == (made.id, 3, {})


async def test_cluster_describes_itself(mq: corgi.Corgi, servers: str) -> None:
    assert len(mq.cluster) == 32
    assert mq.servers == servers
    [node] = await mq.topics.nodes()
    assert (node.node, node.connected) == (1, True)
    [status] = await mq.status()
    assert status.node == 1
    assert status.cluster == mq.cluster


@pytest.mark.long
async def test_a_compacted_topic_is_read_in_order_though_offsets_have_holes(mq: corgi.Corgi, name: str) -> None:
    made = await mq.topics.create(name, cleanup="compact", min_cleanable_dirty_ratio=0.1)
    assert made.config == {"cleanup": "compact", "min_cleanable_dirty_ratio": "0.1"}
    count = 20_000
    (await mq.publish_many(name, [(b"%d" % (n % 10), b"%d" % n + bytes(100)) for n in range(count)])).raise_first()
    last = await mq.publish(name, b"head", key=b"head")

    async def is_compacted() -> bool:
        return (await mq.topics.describe(name)).partitions[0].compacted_to >= count // 2

    await eventually(is_compacted)
    [partition] = (await mq.topics.describe(name)).partitions
    assert (partition.start, partition.end) == (0, count + 1)
    assert 0 < partition.dirty_ratio <= 1
    found = []
    async with asyncio.timeout(PATIENCE_S):
        async for message in mq.subscribe(name, start="earliest"):
            found.append((message.offset, message.key, message.value))
            if message.offset == last.offset:
                break
    assert len(found) < partition.end - partition.compacted_to + 11
    assert [offset for offset, _, _ in found] == sorted({offset for offset, _, _ in found})
    assert all(value is not None and int(value[:-100]) == offset for offset, _, value in found[:-1])
    newest = {key: offset for offset, key, _ in found}
    assert newest == {**{b"%d" % (n % 10): n for n in range(count - 10, count)}, b"head": count}
    [message] = await read(mq.subscribe(name, start=partition.compacted_to // 2), 1)
    assert message.offset == min(offset for offset, _, _ in found if offset >= partition.compacted_to // 2)


async def test_compacted_topic_refuses_keyless_records(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, cleanup="compact,delete")
    with pytest.raises(CorgiError, match="compacted by key") as caught:
        await mq.publish(name, b"value")
    assert caught.value.code == "invalid-record"
    outcomes = await mq.publish_many(name, [(b"k", b"1"), (None, b"2"), (b"k", b"3")], return_errors=True)
    assert [type(outcome) for outcome in outcomes] == [corgi.Receipt, CorgiError, corgi.Receipt]
    outcomes = await mq.publish_many(name, [b"1", b"2"], return_errors=True)
    assert [outcome.code for outcome in outcomes.errors.values()] == ["invalid-record"] * 2
    assert [m.value for m in await read(mq.subscribe(name, start="earliest"), 2)] == [b"1", b"3"]
