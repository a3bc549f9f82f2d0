"""``mq.topics.free_dedup_id``."""

import asyncio

import pytest

import corgi
from corgi.client.transport import dedup_ids
from corgi.client.transport.requests import route_of

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]


@pytest.mark.parametrize("key", ["user", None])
@pytest.mark.parametrize("delay", [None, "1h"])
async def test_freed_id_admits_one_replacement(mq, name, virtual_cluster, key, delay):
    await mq.topics.create(name, partitions=4)

    async def is_duplicate(dedup_id):
        return (await mq.publish(name, b"job", key=key, dedup_id=dedup_id, delay=delay)).duplicate

    assert [await is_duplicate(dedup_id) for dedup_id in ("a", "b", "a")] == [False, False, True]
    assert await mq.topics.free_dedup_id(name, "a", key=key)
    assert not await mq.topics.free_dedup_id(name, "a", key=key)
    assert not await mq.topics.free_dedup_id(name, "unknown", key=key)
    virtual_cluster.nodes.kill((await mq.topics.describe(name)).partitions[0].leader)
    assert [await is_duplicate(dedup_id) for dedup_id in ("a", "a", "b")] == [False, True, True]


async def test_expired_id_is_not_in_use_on_an_idle_cluster(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"job", dedup_id="a", dedup_for="1s")
    await asyncio.sleep(2)
    assert not await mq.topics.free_dedup_id(name, "a")


async def test_topic_with_keys_needs_the_key(mq, name):
    await mq.topics.create(name, partitions=4, queues=True)
    receipt = await mq.publish(name, b"job", key="user", dedup_id="a")
    with pytest.raises(corgi.CorgiError, match="give the key with which the ID 'a' was published"):
        await mq.topics.free_dedup_id(name, "a")
    route = await route_of(mq._shell, name)
    with pytest.raises(corgi.CorgiError, match="which the request lacks"):  # as from an SDK that never sends it
        await dedup_ids.free_id(mq._shell, route, receipt.partition, b"a", None)
    assert await mq.topics.free_dedup_id(name, "a", key="user")


async def test_late_copy_of_the_request_spares_the_replacement(mq, name, monkeypatch):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"first", dedup_id="id")
    ask_for = dedup_ids.ask_for
    repeats = []

    async def recording(*arguments, **options):
        repeats.append(lambda: ask_for(*arguments, **options))
        return await ask_for(*arguments, **options)

    monkeypatch.setattr(dedup_ids, "ask_for", recording)
    await mq.topics.free_dedup_id(name, "id")
    await mq.publish(name, b"replacement", dedup_id="id")
    await asyncio.gather(*[repeat() for repeat in repeats])
    assert (await mq.publish(name, b"again", dedup_id="id")).duplicate


@pytest.mark.parametrize("dedup_id", ["", "x" * 257, None])
async def test_invalid_id_is_refused(mq, name, dedup_id):
    await mq.topics.create(name, partitions=1)
    with pytest.raises(corgi.CorgiError, match="invalid-argument"):
        await mq.topics.free_dedup_id(name, dedup_id)
