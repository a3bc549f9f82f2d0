"""Subscriptions of the public SDK, against a real node."""

import asyncio
import gc
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sdk_support import (
    mq_fixture,  # noqa: F401 - a fixture
    read,
)

import corgi
from corgi import CorgiError
from waiting import PATIENCE_S, eventually


async def test_latest_delivers_messages_published_after_ready(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    await mq.publish_many(name, [b"before"] * 30)
    async with mq.subscribe(name) as subscription:
        await subscription.ready()
        await mq.publish_many(name, [(b"%d" % number, b"after") for number in range(30)])
        assert {message.value for message in await read(subscription, 30)} == {b"after"}


async def test_offsets_and_partitions_are_chosen(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    for partition in range(3):
        for number in range(10):
            await mq.publish(name, b"%d" % number, partition=partition)
    messages = await read(mq.subscribe(name, start=7, partitions=[1]), 3)
    assert [(m.partition, m.offset) for m in messages] == [(1, 7), (1, 8), (1, 9)]
    messages = await read(mq.subscribe(name, start={0: 9, 2: 8}, partitions=[0, 2]), 3)
    assert {(m.partition, m.offset) for m in messages} == {(0, 9), (2, 8), (2, 9)}


async def test_subscription_can_start_at_a_time(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    start = datetime(2013, 1, 1, tzinfo=UTC)
    for minute in range(10):
        await mq.publish(name, b"%d" % minute, timestamp=start + timedelta(minutes=minute))
    messages = await read(mq.subscribe(name, start=start + timedelta(minutes=6, seconds=30)), 3)
    assert [message.value for message in messages] == [b"7", b"8", b"9"]


async def test_start_time_inside_a_batch_skips_older_messages(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    for minute in range(10):
        mq.publish_nowait(name, b"%d" % minute, timestamp=minute * 60_000)
    await mq.flush()
    start = datetime.fromtimestamp(390, UTC)
    assert [m.value for m in await read(mq.subscribe(name, start=start), 3)] == [b"7", b"8", b"9"]


async def test_batches_are_lists_of_one_partition_each(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    await mq.publish_many(name, [(b"%d" % number, b"x") for number in range(300)])
    seen = 0
    async for batch in mq.subscribe(name, start="earliest").batches():
        assert len({message.partition for message in batch}) == 1
        seen += len(batch)
        if seen == 300:
            break
    assert seen == 300


async def test_a_closed_subscription_ends_its_iteration(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    subscription = mq.subscribe(name)
    waiting = asyncio.ensure_future(read(subscription, 1))
    await subscription.ready()
    subscription.close()
    assert await waiting == []


async def test_abandoned_subscription_is_closed(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    subscription = mq.subscribe(name)
    await subscription.ready()
    core = subscription._core
    del subscription
    gc.collect()
    await asyncio.sleep(0)
    assert core.closed


async def test_two_tasks_do_not_iterate_one_subscription(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    async with mq.subscribe(name) as subscription:
        await subscription.ready()
        first = asyncio.ensure_future(read(subscription, 1))
        await asyncio.sleep(0)
        with pytest.raises(CorgiError, match="one task at a time"):
            await read(subscription, 1)
        first.cancel()


async def test_a_deleted_topic_ends_the_iteration_with_its_error(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    await mq.publish(name, b"x")
    subscription = mq.subscribe(name, start="earliest")
    await read(subscription, 1)
    await mq.topics.delete(name)
    with pytest.raises(CorgiError) as caught:
        await read(subscription, 1)
    assert caught.value.code == "unknown-topic"


async def test_partitions_added_later_are_delivered(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    async with mq.subscribe(name) as subscription:
        await subscription.ready()
        await mq.topics.alter(name, partitions=4)
        await mq.publish(name, b"new", partition=3)
        [message] = await read(subscription, 1)
        assert (message.partition, message.value) == (3, b"new")


@pytest.mark.parametrize("start", ["newest", -1, 2**63, {}, {0: "x"}, 1.5, None, datetime(2020, 1, 1)])  # noqa: DTZ001
async def test_invalid_start_is_reported(mq: corgi.Corgi, start: Any) -> None:
    with pytest.raises(CorgiError) as caught:
        mq.subscribe("any", start=start)
    assert caught.value.code == "invalid-argument"


async def test_offset_beyond_the_end_is_reported(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    with pytest.raises(CorgiError) as caught:
        await read(mq.subscribe(name, start=1_000), 1)
    assert caught.value.code == "offset-out-of-range"


async def test_large_backlog_does_not_block_the_event_loop(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    (await mq.publish_many(name, [b"x" * 10] * 50_000)).raise_first()
    turns = 0

    async def count_turns() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    counter = asyncio.ensure_future(count_turns())
    await read(mq.subscribe(name, start="earliest"), 50_000)
    counter.cancel()
    assert turns >= 3


async def test_replay_reads_partitions_without_a_start_offset(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    await mq.publish_many(name, [corgi.Message(value=b"", partition=number % 3) for number in range(6)])
    await mq.topics.trim(name, {2: 1})
    expected = [(0, 1), (1, 0), (1, 1), (2, 1)]
    assert [(m.partition, m.offset) async for m in mq.replay(name, {0: 1})] == expected


@pytest.mark.parametrize("partitions", [None, [0, 1]])
async def test_subscription_refuses_a_partial_start(mq: corgi.Corgi, name: str, partitions: list[int] | None) -> None:
    await mq.topics.create(name, partitions=2)
    with pytest.raises(CorgiError, match="no offset for partition 1") as refused:
        await anext(mq.subscribe(name, start={0: 0}, partitions=partitions))
    assert "partitions=list(start)" in refused.value.hint
    with pytest.raises(CorgiError, match="unknown-partition"):
        await anext(mq.subscribe(name, start={3: 0}))


async def test_reader_resumes_from_completed_offsets(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=2)
    seen = await mq.publish(name, b"seen", partition=0)
    await mq.publish(name, b"stored meanwhile", partition=1)
    start = await mq.topics.offsets(name, "earliest") | {0: seen.offset + 1}
    assert [message.value for message in await read(mq.subscribe(name, start=start), 1)] == [b"stored meanwhile"]


async def test_cancelled_read_loses_no_message(mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.client.consume.subscription.YIELD_S", -1.0)
    await mq.topics.create(name, partitions=1)
    for number in range(3):
        await mq.publish(name, b"%d" % number)
    async with mq.subscribe(name, start="earliest") as subscription:
        await eventually(lambda: subscription.statistics().batches == 3)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await anext(subscription)
        assert (await anext(subscription)).value == b"0"


async def test_undecodable_message_is_skipped_alone(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [b"1", b"x", b"y", b"2", b"3"])
    found: list[int | str | None] = []
    async with mq.topic(name, int).subscribe(start="earliest") as subscription, asyncio.timeout(PATIENCE_S):
        for _ in range(5):
            try:
                found.append((await anext(subscription)).value)
            except CorgiError as error:
                found.append(error.code)
    assert found == [1, "codec", "codec", 2, 3]


@dataclass
class Odd:
    number: int

    def __post_init__(self):
        if self.number % 2 == 0:
            raise KeyError(self.number)


async def test_error_of_a_type_loses_no_other_message(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [b'{"number":%d}' % number for number in (1, 2, 3)])
    async with mq.topic(name, Odd).subscribe(start="earliest") as subscription, asyncio.timeout(PATIENCE_S):
        assert (await anext(subscription)).value == Odd(1)
        with pytest.raises(KeyError):
            await anext(subscription)
        assert (await anext(subscription)).value == Odd(3)


async def test_position_excludes_prefetched_messages(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=1)
    for _ in range(3):
        await mq.publish_many(name, [b"", b""])
    async with mq.subscribe(name, start="earliest") as subscription:
        await eventually(lambda: subscription.statistics().batches == 3)
        for offset in range(3):
            assert subscription.statistics()[:2] == ({0: offset}, {0: 6 - offset})
            await anext(subscription)
    assert subscription.statistics().position == {0: 3}
