"""One consumer group cannot have both queue workers and subscribers in a topic, since each would get every job."""

import asyncio

import pytest

import corgi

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


@pytest.mark.parametrize(("own", "other"), [(work, subscribe), (subscribe, work)])
async def test_first_reset_in_a_topic_keeps_the_groups_kind(mq, name, own, other):
    await create(mq, name)
    await create(mq, f"{name}-used")
    await own(mq, f"{name}-used")
    await mq.groups.reset("g", name, "latest")
    await mq.publish(name, b"next")
    with pytest.raises(corgi.CorgiError, match="another group name"):
        await other(mq, name)
    assert await own(mq, name) == 1


async def test_first_reset_of_a_group_that_the_topic_names_is_for_workers(mq, name):
    await create(mq, f"{name}-used")
    await subscribe(mq, f"{name}-used")
    await mq.topics.create(name, queues=True, keyless=True, cleanup="settled", cleanup_groups=["g"])
    await mq.publish(name, b"skipped")
    await mq.groups.reset("g", name, "latest")
    assert await work(mq, name) == 0
    with pytest.raises(corgi.CorgiError, match="another group name"):
        await subscribe(mq, name)
