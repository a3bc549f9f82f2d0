"""Consumer groups that share partitions by key."""

import asyncio

import pytest

from corgi import CorgiError


@pytest.mark.parametrize("semantics", ["at_least_once", "at_most_once", "exactly_once"])
async def test_slices_without_messages_leave_no_lag(mq, name, semantics):
    await mq.topics.create(name)
    options = {"group": name, "sharing": "key", "semantics": semantics}
    await mq.run(lambda _: None, name, until_idle=True, **options)
    stop = asyncio.Event()
    run = asyncio.create_task(mq.run(lambda _: None, name, stop=stop, **options))
    lags = []
    for _ in range(2):
        await mq.publish_many(name, [("van", b"position")] * 5)
        await asyncio.sleep(5)
        lags.append((await mq.groups.describe(name)).lag)
    stop.set()
    await run
    assert lags == [0, 0]


async def test_unsettled_message_holds_back_only_its_slice(mq, name):
    await mq.topics.create(name)
    await mq.publish(name, b"position", key="van")
    async with mq.subscribe(name, group=name, sharing="key", slices=4, start="earliest") as subscription:
        await anext(aiter(subscription))
        await asyncio.sleep(5)
        assert sorted(unit.lag for unit in (await mq.groups.describe(name)).units) == [0, 0, 0, 1]


async def test_refusal_of_other_slices_says_what_to_do(mq, name):
    await mq.topics.create(name)
    await mq.publish(name, b"position", key="van")
    await mq.run(lambda _: None, name, group=name, until_idle=True)
    with pytest.raises(CorgiError, match="use a new consumer group"):
        await mq.run(lambda _: None, name, group=name, sharing="key", until_idle=True)
