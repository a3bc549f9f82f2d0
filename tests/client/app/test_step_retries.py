"""The children of a flow whose dead letter is retried, and values that come after a timeout."""

import asyncio
from collections import Counter, defaultdict

import pytest
from app_support import app_of, steps_of, until_state, working

import corgi
from corgi.client.results import watch
from results_support import failure_of

pytestmark = pytest.mark.long


async def retry(app, function):
    await (await app.client()).dead_letters(function.topic, group="workers").retry()


async def nothing() -> None: ...


@pytest.mark.parametrize("is_nested", [False, True])
async def test_resubmitted_child_keeps_its_idempotency_keys(virtual_cluster, is_nested):
    app, keys = app_of(virtual_cluster), defaultdict(list)

    @app.job()
    async def pay(employee: int, job: corgi.Context) -> None:
        keys[employee].append(job.idempotency_key("transfer"))
        if employee and len(keys[employee]) < 4:
            raise corgi.FinalError("the bank's answer was lost")

    @app.job()
    async def department(employee: int, job: corgi.Context) -> None:
        await job.call("pay", pay, employee, headers=job.message.headers)

    @app.job()
    async def pay_run(job: corgi.Context) -> None:
        await job.call_all("pay", department if is_nested else pay, range(3))

    await pay_run.submit()
    await app.run(until_idle=True)
    for function in (pay_run, pay):  # the second retry runs the first and the resubmitted child again
        await retry(app, function)
        await app.run(until_idle=True)
    assert [len(keys[employee]) for employee in range(3)] == [1, 4, 4]
    assert [len(set(some)) for some in keys.values()] == [1, 1, 1]
    assert len({some[0] for some in keys.values()}) == 3


@pytest.mark.parametrize("duration_s", [0, 100])
@pytest.mark.parametrize("failures", [1, 2])
async def test_retried_flow_waits_for_a_retried_child(virtual_cluster, failures, duration_s):
    app, runs = app_of(virtual_cluster), Counter()

    @app.job()
    async def pay(employee: int) -> int:
        runs[employee] += 1
        if runs[employee] == 2:
            await asyncio.sleep(duration_s)
        if employee and runs[employee] <= failures:
            raise corgi.FinalError("the bank is closed")
        return employee

    async def beside(job: corgi.Context) -> None:
        await job.sleep("pause", "20s")
        await job.step("beside", nothing)

    @app.job()
    async def pay_run(job: corgi.Context) -> list[int]:
        paid, _ = await asyncio.gather(job.call_all("pay", pay, range(2)), beside(job))
        return paid

    job = await pay_run.submit()
    async with working(app):
        await failure_of(job)
    await retry(app, pay)
    await retry(app, pay_run)
    async with working(app):
        await asyncio.sleep(duration_s / 2)
        assert not duration_s or runs[1] == 2
        assert await job.result("10m") == [0, 1]
    assert runs == {0: 1, 1: failures + 1}
    assert (await steps_of(job))["pay"] == "succeeded"


@pytest.mark.parametrize("outage_s", [0, 30])
async def test_flow_that_waits_for_a_retried_child_lists_its_call(virtual_cluster, monkeypatch, outage_s):
    app, runs, attempts = app_of(virtual_cluster), [], []

    @app.job()
    async def pay(job: corgi.Context) -> None:
        runs.append(job.id)
        if len(runs) == 1:
            raise corgi.FinalError("the bank is closed")
        await asyncio.sleep(100)

    @app.job()
    async def pay_run(job: corgi.Context) -> None:
        attempts.append(job.attempt)
        await job.call("pay", pay)

    async def ask_about(shell, topic, *arguments, **options):
        if topic == pay.topic and virtual_cluster.now < recovers_at:
            raise corgi.CorgiError("no-quorum", "the child's partition is down")
        return await original(shell, topic, *arguments, **options)

    job = await pay_run.submit()
    async with working(app):
        await failure_of(job)
        original, recovers_at = watch.ask_about, virtual_cluster.now + outage_s
        monkeypatch.setattr(watch, "ask_about", ask_about)
        await retry(app, pay)
        await retry(app, pay_run)
        await asyncio.sleep(50)
        assert set(attempts) == {1}
        [step] = (await job.status()).steps
        assert (step.kind, step.state) == ("call", "waiting")
        assert [child.id for child in step.children] == runs[:1]
        await job.result("10m")


async def test_cancelled_flow_cancels_a_retried_child(virtual_cluster):
    app, children = app_of(virtual_cluster), []

    @app.job()
    async def pay(job: corgi.Context) -> None:
        children.append(job.id)
        if len(children) == 1:
            raise corgi.FinalError("the bank is closed")
        await asyncio.sleep(60)

    @app.job()
    async def pay_run(job: corgi.Context) -> None:
        await job.call("pay", pay)

    job = await pay_run.submit()
    async with working(app):
        await failure_of(job)
        await retry(app, pay)
        await retry(app, pay_run)
        await until_state(job, "waiting")
        assert await job.cancel()
        await asyncio.sleep(120)
    assert (await pay.job(children[0]).status()).state == "cancelled"


@pytest.mark.parametrize(("sent_s", "outcome", "state"), [(30, "ada", "succeeded"), (90, "expired", "timed_out")])
async def test_timeout_holds_while_no_worker_runs(virtual_cluster, sent_s, outcome, state):
    app = app_of(virtual_cluster)

    @app.job()
    async def approve(job: corgi.Context) -> str:
        try:
            return await job.wait_for("approval", str, timeout="1m")
        except corgi.WaitTimeoutError:
            return "expired"

    job = await approve.submit()
    async with working(app):
        await until_state(job, "waiting")
    await asyncio.sleep(sent_s)
    await job.send("approval", "ada")
    await asyncio.sleep(60)
    async with working(app):
        assert await job.result() == outcome
    assert await steps_of(job) == {"approval": state}
