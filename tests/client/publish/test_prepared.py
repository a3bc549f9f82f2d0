"""``mq.prepare()`` in virtual time: messages settled by their producer, or by another client on its behalf."""

import asyncio

import pytest

import corgi
from corgi import CorgiError
from corgi.broker.transactions.prepared_keys import prepared_keys


async def first(mq: corgi.Corgi, topic: str, count: int = 1) -> list[bytes]:
    found = []
    async for message in mq.subscribe(topic, start="earliest"):
        found.append(message.value)
        if len(found) == count:
            break
    return found


async def test_prepared_message_is_visible_after_commit(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    prepared = await mq.prepare(name, "later", producer=name)
    await mq.publish(name, b"now")
    receipt = await prepared.commit()
    assert (receipt.topic, receipt.partition, receipt.offset) == (name, 0, 1)
    assert (await prepared.commit()).offset == -1
    with pytest.raises(CorgiError) as ended:
        await prepared.rollback()
    assert ended.value.code == "transaction-ended"
    assert await first(mq, name, 2) == [b"now", b"later"]


@pytest.mark.virtual_cluster(groups=1)
@pytest.mark.parametrize("is_earlier", [True, False])
async def test_id_applies_to_one_partition_across_the_activation(mq, name, monkeypatch, is_earlier) -> None:
    """Without ``is_earlier``, the repetition reaches a node that has yet to learn of the level."""

    async def prepare(partition, *, is_active):
        order = 1 if is_active else -1  # an earlier release stores the message under the other key
        monkeypatch.setattr("corgi.broker.transactions.prepared.prepared_keys", lambda *of: prepared_keys(*of)[::order])
        return await mq.prepare(name, b"", producer=name, partition=partition, id="\U0001f415" * 249, timestamp=0)

    await mq.topics.create(name, partitions=2)
    await prepare(0, is_active=not is_earlier)
    messages = [await prepare(0, is_active=is_earlier), await prepare(1, is_active=True)]
    assert [one.id for one in await mq.transactions()] == [one.id for one in messages]
    assert [(await one.commit()).offset for one in messages * 2] == [0, 0, -1, -1]


async def test_prepared_message_is_gone_after_rollback(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    prepared = await mq.prepare(name, "never", producer=name)
    await prepared.rollback()
    with pytest.raises(CorgiError) as aborted:
        await prepared.commit()
    assert aborted.value.code == "transaction-aborted"
    await mq.publish(name, b"now")
    assert await first(mq, name) == [b"now"]


async def test_resolver_is_asked_about_open_messages(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    async with corgi.connect(mq.servers) as dying:
        prepared = await dying.prepare(name, "left behind", producer=name, check_after="100ms")
    asked: list[corgi.Check] = []

    async def decide(check: corgi.Check) -> bool | None:
        asked.append(check)
        return True if len(asked) > 1 else None

    async with mq.answer(name, decide):
        assert await first(mq, name) == [b"left behind"]
        with pytest.raises(CorgiError) as twice:
            async with mq.answer(name, decide):
                pass
        assert twice.value.code == "invalid-argument"
    assert {check.id for check in asked} == {prepared.id}


async def test_open_messages_can_be_listed_and_settled(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    prepared = await mq.prepare(name, "x", producer=name)
    (found,) = [one for one in await mq.transactions() if one.name == name]
    assert (found.state, found.id) == ("prepared", prepared.id)
    await mq.settle(found, commit=False)
    assert not [one for one in await mq.transactions() if one.name == name]


async def test_prepared_message_ends_with_its_topic(mq: corgi.Corgi) -> None:
    for topic in ("deleted", "kept"):
        await mq.topics.create(topic)
    await mq.prepare("deleted", b"", producer="shop")
    kept = await mq.prepare("kept", b"", producer="shop")
    await mq.topics.delete("deleted")
    await asyncio.sleep(5)
    assert [one.id for one in await mq.transactions()] == [kept.id]
