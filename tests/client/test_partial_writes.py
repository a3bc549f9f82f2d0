"""A call that has stored one of its portions is in doubt, whatever ends it (ADR 81)."""

import asyncio

import pytest
from write_calls import RESULTS, G, jobs

import corgi
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import OVERLOADED, CorgiError
from corgi.broker.paxos_groups import proposals
from corgi.broker.queues import timer_purge
from corgi.client.transport.write_calls import CANCELLED_IN_DOUBT
from corgi.core.state.outcomes import Outcome

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=1, groups=1)]


def overload_after(cluster, patch, commands):
    """Let the node accept this many commands that store data, and refuse all others."""
    node = cluster.nodes.process_of(1).node
    submit = node.submit
    turns = iter(range(commands))

    def limited(group, kind, body, done, **options):
        if kind is CommandKind.DATA and next(turns, None) is None:
            node.driver.later(lambda: done(Outcome(0, 0, OVERLOADED, (), -1)))
        else:
            submit(group, kind, body, done, **options)

    patch.setattr(node, "submit", limited)


async def purge_timers(mq):
    submitted = [await mq.submit("t", b"job", delay="1h") for _ in range(3)]
    return submitted, lambda: mq.queues.purge_all("t", **G)


async def purge_jobs(mq):
    return [await mq.submit("t", b"job")], lambda: mq.queues.purge_all("t", **G)


async def cancel_tasks(mq):
    submitted = [await mq.submit("t", b"job", headers={"task": "mail"})]
    return submitted, lambda: mq.jobs.cancel_all("t", task_name="mail", **G)


async def cancel_job(mq):
    job = await mq.submit("t", b"job")
    return [job], job.cancel


async def purge_key(mq):
    return [await mq.submit("t", b"job", key="a")], lambda: mq.queues.purge("t", "a", **G)


async def replace_delayed_job(mq):
    job = await mq.submit("t", b"job", delay="1h", timer_id="name")
    return [job], lambda: mq.submit("t", b"new", delay="2h", timer_id="name", replace=True, timeout=2)


async def cancel_batch(mq):
    batch = await mq.submit_batch("t", [b"a", b"b"])
    return [mq.job(one) for one in batch.jobs], batch.cancel_jobs


SCENES = [purge_timers, purge_jobs, cancel_tasks, cancel_job, purge_key, replace_delayed_job, cancel_batch]


@pytest.mark.parametrize(("scene", "commands"), [*[(scene, 0) for scene in SCENES], (purge_timers, 1)])
async def test_request_is_refused_only_before_its_first_portion(virtual_cluster, monkeypatch, scene, commands):
    monkeypatch.setattr(timer_purge, "CANCELLED_TOGETHER", 1)
    mq = await corgi.connect(virtual_cluster.servers, request_timeout=2)
    await mq.topics.create("t", partitions=1, **RESULTS)
    submitted, call = await scene(mq)

    async def observe():
        return await jobs(mq, "t"), await mq.topics.offsets("t.results"), [await job.status() for job in submitted]

    before = await observe()
    with monkeypatch.context() as patch:
        overload_after(virtual_cluster, patch, commands)
        with pytest.raises(CorgiError) as caught:
            await call()
    assert (await observe() != before) == bool(commands)
    assert (caught.value.code, caught.value.in_doubt) == (("timeout", True) if commands else ("overloaded", False))


@pytest.mark.parametrize("valid", [0, 5000])
@pytest.mark.parametrize("is_async", [False, True])
async def test_invalid_value_after_published_ones_is_in_doubt(virtual_cluster, valid, is_async):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("t", partitions=1)
    values = [*range(valid), object()]

    async def each():
        for value in values:
            yield value

    with pytest.raises(CorgiError) as caught:
        await mq.topic("t", int).publish_many(each() if is_async else values)
    await mq.flush()
    assert (await mq.topics.offsets("t") != {0: 0}) == (valid > 0)
    assert (caught.value.code, caught.value.in_doubt) == ("codec", valid > 0)


async def notes_of_cancellation(call, after_s):
    """Return the notes by which the blocking client chooses between "closed" and "outcome-unknown"."""
    task = asyncio.ensure_future(call)
    await asyncio.sleep(after_s)
    task.cancel()
    with pytest.raises(asyncio.CancelledError) as caught:
        await task
    return getattr(caught.value, "__notes__", [])


async def test_publish_many_that_is_cancelled_between_items_is_in_doubt(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("t", partitions=1)

    async def slowly():
        yield b"stored"
        await asyncio.sleep(60)

    assert CANCELLED_IN_DOUBT in await notes_of_cancellation(mq.publish_many("t", slowly()), 1)


async def test_request_that_is_cancelled_while_it_waits_is_in_doubt(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("t", partitions=1, **RESULTS)
    assert CANCELLED_IN_DOUBT in await notes_of_cancellation(mq.request("t", b"job"), 0.2)


async def test_publish_that_is_cancelled_during_its_last_attempt_is_in_doubt(virtual_cluster, monkeypatch):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"first")
    monkeypatch.setattr(proposals, "PENDING_BYTES_MAX", 0)
    asyncio.get_running_loop().call_later(0.2, monkeypatch.setattr, mq._shell.downlink, "send", lambda *_: None)
    assert CANCELLED_IN_DOUBT in await notes_of_cancellation(mq.publish("t", b"second", timeout=0.8), 0.9)
