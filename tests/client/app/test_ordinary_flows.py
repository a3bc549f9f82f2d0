"""Flows that use ordinary Python around their steps, and operators who intervene at awkward moments."""

import asyncio
from contextvars import ContextVar

import pytest
from app_support import app_of, until_state, working

import corgi
from corgi.testing.plugin import corgi_embedded
from results_support import failure_of
from waiting import eventually

__all__ = ["corgi_embedded"]
pytestmark = pytest.mark.long


async def retry(app, function):
    await (await app.client()).dead_letters(function.topic, group="workers").retry()


async def test_replay_keeps_the_order_of_as_completed(virtual_cluster):
    app, orders = app_of(virtual_cluster), []

    @app.job()
    async def child(seconds: int) -> int:
        await asyncio.sleep(seconds)
        return seconds

    @app.job()
    async def flow(job: corgi.Context) -> None:
        calls = [job.call(f"child {seconds}", child, seconds) for seconds in (6, 2, 4)]
        orders.append([await call for call in asyncio.as_completed(calls)])
        await job.sleep("replay", "1m")

    job = await flow.submit()
    async with working(app):
        await job.result("10m")
    assert orders == [[2, 4, 6]] * 2


async def test_replay_does_not_see_changes_to_the_value_of_a_step(virtual_cluster):
    app = app_of(virtual_cluster)

    async def load() -> list[int]:
        return [0]

    @app.job()
    async def flow(job: corgi.Context) -> list[int]:
        turns = await job.step("load", load)
        for turn in (1, 2):
            turns.append(turn)
            await job.sleep(f"replay {turn}", "20s")
        return turns

    job = await flow.submit()
    async with working(app):
        assert await job.result("10m") == [0, 1, 2]


async def test_steps_see_the_context_variables_of_their_branch(virtual_cluster):
    app, branch_name = app_of(virtual_cluster), ContextVar("branch_name")

    async def read_name() -> str:
        return branch_name.get()

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> list[str]:
        async def branch(name: str) -> str:
            branch_name.set(name)
            await job.sleep(f"wait {name}", "20s")
            return await job.step(name, read_name)

        (_, first), second = await asyncio.gather(job.race("race", only=branch("a")), branch("b"))
        return [first, second]

    job = await flow.submit()
    async with working(app):
        assert await job.result("10m") == ["a", "b"]


async def test_step_in_a_finally_block_runs_only_after_the_wait(virtual_cluster):
    app, events = app_of(virtual_cluster), []

    async def unlock() -> None:
        events.append("unlock")

    @app.job()
    async def flow(job: corgi.Context) -> None:
        try:
            await job.sleep("nap", "1m")
            events.append("awake")
        finally:
            await job.step("unlock", unlock)

    job = await flow.submit()
    async with working(app):
        await job.result("10m")
    assert events == ["awake", "unlock"]


@pytest.mark.parametrize("delay_s", [0.005, 0.025])
async def test_flow_that_keeps_continuing_can_be_cancelled(virtual_cluster, delay_s):
    app, lives = app_of(virtual_cluster), []

    @app.job(continues=True)
    async def flow(job: corgi.Context) -> None:
        lives.append(job.id)
        await asyncio.sleep(0.02)
        await job.continue_as_new()

    job = await flow.submit()
    async with working(app):
        await eventually(lambda: len(lives) > 1)
        await asyncio.sleep(delay_s)
        assert await job.cancel()
        assert (await failure_of(job)).state == "cancelled"
        count = len(lives)
        await asyncio.sleep(5)
    assert len(lives) == count


async def test_retried_flow_waits_for_the_open_flow_of_its_key(virtual_cluster):
    app, broken, closed = app_of(virtual_cluster), {"first"}, []

    @app.job()
    async def pay_run(name: str, job: corgi.Context) -> None:
        if name in broken:
            raise corgi.FinalError("the bank is closed")
        if name == "second":
            await job.wait_for("approval", str, timeout="1h")
        closed.append(name)

    first, second = [await pay_run.submit(name, key="company") for name in ("first", "second")]
    async with working(app):
        await failure_of(first)
        await until_state(second, "waiting")
        broken.clear()
        await retry(app, pay_run)
        await asyncio.sleep(5)
        await second.send("approval", "ada")
        await asyncio.gather(first.result(), second.result())
    assert closed == ["second", "first"]


async def test_generator_is_refused_as_the_work_of_a_step(corgi_embedded):
    app = corgi.App("shop")

    def charge():
        yield

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> None:
        await job.step("charge", charge, returns=None)

    job = await flow.submit()
    await corgi_embedded.run_until_idle(app)
    assert "generator" in (await failure_of(job)).error


async def test_plain_function_runs_a_coroutine_as_a_step(corgi_embedded):
    app = corgi.App("shop")

    async def charge() -> str:
        await asyncio.sleep(0)
        return "charged"

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> str:
        return job.sync.step("charge", charge)

    job = await flow.submit()
    await corgi_embedded.run_until_idle(app)
    assert await job.result() == "charged"
