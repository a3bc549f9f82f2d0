"""One consumer group cannot have both queue workers and subscribers in a topic, since each would get every job."""

import asyncio

import pytest

import corgi
from suites.known_issues import expect

pytestmark = pytest.mark.long


async def work(mq, topic):
    return (await mq.run(lambda message: None, topic, group="g", until_idle=True)).handled


async def poll(mq, topic):
    return len(await mq.leases.receive(topic, group="g", wait="1s"))


async def subscribe(mq, topic):
    async with asyncio.timeout(60), mq.subscribe(topic, group="g", start="earliest") as subscription:
        (await anext(subscription)).ack()
    return 1


async def create(mq, topic):
    await mq.topics.create(topic, kind="events")
    await mq.publish(topic, b"job")


@pytest.mark.parametrize(
    ("first", "second"), [(work, subscribe), (poll, subscribe), (subscribe, work), (subscribe, poll)]
)
async def test_second_kind_is_refused(mq, name, first, second):
    await create(mq, name)
    assert await first(mq, name) == 1
    with pytest.raises(corgi.CorgiError, match="another group name") as refusal:
        await second(mq, name)
    assert refusal.value.code == "inconsistent-protocol"


async def test_only_one_of_two_that_start_together_gets_the_job(mq, name):
    await create(mq, name)
    outcomes = await asyncio.gather(work(mq, name), subscribe(mq, name), return_exceptions=True)
    assert sorted(str(getattr(one, "code", one)) for one in outcomes) == ["1", "inconsistent-protocol"]


async def test_each_topic_has_its_own_kind(mq, name):
    await create(mq, name)
    await create(mq, f"{name}-other")
    assert (await work(mq, name), await subscribe(mq, f"{name}-other")) == (1, 1)


async def test_deleted_group_can_change_its_kind(mq, name):
    await create(mq, name)
    await work(mq, name)
    await mq.groups.delete("g")
    assert await subscribe(mq, name) == 1


@pytest.mark.known_issue("reset-starts-both-kinds-of-consumer")
async def test_second_kind_is_refused_after_a_first_reset(mq, name):
    await create(mq, name)
    await create(mq, "other")
    await work(mq, "other")
    await mq.groups.reset("g", name, "earliest")
    await work(mq, name)
    [outcome] = await asyncio.gather(subscribe(mq, name), return_exceptions=True)
    expect(getattr(outcome, "code", outcome), "inconsistent-protocol")
