"""A standby keeps the named timers of all partitions, also if it has fewer Paxos groups than its primary."""

import pytest
from mirror_fixture import Broker, two_clusters

from corgi import CorgiError
from corgi.base import levels
from waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
async def world():
    async with (
        Broker(groups=3, kafka=True) as primary,
        Broker(groups=1, kafka=True) as standby,
        two_clusters(native=True, brokers=[primary, standby]) as found,
    ):
        await found.target.topics.create("own")  # so that the two clusters have different topic IDs
        await found.source.topics.create("jobs", partitions=3, delays=True)
        yield found


async def remind(mq, partition, delay="1h"):
    return await mq.publish("jobs", b"", partition=partition, delay=delay, timer_id="reminder")


async def pending(mq):
    return sorted((timer.partition, timer.due, timer.name) for timer in (await mq.timers.list("jobs")).next)


async def copied(world):
    async def is_same():
        try:
            return await pending(world.target) == await pending(world.source)
        except CorgiError:
            return False

    await eventually(is_same)


async def test_one_name_in_several_partitions_reaches_the_standby(world):
    timers = [await remind(world.source, partition) for partition in range(3)]
    async with world.mirror():
        await copied(world)
        await timers[0].cancel()
        await copied(world)
    await world.promote(freeze=False)
    assert (await remind(world.target, 1)).duplicate
    await world.target.timers.cancel(timers[1].id)
    assert await pending(world.target) == [(2, timers[2].due, "reminder")]
    await world.target.timers.cancel("reminder", topic="jobs")
    assert await pending(world.target) == []


async def test_one_name_with_several_keys_reaches_the_standby(world):
    def publish(mq, key):
        return mq.publish("jobs", b"", key=key, partition=0, delay="1h", timer_id="n" * 54)

    timers = [await publish(world.source, key) for key in "abc"]
    async with world.mirror():
        await copied(world)
    await world.promote(freeze=False)
    await world.target.timers.cancel(timers[0].id)
    assert [(await publish(world.target, key)).duplicate for key in "abc"] == [False, True, True]
    await world.target.timers.cancel("n" * 54, topic="jobs")
    assert await pending(world.target) == []


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_timer_that_was_copied_before_the_activation_ends(world, monkeypatch, is_replaced):
    async with world.mirror():
        with monkeypatch.context() as patch:
            patch.setattr(levels, "PARTITION_TIMER_NAMES", levels.NEWEST + 1)
            earlier = await remind(world.source, 0)
            await copied(world)
        other = await remind(world.source, 1)
        await copied(world)
        await other.cancel()
        await copied(world)
        await earlier.cancel()
        if is_replaced:
            await remind(world.source, 0, "2h")
        await copied(world)
    assert len(await pending(world.target)) == is_replaced
