"""The start of a consumer group: its first offsets, readiness, and waiting for a topic or partitions."""

import asyncio
from typing import Any

import pytest
from consuming_support import Until, checkpoints, fill

import corgi
from corgi import Message
from waiting import eventually

pytestmark = pytest.mark.long


async def test_latest_is_decided_once_for_a_group(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 5, partitions=1)
    async with mq.subscribe(name, group=name, start="latest") as subscription:
        await subscription.ready()
    await mq.publish(name, b"while nobody listened")
    async with mq.subscribe(name, group=name, start="latest") as subscription:
        assert (await anext(subscription)).value == b"while nobody listened"


@pytest.mark.parametrize("began_as", ["an active member", "an empty group"])
async def test_a_group_that_began_at_latest_gets_all_of_partitions_that_are_added_later(
    mq: corgi.Corgi, name: str, began_as: str
) -> None:
    await fill(mq, name, 10, partitions=1)
    seen: list[bytes] = []
    until = Until(3)

    async def handler(m: Message[bytes]) -> None:
        seen.append(m.value or b"")
        until.one()

    async with mq.subscribe(name, group=name, start="latest") as first:
        await first.ready()
        await mq.publish(name, b"0")
        (await anext(first)).ack()
        if began_as == "an active member":
            await mq.topics.alter(name, partitions=3)
            for partition in (1, 2):
                await mq.publish(name, b"%d" % partition, partition=partition)
            assert {(await anext(first)).value for _ in range(2)} == {b"1", b"2"}
            return
    await mq.topics.alter(name, partitions=3)
    for partition in (1, 2):
        await mq.publish(name, b"%d" % partition, partition=partition)
    until.left = 2
    await mq.run(handler, name, group=name, start="latest", stop=until.event)
    assert sorted(seen) == [b"1", b"2"]


async def test_latest_skips_existing_messages_in_every_partition(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 100, partitions=8)
    seen: list[bytes] = []

    async def read(messages: Any) -> None:
        async for message in messages:
            seen.append(message.value)
            message.ack()

    async with corgi.connect(mq.servers) as other:
        members = [one.subscribe(name, group=name, start="latest") for one in (mq, other)]
        for member in members:
            await member.ready()
        readers = [asyncio.ensure_future(read(member)) for member in members]
        for partition in range(8):
            await mq.publish(name, b"new", partition=partition)

        async def all_committed() -> bool:
            return sum((await checkpoints(mq, name)).values()) == 108

        await eventually(all_committed)
        for member in members:
            await member.close()
        await asyncio.gather(*readers)
    assert seen == [b"new"] * 8


async def test_consumer_without_partitions_becomes_ready(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    async with (
        corgi.connect(mq.servers) as other,
        mq.subscribe(name, group=name, start="latest") as first,
        other.subscribe(name, group=name, start="latest") as second,
    ):
        await first.ready()
        await second.ready()
        assert sum([len(one.statistics().units) for one in (first, second)]) <= 1


async def test_messages_published_after_ready_are_delivered(mq: corgi.Corgi, name: str) -> None:
    for number in range(20):
        topic = f"{name}-{number}"
        await mq.topics.create(topic, partitions=3)
        async with mq.subscribe(topic, group=topic, start="latest") as messages:
            await messages.ready()
            await mq.publish(topic, b"x", partition=number % 3)
            assert (await anext(messages)).value == b"x"


async def test_consumer_is_not_ready_until_its_assignment_starts(
    mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The group is stable and the coordinator has assigned units, but the last heartbeat's response has not arrived."""
    await mq.topics.create(name)
    messages = mq.subscribe(name, group=name, start="latest")
    await messages.ready()
    given = dict(messages._member.units)
    monkeypatch.setattr(messages._member, "units", {})
    assert not await messages._is_spare()
    messages._member.units.update(given)
    await messages.close()
    async with (
        mq.subscribe(name, group=name, start="latest") as first,
        mq.subscribe(name, group=name, start="latest") as spare,
    ):
        await first.ready()
        await spare.ready()  # it is assigned no partition
        assert not (first._member.units and spare._member.units)


async def test_group_waiting_for_a_topic_logs_it_and_misses_nothing(
    mq: corgi.Corgi, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with mq.subscribe(name, group=name, start="latest") as messages:
        await messages.ready()
        assert f"is waiting for topics that do not exist: {name}" in caplog.text
        await mq.topics.create(name)
        await mq.publish(name, b"first")
        assert (await anext(messages)).value == b"first"


async def test_idle_worker_logs_who_owns_the_partitions(
    mq: corgi.Corgi, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    await mq.topics.create(name)
    first = mq.subscribe(name, group=name, start="earliest")
    await first.ready()
    holder = first.statistics().member
    async with mq.subscribe(name, group=name, start="earliest") as second:
        await eventually(
            lambda: f"consumer group {name!r}: is idle because other members own all partitions" in caplog.text
        )
        assert f"{holder} (last heartbeat" in caplog.text
        await first.close()
        await mq.publish(name, b"x")
        assert (await anext(second)).value == b"x"
        await eventually(lambda: f"consumer group {name!r}: has resumed" in caplog.text)
