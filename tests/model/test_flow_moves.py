"""Flows continue from each kind of wait in another cluster of real processes."""

import asyncio
from collections import Counter

import pytest

import corgi
from model.real.processes import Processes
from model.steps import MOVES
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

KINDS = ("child", "ended child", "value", "sent value", "sleep", "timeout", "letter")


def app_with_flow(runs, broken):
    app = corgi.App("moving")

    async def count(name: str) -> str:
        runs[name] += 1
        if name in broken:
            raise corgi.FinalError("broken")
        return name

    @app.job(partitions=2)
    async def child(kind: str) -> str:
        return await count(f"{kind} runs")

    @app.job(partitions=2)
    async def flow(kind: str, job: corgi.Context) -> str:
        await job.step("first", count, f"{kind} begins")
        match kind:
            case "child":
                await job.call("wait", child, kind, key="held")
            case "ended child":
                await job.call("wait", child, kind)
            case "value" | "sent value":
                assert await job.wait_for("wait", str, timeout="1d") == kind
            case "sleep":
                await job.sleep("wait", "1s")
            case "timeout":
                with pytest.raises(corgi.WaitTimeoutError):
                    await job.wait_for("wait", str, timeout="1s")
            case "letter":
                await job.step("wait", count, "repair")
        return kind

    return app


async def run_until(app, mq, check, only=None):
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(app.run(mq, stop=stop, only=only))
        await eventually(check)
        stop.set()


@pytest.mark.parametrize("move", MOVES)
async def test_flows_continue_in_another_cluster(move, tmp_path):
    runs, broken = Counter(), {"repair"}
    app = app_with_flow(runs, broken)
    flow, child = app.functions["flow"], app.functions["child"]

    async def all_have(mq, *states):
        return all([(await mq.job(id_).status()).state in states for id_ in ids.values()])

    with Processes(tmp_path, nodes=1, has_gateway=False) as processes:
        await asyncio.to_thread(processes.start)
        async with corgi.connect(processes.cluster.native, request_timeout=PATIENCE_S) as mq:
            await app.run(mq, until_idle=True)
            await mq.queues.pause(child.topic, group="workers", key="held")
            ids = {kind: (await mq.submit(flow.topic, flow.message(kind).value)).id for kind in KINDS}
            await run_until(app, mq, lambda: all_have(mq, "waiting", "dead", "succeeded"), only=["flow"])
            await run_until(app, mq, lambda: runs["ended child runs"], only=["child"])
            assert await mq.job(ids["sent value"]).send("wait", "sent value")
        await asyncio.to_thread(getattr(processes, move.replace(" ", "_")), None)
        async with corgi.connect(processes.cluster.native, request_timeout=PATIENCE_S) as mq:
            broken.clear()
            await mq.dead_letters(flow.topic, group="workers").retry()
            await mq.queues.resume(child.topic, group="workers", key="held")
            assert await mq.job(ids["value"]).send("wait", "value")
            await run_until(app, mq, lambda: all_have(mq, "succeeded"))
    once = [f"{kind} begins" for kind in KINDS] + ["child runs", "ended child runs"]
    assert runs == dict.fromkeys(once, 1) | {"repair": 2}
