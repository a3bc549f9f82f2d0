"""An action for a consumer group that does not exist in its topic is refused."""

import pytest
from steering_support import G, topic_with

import corgi

pytestmark = pytest.mark.long


ACTIONS = {
    "cancel": lambda mq, topic, group: mq.jobs.cancel(f"{topic}/0@0", group=group),
    "run_now": lambda mq, topic, group: mq.jobs.run_now(f"{topic}/0@0", group=group),
    "run_all_now": lambda mq, topic, group: mq.jobs.run_all_now(topic, group=group),
    "pause": lambda mq, topic, group: mq.queues.pause(topic, group=group),
    "resume": lambda mq, topic, group: mq.queues.resume(topic, group=group),
    "cancel_all": lambda mq, topic, group: mq.jobs.cancel_all(topic, group=group, task_name="send"),
    "purge": lambda mq, topic, group: mq.queues.purge(topic, "a", group=group),
    "purge_all": lambda mq, topic, group: mq.queues.purge_all(topic, group=group),
    "reopen": lambda mq, topic, group: mq.queues.reopen(topic, 0, [0], group=group),
}


@pytest.mark.parametrize("action", ACTIONS)
async def test_only_an_unknown_group_is_refused(mq, name, action):
    await topic_with(mq, name, ("a", b"job"))
    await topic_with(mq, f"{name}-other", ("a", b"job"))
    await mq.groups.create("elsewhere", f"{name}-other")
    await mq.leases.receive(name, group="billing", lease="1h")
    for group in ("biling", "elsewhere"):
        with pytest.raises(corgi.CorgiError, match=f"corgi group create {group} {name}") as refusal:
            await ACTIONS[action](mq, name, group)
        assert (refusal.value.code, refusal.value.in_doubt) == ("unknown-group", False)
    assert {group.name for group in await mq.groups.list()} == {"billing", "elsewhere"}
    await ACTIONS[action](mq, name, "billing")


@pytest.mark.parametrize("steer", ["cancel", "run_now"])
async def test_delayed_job_stays_after_an_action_for_an_unknown_group(mq, name, steer):
    await topic_with(mq, name)
    timer = await mq.publish(name, b"job", key="a", delay="1h")
    with pytest.raises(corgi.CorgiError, match="unknown-group"):
        await getattr(mq.jobs, steer)(timer.id, **G)
    assert (await mq.queues.stats(name, **G)).delayed == 1


@pytest.mark.parametrize(
    "create",
    [
        lambda mq, topic: mq.groups.create("g", topic),
        lambda mq, topic: mq.queues.configure(topic, concurrency=2, **G),
        lambda mq, topic: mq.groups.set_filter("g", topic, {"type": "a"}),
    ],
    ids=["create", "configure", "set_filter"],
)
async def test_group_can_be_paused_before_its_first_worker(mq, name, create):
    await topic_with(mq, name)
    await create(mq, name)
    await mq.queues.pause(name, **G)
    await mq.groups.create("g", name)
    await mq.publish(name, b"job", key="a", headers={"type": "a"})
    assert not await mq.leases.receive(name, wait="1s", **G)
    await mq.queues.resume(name, **G)
    assert len(await mq.leases.receive(name, wait="5s", **G)) == 1


async def test_group_of_one_key_is_known_in_all_partitions(mq, name):
    await mq.topics.create(name, queues=True, partitions=4)
    receipts = [await mq.publish(name, b"job", key=key) for key in "abcdef"]
    async with mq.queue(name, "abcdef"[[one.partition for one in receipts].index(3)], **G) as reader:
        (await anext(reader)).ack()
    assert await mq.queues.purge_all(name, **G) == 5


async def test_group_that_reads_by_offset_cannot_be_paused(mq, name):
    await topic_with(mq, name, ("a", b"job"))
    async with mq.subscribe(name, start="earliest", **G) as subscription:
        (await anext(subscription)).ack()
        with pytest.raises(corgi.CorgiError, match="by offset"):
            await mq.queues.pause(name, **G)


async def test_group_that_the_topic_names_is_known(mq, name):
    await topic_with(mq, name, ("a", b"job"), cleanup="settled", cleanup_groups="g")
    await mq.queues.pause(name, **G)
    assert (await mq.queues.controls(name, **G)).paused
