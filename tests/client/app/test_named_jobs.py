"""Jobs that are found by a name from their submitter, or by one that they have added."""

import asyncio

import pytest
from app_support import app_of, until_state, working

import corgi
from corgi.broker.queues.flows import names as name_service
from corgi.broker.queues.flows.records import is_head_key
from corgi.client.results import names
from results_support import error_of

pytestmark = pytest.mark.long


async def same(number: int) -> int:
    return number


async def approved(reference: str, job: corgi.Context) -> str:
    try:
        await job.add_name(reference)
    except corgi.CorgiError as error:
        await job.sleep("replay", "1m")
        return error.code
    return await job.wait_for("answer", str, timeout=None)


async def stored(mq, topic):
    return [message.value async for message in mq.replay(topic)]


@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_name_belongs_to_one_job_of_all_partitions(virtual_cluster):
    app = app_of(virtual_cluster)
    function, mq = app.job(partitions=4)(same), await app.client()
    assert (await function.named("a/b@1 ~ü").status()).state == "unknown"
    assert (await error_of(function.named("a/b@1 ~ü").cancel())).code == "unknown-job"
    waiting = asyncio.create_task(function.named("a/b@1 ~ü").result())
    jobs = await asyncio.gather(*[function.submit(number, name="a/b@1 ~ü", key=str(number)) for number in range(12)])
    [winner] = [number for number, job in enumerate(jobs) if not job.duplicate]
    assert len({job.id for job in jobs}) == len(await stored(mq, function.topic)) == 1
    await app.run(until_idle=True)
    assert await waiting == await function.job(function.named("a/b@1 ~ü").id).result() == winner
    assert await mq.named(function.topic, "a/b@1 ~ü").result() == b"%d" % winner
    assert await mq.topic(function.topic, int).returning(int).named("a/b@1 ~ü").result() == winner
    assert (await function.submit(99, name="a/b@1 ~ü")).duplicate


@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_added_name_is_refused_for_a_second_job_and_outlasts_the_leader(virtual_cluster):
    app = app_of(virtual_cluster)
    flow, mq = app.job(partitions=3)(approved), await app.client()
    async with working(app):
        first = await flow.submit("ref", name="order", partition=0)
        await until_state(first, "waiting")
        virtual_cluster.nodes.kill((await mq.topics.describe(flow.topic)).partitions[0].leader)
        second = await flow.submit("ref", partition=1)
        await until_state(second, "waiting")
        assert await flow.named("ref").send("answer", "yes")
        assert await flow.named("order").result() == "yes"
        virtual_cluster.leap(60)
        assert await second.result() == "name-in-use"


@pytest.mark.parametrize("delay", [None, "1h"])
@pytest.mark.parametrize("after_s", [0.002, 0.005, 0.008])
async def test_submits_through_an_outage_store_each_job_once(virtual_cluster, delay, after_s):
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", kind="tasks", partitions=3)
        await mq.submit("jobs", b"first", name="first")
        submits = asyncio.gather(*[mq.submit("jobs", b"x", name=f"n{at}", delay=delay) for at in range(6)])
        await asyncio.sleep(after_s)
        virtual_cluster.outage()
        for at, job in enumerate(await submits):
            assert not job.duplicate
            assert (await mq.submit("jobs", b"y", name=f"n{at}", key="other")).id == job.id
        assert len(await stored(mq, "jobs")) + (await mq.timers.list()).total == 7


async def test_name_without_a_recorded_offset_finds_its_job(virtual_cluster, monkeypatch):
    monkeypatch.setattr(name_service, "_record_offset", lambda *_: None)
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", kind="tasks", partitions=1)
        job = await mq.submit("jobs", b"", name="n")
        assert (await mq.submit("jobs", b"", name="n")).id == job.id


async def test_stalled_claim_neither_blocks_nor_takes_the_name(virtual_cluster, monkeypatch):
    ask_for, stalled, resumed = names.ask_for, asyncio.Event(), asyncio.Event()

    async def stall_before_binding(shell, request, *arguments, **options):
        if getattr(request, "step", "") == "submit" and request.partition == 0:
            stalled.set()
            await resumed.wait()
        return await ask_for(shell, request, *arguments, **options)

    monkeypatch.setattr(names, "ask_for", stall_before_binding)
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", kind="tasks", partitions=2)
        slow = asyncio.create_task(mq.submit("jobs", b"slow", name="n", partition=0))
        await stalled.wait()
        fast = await mq.submit("jobs", b"fast", name="n", partition=1)
        resumed.set()
        assert ((await slow).id, (await slow).duplicate) == (fast.id, True)
        assert await stored(mq, "jobs") == [b"fast"]


async def test_name_lasts_as_long_as_its_job_and_the_result(virtual_cluster):
    async def echo(message):
        return message.value

    async def pass_time():
        for _ in range(12):
            virtual_cluster.leap(3600)
            await asyncio.sleep(6)

    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", kind="tasks", results="1h", partitions=1)
        await mq.submit("jobs", b"later", name="delayed", delay="20h")
        for name in ("reused", "swept", "cancelled"):
            await mq.submit("jobs", b"old", name=name)
        await pass_time()
        assert await mq.named("jobs", "cancelled").cancel()
        await mq.run(echo, "jobs", group="workers", until_idle=True)
        assert await mq.named("jobs", "reused").result() == b"old"
        await pass_time()
        assert not (await mq.submit("jobs", b"new", name="reused")).duplicate
        await mq.run(echo, "jobs", group="workers", until_idle=True)
        assert [await mq.named("jobs", name).result() for name in ("reused", "delayed")] == [b"new", b"later"]
        assert {(await mq.named("jobs", name).status()).state for name in ("swept", "cancelled")} == {"unknown"}
        heads = {one.key: one.value async for one in mq.replay("jobs.steps") if is_head_key(one.key)}
        assert len([value for value in heads.values() if value]) == 2


async def test_refused_names_store_nothing(virtual_cluster):
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", kind="tasks")
        for options in ({"name": ""}, {"name": 7}, {"name": "x" * 191}, {"name": "n", "debounce": "1s"}):
            assert (await error_of(mq.submit("jobs", b"", **options))).code == "invalid-argument"
        assert len(await mq.topics.list()) == 3
        assert not await stored(mq, "jobs")


def test_plain_function_adds_a_name(corgi_embedded):
    app = corgi.App("shop")

    @app.job()
    def book(job: corgi.Context) -> str:
        job.sync.add_name("supplier-1")
        return job.sync.wait_for("answer", str, timeout=None)

    book.sync.submit(name="order-1")
    assert book.sync.named("order-1").send("answer", "yes")
    corgi_embedded.run_until_idle_sync(app)
    assert book.sync.named("supplier-1").result() == "yes"
