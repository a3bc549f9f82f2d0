"""Flows of many shapes, one large and many small."""

import asyncio
from typing import Any

import corgi
from operations.bench import Bench, case
from operations.calls import WORKERS, each, running


def flow_app() -> tuple[corgi.App, Any]:
    app = corgi.App("flows")

    async def same(number: int) -> int:
        return number

    child = app.job(name="child")(same)

    @app.job()
    async def flow(plan: tuple[str, int], job: corgi.Context) -> int:
        shape, n = plan
        if shape == "steps":
            return sum([await job.step(f"s{i}", same, i) for i in range(n)])
        if shape == "gathered steps":
            return sum(await asyncio.gather(*[job.step(f"s{i}", same, i) for i in range(n)]))
        if shape == "call_all":
            return sum(await job.call_all("all", child, list(range(n))))
        if shape == "gathered calls":
            return sum(await asyncio.gather(*[job.call(f"c{i}", child, i) for i in range(n)]))
        if shape == "calls in turn":
            return sum([await job.call(f"c{i}", child, i) for i in range(n)])
        if shape == "sleeps":
            for i in range(n):
                await job.sleep(f"s{i}", "10ms")
            return sum(range(n))
        return await job.wait_for("approval", int, timeout="1h")

    return app, flow


async def one_flow(b: Bench, mq: corgi.Corgi, n: int, *shapes: str) -> None:
    app, flow = flow_app()
    async with running(app, mq):
        await (await flow.submit(("call_all", 1))).result()
        for shape in shapes:
            with b.row(f"one flow, {shape}", n):
                job = await flow.submit((shape, n))
                assert await job.result(None) == sum(range(n))
            if shape == "steps":
                await b.call("app status of that flow", job.status)
                await b.get("http status of that flow", "/v1/job", id=job.id)
                await b.get("console /job of that flow", "/job", id=job.id)


@case(900)
async def flow_wide(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await one_flow(b, mq, n, "steps", "gathered steps", "call_all")


@case(200)
async def flow_gathered(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await one_flow(b, mq, n, "gathered calls")


@case(70)
async def flow_long(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await one_flow(b, mq, n, "sleeps", "calls in turn")


@case(500)
async def flow_many(b: Bench, mq: corgi.Corgi, n: int) -> None:
    app, flow = flow_app()
    await app.run(mq, until_idle=True)
    for name, plan in {"3 steps": ("steps", 3), "one call": ("calls in turn", 1), "one sleep": ("sleeps", 1)}.items():
        jobs = await each(n, lambda i: flow.submit(plan))
        with b.row(f"flows of {name}", n):
            async with running(app, mq):
                await each(jobs, lambda job: job.result(None))
    jobs = await each(2 * n, lambda i: flow.submit(("wait", 1)))
    with b.row("flows, until they wait", 2 * n):
        async with running(app, mq):
            while (await mq.queues.stats(flow.topic, **WORKERS)).waiting < 2 * n:
                await asyncio.sleep(0.1)
    with b.row("flows, status", n):
        await each(jobs[:n], lambda job: job.status())
    with b.row("flows, send", n):
        await each(jobs[:n], lambda job: job.send("approval", 1))
    with b.row("flows, continue", n):
        async with running(app, mq):
            await each(jobs[:n], lambda job: job.result(None))
    with b.row("flows, cancel", n):
        await each(jobs[n:], lambda job: job.cancel())


@case(200)
async def flow_blocks(b: Bench, mq: corgi.Corgi, n: int) -> None:
    app = corgi.App("flows")

    async def act(_number: int) -> None:
        return None

    @app.job()
    async def saga(number: int, job: corgi.Context) -> None:
        async with job.saga() as actions:
            for name in ("seat", "hotel", "payment"):
                await actions.step(name, act, number, undo=act)

    @app.job()
    async def race(number: int, job: corgi.Context) -> None:
        await job.race("first", quick=job.step("act", act, number), late=job.sleep("late", "1h"))

    @app.job()
    async def mailbox(last: int, job: corgi.Context) -> None:
        async for number in job.receive("numbers", int, timeout="1h"):
            if number == last:
                break

    async with running(app, mq):
        for name, function in {"sagas of 3 actions": saga, "races": race}.items():
            with b.row(f"flows: {name}", n):
                await each(n, function.request)
        with b.row("one flow, values of a mailbox", n):
            job = await mailbox.submit(n - 1)
            await each(n, lambda i: job.send("numbers", i), 1)
            await job.result(None)
