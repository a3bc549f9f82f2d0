"""A frozen topic refuses every change, and continues where it was when the freeze is undone."""

import asyncio

import pytest

import corgi
from corgi import CorgiError
from corgi.base import levels
from corgi.base.mirroring import handover
from corgi.base.mirroring.job_state import JobEntry
from corgi.base.records import encode_batch
from corgi.client.admin.mirrors import describe_handovers, unfreeze
from corgi.client.transport.requests import ask_for, info_of
from corgi.core.state.metadata.settings import check_level
from corgi.mirror.target import Target
from corgi.wire.messages import Produce, ProduceReply
from corgi.wire.spool_messages import Spool, SpoolReply
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


async def freeze(mq, *topics, stage=handover.FROZEN):
    for topic in topics:
        await Target(mq._shell).alter(topic, 0, {handover.FREEZE: stage})


async def connect(cluster):
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create("jobs", partitions=1, queues=True, keyless=True)
    await mq.topics.create("events", partitions=1)
    return mq


async def state_of(mq, topic):
    [found] = (await describe_handovers(mq._shell, [await info_of(mq._shell, topic)])).values()
    return found


async def values(mq, topic):
    return [message.value async for message in mq.replay(topic)]


async def test_every_change_is_refused(virtual_cluster):
    async def transact():
        async with mq.atomic() as transaction:
            transaction.publish("events", b"atomic")

    async def settle():
        [error] = await mq.leases.settle("jobs", [corgi.Verdict(leased.receipt, "ack")])
        raise error

    mq = await connect(virtual_cluster)
    await mq.publish_many("jobs", [b"leased", b"waiting"])
    await mq.publish("events", b"first")
    async with mq.subscribe("events", group="readers", start="earliest") as messages:
        (await anext(messages)).ack()
    [leased] = await mq.leases.receive("jobs", group="workers", limit=1, lease="1h", wait=PATIENCE_S)
    timer = await mq.publish("jobs", b"later", delay="1h")
    await mq.schedules.put("leap", "jobs", b"tick", cron="0 0 29 2 *")
    await freeze(mq, "jobs", "events")
    changes = {
        "publish": lambda: mq.publish("events", b"late"),
        "publish once": lambda: mq.publish("jobs", b"late", dedup_id="late"),
        "delay": lambda: mq.publish("jobs", b"late", delay="1m"),
        "transaction": transact,
        "cancel a timer": timer.cancel,
        "run a timer": lambda: mq.jobs.run_all_now("jobs", group="workers"),
        "put a schedule": lambda: mq.schedules.put("new", "jobs", b"", cron="* * * * *"),
        "delete a schedule": lambda: mq.schedules.delete("leap", "jobs"),
        "lease": lambda: mq.leases.receive("jobs", group="workers"),
        "lease in a new group": lambda: mq.leases.receive("jobs", group="new"),
        "settle": settle,
        "pause": lambda: mq.queues.pause("jobs", group="workers"),
        "purge": lambda: mq.queues.purge_all("jobs", group="workers"),
        "commit": lambda: mq.groups.reset("readers", "events", "earliest"),
        "alter": lambda: mq.topics.alter("events", retention_ms=1),
    }
    codes = {}
    for name, change in changes.items():
        try:
            await change()
        except CorgiError as error:
            codes[name] = error.code
    assert codes == dict.fromkeys(changes, "topic-frozen")
    assert await values(mq, "events") == [b"first"]
    assert (await mq.queues.stats("jobs", group="workers")).ready == 1
    assert (await mq.topics.describe("jobs")).config["freeze"] == "frozen"
    assert "topics-frozen" in [finding["code"] for finding in (await mq.health())["findings"]]
    await mq.topics.delete("jobs")


@pytest.mark.virtual_cluster(nodes=3)
async def test_timers_and_schedules_wait_for_the_end_of_the_freeze(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("other", partitions=1, colocate_with="jobs", delays=True)
    for topic in ("jobs", "other"):
        await mq.publish(topic, b"delayed", delay="5s")
    await mq.schedules.put("tick", "jobs", b"scheduled", cron="* * * * *")
    await freeze(mq, "jobs")
    await asyncio.sleep(61)
    assert (await values(mq, "jobs"), await values(mq, "other")) == ([], [b"delayed"])
    await unfreeze(mq._shell, "jobs")
    await asyncio.sleep(1)
    assert set(await values(mq, "jobs")) == {b"delayed", b"scheduled"}


async def test_draining_topic_settles_running_jobs_and_delivers_no_others(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.publish("jobs", b"running")
    async with mq.receiver("jobs", group="workers") as receiver:
        [job] = await receiver.receive(1, timeout=PATIENCE_S)
        await freeze(mq, "jobs", stage=handover.DRAINING)
        await mq.publish("jobs", b"follow-up")
        assert (await state_of(mq, "jobs")).in_flight == 1
        await job.ack()
        assert await receiver.receive(1, timeout=5) == []
        assert (await state_of(mq, "jobs")).in_flight == 0
        await unfreeze(mq._shell, "jobs")
        assert [job.value for job in await receiver.receive(1, timeout=5)] == [b"follow-up"]


@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("change", ["failure", "handover"])
async def test_running_job_is_counted_across_a_leader_change(virtual_cluster, change):
    mq = await connect(virtual_cluster)
    observer = await corgi.connect(virtual_cluster.servers)
    await mq.publish("jobs", b"running")
    async with mq.receiver("jobs", group="workers") as receiver:
        [job] = await receiver.receive(1, timeout=PATIENCE_S)
        await freeze(mq, "jobs", stage=handover.DRAINING)
        info = await info_of(observer._shell, "jobs")
        leader = (await mq.topics.describe("jobs")).partitions[0].leader
        if change == "failure":
            virtual_cluster.cut_off(leader)
        else:
            replica = virtual_cluster.nodes.computers[leader].process.node.groups[info.groups[0]].replica
            replica.handover(leader % 3 + 1)
        for _ in range(300):
            [found] = (await describe_handovers(observer._shell, [info])).values()
            assert found.in_flight
            await asyncio.sleep(0.01)
        await job.ack()
        assert (await state_of(observer, "jobs")).in_flight == 0


async def test_attached_worker_is_told_of_the_freeze(virtual_cluster):
    mq = await connect(virtual_cluster)
    async with mq.receiver("jobs", group="workers") as receiver:
        await receiver.receive(1, timeout=1)
        await freeze(mq, "jobs")
        with pytest.raises(CorgiError, match="topic-frozen"):
            await receiver.receive(1, timeout=5)


async def test_repeated_batch_learns_that_it_was_stored(virtual_cluster):
    async def produce(sequence):
        batch = encode_batch([(b"k", b"v", (), 1)], producer_id=2**50, producer_epoch=0, base_sequence=sequence)
        request = Produce(2, 1_000, ((info.topic, 0, len(batch)),))
        reply = await ask_for(mq._shell, request, ProduceReply, group=info.groups[0], payload=[batch])
        return reply.results[0][:2]

    mq = await connect(virtual_cluster)
    info = await info_of(mq._shell, "events")
    assert await produce(0) == (0, 0)
    await freeze(mq, "events")
    assert await produce(0) == (0, 0)
    with pytest.raises(CorgiError, match="topic-frozen"):
        await produce(1)


async def test_spool_refuses_a_frozen_topic(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("clicks", partitions=1, availability="available")
    await freeze(mq, "clicks")
    info = await info_of(mq._shell, "clicks")
    batch = encode_batch([(b"k", b"v", (), 1)], producer_id=2**50, producer_epoch=0, base_sequence=0)
    reply = await ask_for(mq._shell, Spool(((info.topic, 0, len(batch)),)), SpoolReply, payload=[batch])
    assert reply.results[0][0] == CorgiError("topic-frozen").kind.number


async def test_former_primary_copies_a_timer_that_it_has_cancelled(virtual_cluster):
    mq = await connect(virtual_cluster)
    target, info = Target(mq._shell), await info_of(mq._shell, "jobs")
    timer, place, group = await mq.publish("jobs", b"later", delay="1d"), (info.topic, 0), info.groups[0]
    pages = target.job_feed(group).read([place], [place], confirm=True)
    items = tuple([item async for page in pages for _, _, item in page.changes])
    await timer.cancel()
    await mq.topics.delete("jobs")
    await target.create("jobs", 1, {"mirror": "following", "queues": "true"}, group)
    entry = JobEntry((await target.topics())["jobs"].topic, 0, 0, 1, items)
    assert [error.code for error in await target.write_jobs(group, [entry])] == ["unsettled"]
    await asyncio.sleep(levels.remembered_ms(levels.HANDOVERS) / 1000 + 1)
    assert await target.write_jobs(group, [entry]) == [None]
    assert (await mq.timers.list("jobs")).total == 1


def test_freeze_needs_its_feature_level():
    with pytest.raises(CorgiError, match="unsupported-version"):
        check_level({handover.FREEZE: handover.FROZEN}, levels.HANDOVERS - 1)


async def test_frozen_topic_lists_no_workers(virtual_cluster):
    async def members():
        [listed] = await mq.groups.list()
        return listed.members, (await mq.groups.describe("workers")).state

    mq = await connect(virtual_cluster)
    await mq.publish("jobs", b"first")
    handled = asyncio.Event()

    async def handle(_message):
        handled.set()

    worker = asyncio.create_task(mq.run(handle, "jobs", group="workers"))
    await handled.wait()
    await asyncio.sleep(1)
    assert await members() == (1, "stable")
    await freeze(mq, "jobs")
    with pytest.raises(CorgiError, match="topic-frozen"):
        await worker
    assert await members() == (0, "empty")
    with pytest.raises(CorgiError, match="topic-frozen"):
        await mq.groups.delete("workers")
