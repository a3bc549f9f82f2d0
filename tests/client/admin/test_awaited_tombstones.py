"""A tombstone stays until the consumer groups that have started have passed it."""

import asyncio

import pytest

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]

COMPACTION_S = 90


async def drain(mq, topic, group):
    seen = []
    await mq.run(lambda message: seen.append((message.key, message.value)), topic, group=group, until_idle=True)
    return seen


async def stored(mq, topic):
    await asyncio.sleep(COMPACTION_S)
    return [(message.key, message.value) async for message in mq.replay(topic)]


async def findings(mq):
    return {finding["code"]: finding["text"] for finding in (await mq.health())["findings"]}


@pytest.mark.parametrize("returns", [True, False])
async def test_stopped_group_keeps_a_tombstone(mq, name, virtual_cluster, returns):
    await mq.topics.create(name, partitions=1, cleanup="compact", delete_retention_ms=1000, max_compaction_lag_ms=1000)
    await mq.publish(name, b"old", key="ada")
    await drain(mq, name, "cache")
    for key, value in (("ada", None), ("bob", b"old"), ("bob", b"new"), ("eve", b"last")):
        await mq.publish(name, value, key=key)
    rest = [(b"bob", b"new"), (b"eve", b"last")]
    await drain(mq, name, "current")
    assert await stored(mq, name) == [(b"ada", None), *rest]
    warning = (await findings(mq))["group-holds-space"]
    assert f"'cache' keeps the tombstones of {name}" in warning
    virtual_cluster.nodes.kill((await mq.topics.describe(name)).partitions[0].leader)
    assert await stored(mq, name) == [(b"ada", None), *rest]
    if returns:
        assert await drain(mq, name, "cache") == [(b"ada", None), *rest]
    else:
        await mq.groups.delete("cache")
    assert await stored(mq, name) == rest
    assert "group-holds-space" not in await findings(mq)
