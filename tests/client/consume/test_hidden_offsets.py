"""Transaction marker offsets, which readers never receive, and batch boundaries, which are invisible to users."""

import asyncio
from datetime import UTC, datetime
from typing import Any

import corgi
from corgi import Message
from waiting import eventually


async def in_two_phases(mq: corgi.Corgi, name: str) -> None:
    async with mq.atomic() as tx:
        for partition in range(3):
            tx.publish(name, b"x", partition=partition)
    assert tx.receipt.two_phase


async def described(mq: corgi.Corgi, group: str, lag: int) -> corgi.GroupDescription:
    """Poll until the group has this lag, because a node reports only the state that it has applied."""

    async def has_lag() -> bool:
        return (await mq.groups.describe(group)).lag == lag

    await eventually(has_lag)
    return await mq.groups.describe(group)


async def test_markers_are_not_lag_and_an_empty_group_owns_nothing(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    for _ in range(2):
        await in_two_phases(mq, name)
    stop = asyncio.Event()
    seen = []

    async def handle(message: corgi.Delivered[bytes]) -> None:
        seen.append(message)
        if len(seen) == 6:
            stop.set()

    await mq.run(handle, name, group=name, start="earliest", stop=stop)
    found = await described(mq, name, 0)
    assert {(unit.member, unit.end - unit.checkpoint) for unit in found.units} == {("", 0)}
    await mq.publish(name, b"z", partition=0)
    await described(mq, name, 1)


async def test_replay_batches_end_despite_trailing_markers(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    await in_two_phases(mq, name)
    batches = [batch async for batch in mq.replay_batches(name)]
    assert [(message.partition, message.offset) for batch in batches for message in batch] == [(0, 0), (1, 0), (2, 0)]


async def test_time_resolves_to_a_message_within_a_batch(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    items = [Message(value=b"%d" % n, timestamp=1_000 + n) for n in range(10)]
    (await mq.publish_many(name, items)).raise_first()
    assert await mq.topics.offsets(name, 1_005) == {0: 5}
    assert await mq.topics.offsets(name, 2_000) == {0: 10}
    async with mq.subscribe(name, group=name, start="earliest") as messages:
        assert (await anext(messages)).offset == 0
        await messages.seek(datetime.fromtimestamp(1.007, UTC))
        assert (await anext(messages)).offset == 7
    assert await mq.groups.reset(name, name, datetime.fromtimestamp(1.003, UTC)) == {0: 3}


async def test_extreme_times_are_valid_positions(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    await mq.publish(name, b"x", timestamp=2**61)
    early: Any = datetime(1, 1, 1, tzinfo=UTC)
    late = datetime.max.replace(tzinfo=UTC)
    assert await mq.topics.offsets(name, early) == {0: 0}
    async for message in mq.subscribe(name, start=early):
        assert message.time == late.replace(microsecond=999_000)
        break
    assert [message.value async for message in mq.replay(name, early)] == [b"x"]
