"""LogAppendTime and the timestamp bounds, on every path by which the SDK stores a message."""

import asyncio
from datetime import UTC, datetime

import pytest

import corgi

LONG_AGO = datetime(2001, 1, 1, tzinfo=UTC)


def now_ms(mq: corgi.Corgi) -> int:
    return int(mq._shell.wall() * 1000)


async def timestamps(mq: corgi.Corgi, topic: str) -> list[int]:
    return [message.timestamp async for message in mq.replay(topic)]


@pytest.mark.parametrize("compression", ["none", "zstd"])
async def test_the_leader_replaces_timestamps(virtual_cluster, name: str, compression: str) -> None:
    async with corgi.connect(virtual_cluster.servers, compression=compression) as mq:
        await mq.topics.create(name, timestamp_type="LogAppendTime", timestamp_before_max_ms=0)
        before = now_ms(mq)
        await asyncio.gather(*[mq.publish(name, bytes(500), timestamp=LONG_AGO) for _ in range(3)])
        await mq.publish(name, b"once", timestamp=LONG_AGO, dedup_id="a")
        found = await timestamps(mq, name)
        assert len(found) == 4
        assert [before, *found] == sorted([before, *found])
        assert await mq.topics.offsets(name, datetime.fromtimestamp(before / 1000 - 1, UTC)) == {0: 0}


@pytest.mark.parametrize("colocated", [True, False])
async def test_a_transaction_is_stamped_only_in_such_topics(mq: corgi.Corgi, name: str, colocated: bool) -> None:
    await mq.topics.create(name, timestamp_type="LogAppendTime")
    await mq.topics.create(f"{name}-plain", partitions=1 if colocated else 4, colocate_with=name if colocated else "")
    before = now_ms(mq)
    async with mq.atomic() as tx:
        tx.publish(name, b"v", timestamp=LONG_AGO)
        for partition in range(1 if colocated else 4):
            tx.publish(f"{name}-plain", b"v", timestamp=LONG_AGO, partition=partition)
    assert [one >= before for one in await timestamps(mq, name)] == [True]
    assert set(await timestamps(mq, f"{name}-plain")) == {int(LONG_AGO.timestamp() * 1000)}


async def test_a_delayed_queue_message_has_the_time_of_its_release(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, queues=True, timestamp_type="LogAppendTime")
    before = now_ms(mq)
    await mq.publish(name, b"v", key="k", delay="20s", timestamp=LONG_AGO)
    async with mq.receiver(name, group=name) as receiver:
        [message] = await receiver.receive(timeout="30s")
        await message.ack()
    assert 20_000 <= message.timestamp - before < 20_050


async def test_the_timestamp_type_applies_from_its_change_on(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    before = now_ms(mq)
    for kind in ("CreateTime", "LogAppendTime", None):
        await mq.topics.alter(name, timestamp_type=kind)
        await mq.publish(name, b"v", timestamp=LONG_AGO)
    assert [one >= before for one in await timestamps(mq, name)] == [False, True, False]


@pytest.mark.parametrize(("days", "word"), [(-2, "past"), (2, "future")])
async def test_a_timestamp_out_of_bounds_is_refused(mq: corgi.Corgi, name: str, days: int, word: str) -> None:
    await mq.topics.create(name, timestamp_before_max_ms=86_400_000, timestamp_after_max_ms=86_400_000)
    await mq.publish(name, b"first")
    with pytest.raises(corgi.CorgiError, match=f"in the {word}") as raised:
        await mq.publish(name, b"refused", timestamp=now_ms(mq) + days * 86_400_000)
    await mq.publish(name, b"last")
    assert raised.value.code == "invalid-record"
    assert [message.value async for message in mq.replay(name)] == [b"first", b"last"]


async def test_bounds_do_not_refuse_schedules_or_delays(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, timestamp_after_max_ms=60_000)
    await mq.schedules.put(name, name, b"v", cron="0 0 29 2 *")
    await mq.publish(name, b"v", delay="1h")
    await mq.publish(name, b"v", delay="1h", dedup_id="a")
