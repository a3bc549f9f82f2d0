"""The results topic gets a job's ending from the command that ends the job."""

import asyncio

import pytest

import corgi
from corgi.base import errors
from corgi.broker.queues.endings import Endings
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.service import end_notices
from corgi.broker.service.futures import Future
from corgi.client.publish.transactions import TwoPhases
from corgi.core.state.outcomes import Outcome
from results_support import GROUP, TOPIC, connected, error_of, stored, upper, working

pytestmark = pytest.mark.long

RESULTS = f"{TOPIC}.results"


async def cancel(mq, job):
    await job.cancel()


async def purge(mq, job):
    await mq.queues.purge_all(TOPIC, group=GROUP)


async def purge_key(mq, job):
    await mq.queues.purge(TOPIC, "key", group=GROUP)


async def outlive(mq, job):
    await mq.topics.alter(TOPIC, queue_age_ms=1_000)
    await asyncio.sleep(4)


def slots_of(cluster, topic):
    """Return the slots of a topic's stored batches."""
    node = cluster.nodes.process_of(1).node
    wanted = node.meta.topics.get(topic)
    group = node.groups[wanted.group_of(0)]
    logs = {name: log for (name, _), log in group.machine.partitions.items()}
    return {name: [log.entry(i).slot for i in range(log.count)] for name, log in logs.items()}, wanted.topic


@pytest.mark.parametrize(
    ("end", "delay", "state"),
    [
        (cancel, None, "cancelled"),
        (cancel, "1h", "cancelled"),
        (purge, None, "purged"),
        (purge, "1h", "cancelled"),
        (purge_key, None, "purged"),
        (outlive, None, "expired"),
    ],
)
async def test_ending_shares_a_command(virtual_cluster, end, delay, state):
    mq = await connected(virtual_cluster, partitions=1)
    job = await mq.submit(TOPIC, b"x", key="key", delay=delay)
    await end(mq, job)
    slots, results = slots_of(virtual_cluster, RESULTS)
    [slot] = slots.pop(results)
    assert any(slot in others for others in slots.values())
    assert (await job.status()).state == state


async def test_trace_shows_no_ending_as_a_result(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    await cancel(mq, await mq.submit(TOPIC, b"x"))
    [trace] = await mq.trace(TOPIC, at=(0, 0))
    assert [(event.kind, event.places) for event in trace.events if event.group] == [("cancelled", ())]


@pytest.mark.parametrize("end", [cancel, purge])
async def test_job_ends_although_the_results_topic_refuses_its_ending(virtual_cluster, monkeypatch, end):
    def refuse_endings(host, group, kind, body, **options):
        if b"/ending" not in body:
            return submit(host, group, kind, body, **options)
        refused = Future()
        refused.resolve(Outcome(0, 0, errors.DISK_FULL, (), 0))
        return refused

    submit = end_notices.submit
    monkeypatch.setattr(end_notices, "submit", refuse_endings)
    mq = await connected(virtual_cluster, partitions=1)
    job = await mq.submit(TOPIC, b"x")
    await end(mq, job)
    assert (await job.status()).state in ("cancelled", "purged")
    assert await stored(mq, RESULTS) == []


async def test_purge_that_crosses_a_reset_stores_nothing(virtual_cluster, monkeypatch):
    async def slow_write(endings, *arguments):
        monkeypatch.setattr(Endings, "_write", write)
        await endings._host.services.sleeps.sleep(2)
        await write(endings, *arguments)

    write = Endings._write
    monkeypatch.setattr(Endings, "_write", slow_write)
    mq = await connected(virtual_cluster, partitions=1)
    await mq.queues.pause(TOPIC, group=GROUP)
    job = await mq.submit(TOPIC, b"x")
    purging = asyncio.create_task(purge(mq, job))
    await asyncio.sleep(0.5)
    await mq.groups.reset(GROUP, TOPIC, to="latest")
    await purging
    assert ((await job.status()).state, await stored(mq, RESULTS)) == ("skipped", [])


async def test_timer_that_fires_first_is_not_cancelled(virtual_cluster, monkeypatch):
    async def slow_submit(notices, *arguments, **options):
        monkeypatch.setattr(end_notices.EndNotices, "submit_with", submit_with)
        await notices._host.services.sleeps.sleep(2)
        return await submit_with(notices, *arguments, **options)

    submit_with = end_notices.EndNotices.submit_with
    monkeypatch.setattr(end_notices.EndNotices, "submit_with", slow_submit)
    mq = await connected(virtual_cluster, partitions=1)
    job = await mq.submit(TOPIC, b"x", delay="1s")
    [timer] = (await mq.timers.list(TOPIC)).next
    assert (await error_of(mq.timers.cancel(timer.id))).code == "timer-over"
    assert (await job.status()).state == "ready"


@pytest.mark.parametrize("end", [cancel, purge, purge_key])
async def test_operator_ends_a_job_whose_expiry_cannot_be_stored(virtual_cluster, monkeypatch, end):
    def refuse(letters, part, group, offsets, tries, done, why):
        done(errors.DISK_FULL)

    monkeypatch.setattr(DeadLetters, "bury", refuse)
    mq = await connected(virtual_cluster, partitions=1, queue_dead_letters=True)
    job = await mq.submit(TOPIC, b"x", key="key", expires="1s")
    await asyncio.sleep(2)
    later = await mq.submit(TOPIC, b"y", key="other")
    async with working(mq, upper):
        assert await later.result() == b"Y"
        await end(mq, job)
        assert (await job.status()).state in ("cancelled", "purged")
        assert await (await mq.submit(TOPIC, b"z", key="key")).result() == b"Z"


async def test_surplus_job_stays_withheld_while_its_ending_is_slow(virtual_cluster, monkeypatch):
    async def slow_write(endings, *arguments):
        await endings._host.services.sleeps.sleep(10)
        await write(endings, *arguments)

    async def handle(message):
        started.append(message.value)
        await asyncio.sleep(10)

    started = []
    write = Endings._write
    monkeypatch.setattr(Endings, "_write", slow_write)
    mq = await connected(virtual_cluster, partitions=1, queue_messages_max=1)
    await mq.queues.pause(TOPIC, group=GROUP)
    old, new = [await mq.submit(TOPIC, value, key="key") for value in (b"old", b"new")]
    await asyncio.sleep(2)
    await mq.queues.resume(TOPIC, group=GROUP)
    async with working(mq, handle):
        await new.result("1m")
    assert ((await old.status()).state, started) == ("expired", [b"new"])


@pytest.mark.parametrize(("end", "dies"), [(purge_key, False), (purge, True)])
async def test_purge_does_not_wait_for_a_staged_acknowledgement(virtual_cluster, monkeypatch, end, dies):
    async def in_steps(*_):
        return None

    async def stall(*_, **__):
        is_staged.set()
        await asyncio.Event().wait()

    async def handle(message):
        return corgi.Message(topic="out", partition=away, value=b"")

    is_staged = asyncio.Event()
    monkeypatch.setattr(TwoPhases, "_in_one_request", in_steps)
    monkeypatch.setattr(TwoPhases, "commit", stall)
    mq = await connected(virtual_cluster, partitions=1)
    await mq.topics.create("out", partitions=2)
    [home] = (await mq.topics.describe(TOPIC)).partitions
    away = next(one.partition for one in (await mq.topics.describe("out")).partitions if one.group != home.group)
    job, later = [await mq.submit(TOPIC, b"x", key="key") for _ in range(2)]
    worker = await corgi.connect(virtual_cluster.servers)
    running = asyncio.create_task(worker.run(handle, TOPIC, group=GROUP, semantics="exactly_once"))
    await is_staged.wait()
    if dies:
        running.cancel()
        await worker.close()
        await asyncio.sleep(5)
    async with asyncio.timeout(5):
        await end(mq, job)
    assert (await later.status()).state == "purged"
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
