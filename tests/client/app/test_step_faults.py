"""Flows that meet deleted topics, a stalled worker and a full disk."""

import asyncio
import contextlib
import contextvars
from collections import Counter

import pytest
from app_support import app_of, until_state, working

import corgi
from corgi.broker.queues.flows.records import is_head_key
from corgi.client.flows.replay.children import Children

pytestmark = pytest.mark.long


async def same(number: int) -> int:
    return number


def calling(app, child):
    @app.job(attempts=1)
    async def parent(job: corgi.Context) -> str:
        try:
            return str(await job.call("child", child, 1))
        except corgi.JobFailed as failure:
            return failure.state

    return parent


async def test_deleting_a_topic_deletes_its_steps(virtual_cluster):
    app = app_of(virtual_cluster)
    parent, mq = calling(app, app.job()(same)), await app.client()
    for _ in range(2):
        job = await parent.submit()
        await app.run(until_idle=True)
        assert await job.result() == "1"
        assert {"shop.parent.steps", "shop.same.steps"} <= {topic.name for topic in await mq.topics.list()}
        for function in app.functions.values():
            await mq.topics.delete(function.topic)
        await asyncio.sleep(5)
        assert not await mq.topics.list()


@pytest.mark.parametrize("is_created_again", [False, True])
@pytest.mark.parametrize("notices_by", ["run-now", "a day"])
async def test_child_of_a_deleted_topic_fails_as_deleted(virtual_cluster, notices_by, is_created_again):
    app = app_of(virtual_cluster)
    child = app.job(partitions=3)(same)
    parent, mq = calling(app, child), await corgi.connect(virtual_cluster.servers)
    jobs = [await parent.submit() for _ in range(4)]
    async with working(app, only=["parent"]):
        for job in jobs:
            await until_state(job, "waiting")
        await mq.topics.delete(child.topic)
        if is_created_again:
            await mq.topics.create(child.topic, kind="tasks", partitions=1)
        if notices_by == "run-now":
            for job in jobs:
                await mq.jobs.run_now(job.id, group="workers")
        else:
            virtual_cluster.leap(86_400)
        assert [await job.result("2m") for job in jobs] == ["deleted"] * 4


async def test_stalled_attempt_submits_no_child_that_was_swept(virtual_cluster, monkeypatch):
    runs, replies, ask = [], [], Children._ask

    def new_app():
        app = app_of(virtual_cluster)

        @app.job()
        async def child() -> None:
            runs.append("child")

        @app.job()
        async def parent(job: corgi.Context) -> None:
            await job.call("child", child)
            await job.wait_for("end", bool, timeout=None)

        return app

    async def ask_late(*arguments):
        if replies:
            return await ask(*arguments)
        replies.append(None)
        virtual_cluster.spawn(new_app().run())
        virtual_cluster.stall(90)
        replies.append(await ask(*arguments))
        return replies[-1]

    monkeypatch.setattr(Children, "_ask", ask_late)
    app = new_app()
    mq = await app.client()
    await mq.topics.create("shop.child", kind="tasks", results="3s")
    job = await app.functions["parent"].submit()
    async with working(app):
        await asyncio.sleep(120)
        heads = {one.key: one.value async for one in mq.replay("shop.child.steps") if is_head_key(one.key)}
        assert not any(heads.values())
        await job.send("end", True)
        await job.result()
    assert runs == ["child"]
    assert replies[-1].offsets == ()


@pytest.mark.parametrize("key", [None, "ordered"])
@pytest.mark.parametrize("other_worker", [None, "continues", "leaves in a step"])
async def test_late_postponement_loses_no_wake_up(virtual_cluster, other_worker, key):
    """The worker stalls after it has decided to wait. Its session ends, and then the value comes."""
    stalls = []

    async def work() -> None:
        await asyncio.sleep(60)

    def new_app():
        app = app_of(virtual_cluster)

        @app.job()
        async def flow(job: corgi.Context) -> None:
            try:
                await job.wait_for("value", int, timeout=None)
            finally:
                if not stalls:
                    stalls.append(virtual_cluster.spawn(send(job.id)))
                    virtual_cluster.stall(60)
            await job.step("work", work)
            await job.sleep("rest", "1s")

        return app

    async def send(id_):
        await asyncio.sleep(30)
        app = new_app()
        await (await app.client()).job(id_).send("value", 1)
        if other_worker == "continues":
            await app.run(until_idle=True)
        elif other_worker:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(app.run(), 5)

    app = new_app()
    job = await app.functions["flow"].submit(key=key)
    async with working(app):
        await job.result("5m")


@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("fills_in", ["first", "child", "last"])
async def test_flow_outlasts_a_full_disk(virtual_cluster, fills_in):
    app, runs = app_of(virtual_cluster), Counter()

    def set_full(full):
        for process in map(virtual_cluster.nodes.process_of, virtual_cluster.nodes.members):
            process.computer.disk.full = full
            process.wal._report_full(full)

    async def count(name: str) -> None:
        runs[name] += 1
        if name == fills_in and runs[name] == 1:
            virtual_cluster.world.after(0, set_full, True)
            virtual_cluster.world.after(100, set_full, False)
            await asyncio.sleep(1)

    child = app.job()(count)

    @app.job(attempts=1)
    async def parent(job: corgi.Context) -> None:
        await job.step("first", count, "first")
        await job.call("child", child, "child")
        await job.step("last", count, "last")

    job = await parent.submit()
    async with working(app):
        await job.result("5m")
    assert runs == {"first": 1, "child": 1, "last": 1}


async def test_stalled_attempt_does_not_compensate_a_job_that_has_succeeded(virtual_cluster):
    effects = []

    def new_app():
        app = app_of(virtual_cluster)

        async def record(effect: str) -> None:
            effects.append(effect)
            if len(effects) == 1:
                contextvars.Context().run(virtual_cluster.spawn, new_app().run())  # outside this step
                virtual_cluster.stall(90)

        @app.job()
        async def book(job: corgi.Context) -> None:
            try:
                await job.step("reserve", record, "reserve")
            except corgi.CorgiError:
                await job.step("release", record, "release")

        return app

    app = new_app()
    job = await app.functions["book"].submit()
    async with working(app):
        await asyncio.sleep(120)
        await job.result()
    assert set(effects) == {"reserve"}
