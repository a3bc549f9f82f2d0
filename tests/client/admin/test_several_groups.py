"""What one consumer group of a topic with queues does never costs another one its messages."""

import asyncio

import pytest

import corgi

pytestmark = pytest.mark.long

CLEANUP_S = 90
TASK = {"task": "send"}


async def drain(mq, topic, group):
    offsets = []
    await mq.run(lambda message: offsets.append(message.offset), topic, group=group, until_idle=True)
    return sorted(offsets)


async def fill(mq, topic, count=5):
    for _ in range(count):
        await mq.publish(topic, b"job", key="a")


async def stored(mq, topic):
    await asyncio.sleep(CLEANUP_S)
    return len([message async for message in mq.replay(topic)])


async def findings(mq):
    return {finding["code"]: finding["text"] for finding in (await mq.health())["findings"]}


async def test_cleanup_of_tasks_waits_for_every_attached_group(mq, name):
    await mq.topics.create(name, kind="tasks", min_compaction_lag_ms=0)
    await drain(mq, name, "audit")
    await fill(mq, name)
    await drain(mq, name, "workers")
    assert await stored(mq, name) == 5
    assert f"'audit' keeps 5 finished jobs of {name}" in (await findings(mq))["group-holds-space"]
    assert await drain(mq, name, "audit") == [*range(5)]
    assert (await stored(mq, name), await findings(mq)) == (0, {})


async def test_deleting_the_group_frees_its_space(mq, name):
    await mq.topics.create(name, kind="tasks", min_compaction_lag_ms=0, max_bytes=20_000)
    await drain(mq, name, "audit")
    for _ in range(4):  # which never counts towards the limit
        await mq.publish(name, bytes(range(250)) * 60)
        await drain(mq, name, "workers")
        await asyncio.sleep(5)
    assert (await stored(mq, name), [*await findings(mq)]) == (4, ["group-holds-space"])
    await mq.groups.delete("audit")
    assert (await stored(mq, name), await findings(mq)) == (0, {})


@pytest.mark.parametrize("settings", [{"kind": "jobs", "cleanup": "settled"}, {"kind": "tasks"}])
async def test_other_cleanup_groups_wait_only_for_themselves(mq, name, settings):
    await mq.topics.create(name, cleanup_groups=["billing"], min_compaction_lag_ms=0, **settings)
    await drain(mq, name, "audit")
    await fill(mq, name)
    await drain(mq, name, "billing")
    assert await stored(mq, name) == 0


async def test_idle_group_is_reported_and_kept(mq, name, monkeypatch):
    monkeypatch.setattr("corgi.broker.node.lagging_groups.IDLE_WORKERS_MS", 600_000)
    await mq.nodes.configure(offset_expiry_ms=60_000)
    await mq.topics.create(name, kind="events")
    await drain(mq, name, "audit")
    await fill(mq, name)
    await drain(mq, name, "billing")
    assert await findings(mq) == {}
    for _ in range(4):
        await asyncio.sleep(400)
        await fill(mq, name, 1)
        await drain(mq, name, "billing")
    assert f"'audit' has no workers, and 9 jobs in {name}" in (await findings(mq))["group-idle"]
    assert await drain(mq, name, "audit") == [*range(9)]
    assert await findings(mq) == {}


ENDINGS = {
    "purge_all": lambda mq, topic, timer: mq.queues.purge_all(topic, group="billing"),
    "cancel_all": lambda mq, topic, timer: mq.jobs.cancel_all(topic, group="billing", task_name="send"),
    "cancel": lambda mq, topic, timer: mq.jobs.cancel(timer.id, group="billing"),
}


async def subscribe_once(mq, topic, group):
    async with mq.subscribe(topic, group=group, start="earliest") as subscription:
        (await anext(subscription)).ack()


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(
    "start", [drain, subscribe_once, lambda mq, topic, group: mq.groups.set_filter(group, topic, TASK)]
)
async def test_delayed_message_of_several_groups_is_not_ended_for_one(mq, name, ending, start):
    await mq.topics.create(name, kind="events")
    await mq.publish(name, b"now", headers=TASK)
    await mq.groups.create("billing", name)
    await start(mq, name, "audit")
    timer = await mq.publish(name, b"later", headers=TASK, delay="1h")
    with pytest.raises(corgi.CorgiError, match="other consumer groups would lose") as refusal:
        await ENDINGS[ending](mq, name, timer)
    assert (refusal.value.code, refusal.value.in_doubt) == ("invalid-argument", False)
    stats = await mq.queues.stats(name, group="billing")
    assert (stats.ready, stats.delayed) == (1, 1)
    assert await mq.queues.purge_all(name, group="billing", delayed=False) == 1
    await mq.groups.delete("audit")
    await ENDINGS[ending](mq, name, timer)
    assert (await mq.queues.stats(name, group="billing")).delayed == 0
