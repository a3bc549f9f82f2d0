"""Calls and steps that differ between attempts, and sent values that do not fit their waits."""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass

import pytest
from app_support import Order, app_of, steps_of, until_state, working

import corgi
from results_support import failure_of

pytestmark = pytest.mark.long


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("failing", ["", "ada"])
async def test_results_follow_arguments_that_come_in_another_order(virtual_cluster, failing, has_keys):
    """A set has another order in each process, and so may a query without ``ORDER BY``."""
    app, names, paid = app_of(virtual_cluster), ["eve", "ada", "cy", "bob", "cy"], Counter()

    @app.job(partitions=3)
    async def pay(name: str) -> str:
        await asyncio.sleep(1)
        paid[name] += 1
        if name == failing and paid[name] == 1:
            raise corgi.FinalError("the bank is closed")
        return name

    @app.job()
    async def flow(job: corgi.Context) -> list[tuple[str, str]]:
        names.append(names.pop(0))
        results = await job.call_all("pay", pay, [(name, name) for name in names] if has_keys else names)
        return list(zip(names, results, strict=True))

    job = await flow.submit()
    async with working(app):
        if failing:
            await failure_of(job)
            await (await app.client()).dead_letters(flow.topic, group="workers").retry()
        assert await job.result() == [(name, name) for name in names]
    assert paid == Counter([*names, *failing.split()])


async def test_changed_arguments_get_no_results_by_position(virtual_cluster):
    app, attempts = app_of(virtual_cluster), []

    @app.job()
    async def count(order: Order) -> str:
        await asyncio.sleep(1)
        return order.customer

    @app.job()
    async def flow(job: corgi.Context) -> list[str]:
        attempts.append(1)
        orders = [Order("ada", len(attempts)), Order("bob", len(attempts))]
        keys = ["2", "1"] if len(attempts) == 1 else ["1", "2"]
        return await job.call_all("count", count, list(zip(keys, orders, strict=True)))

    job = await flow.submit()
    async with working(app):
        assert "the arguments of the call 'count' differ" in (await failure_of(job)).error
    assert len(attempts) == 2


@pytest.mark.parametrize("kinds", [["step", "call"], ["call", "step"]])
async def test_deploy_that_swaps_a_stored_step_and_a_call_does_not_repeat_it(virtual_cluster, kinds):
    app, paid, deployed = app_of(virtual_cluster), [], kinds[0]

    @app.job()
    async def pay() -> None:
        paid.append(deployed)

    @app.job()
    async def flow(job: corgi.Context) -> None:
        await (job.step("pay", pay, returns=None) if deployed == "step" else job.call("pay", pay))
        await job.wait_for("receipt", str, timeout="7d")

    job = await flow.submit()
    async with working(app):
        await asyncio.sleep(10)
        deployed = kinds[1]
        await job.send("receipt", "")
        assert f"'pay' was stored as a {kinds[0]}" in (await failure_of(job)).error
        deployed = kinds[0]
        await (await app.client()).dead_letters(flow.topic, group="workers").retry()
        await job.result()
    assert paid == kinds[:1]


@pytest.mark.parametrize("when", ["ready", "waiting"])
async def test_value_that_does_not_fit_is_set_aside(virtual_cluster, when):
    app = app_of(virtual_cluster)

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> bool:
        approval = await job.wait_for("approval", bool, timeout="7d")
        await job.sleep("later", "1s")
        return approval

    job = await flow.submit()
    if when == "ready":
        assert await job.send("approval", "yes")
    async with working(app):
        await until_state(job, "waiting")
        assert await job.send("approval", "yes")
        await asyncio.sleep(5)
        *unread, wait = (await job.status()).steps
        assert {(one.state, "bool" in one.error) for one in unread} == {("set_aside", True)}
        assert wait.state == "waiting"
        assert await job.send("approval", True)
        assert await job.result() is True


async def test_value_that_was_received_is_not_set_aside_after_a_deploy(virtual_cluster):
    app, types = app_of(virtual_cluster), [str]

    @app.job()
    async def flow(job: corgi.Context) -> None:
        await job.wait_for("approval", types[-1], timeout=None)
        await job.sleep("later", "20s")

    job = await flow.submit()
    await job.send("approval", "yes")
    async with working(app):
        await until_state(job, "waiting")
        types.append(bool)
        assert "does not fit its type" in (await failure_of(job)).error


@pytest.mark.parametrize("ending", ["timeout", "unnoticed timeout", "race"])
async def test_value_for_a_wait_that_has_ended_is_refused(virtual_cluster, ending):
    app = app_of(virtual_cluster)

    @app.job()
    async def flow(job: corgi.Context) -> None:
        if ending == "race":
            await job.race("race", late=job.wait_for("late", str, timeout=None), deadline=job.sleep("deadline", "10s"))
        else:
            with suppress(TimeoutError):
                await job.wait_for("late", str, timeout="10s")
        await job.sleep("later", "1d")

    job = await flow.submit()
    async with working(app):
        await asyncio.sleep(5 if ending == "unnoticed timeout" else 15)
    await asyncio.sleep(10)
    assert not await job.send("late", "ada")
    assert await job.send("unknown", "ada")
    states = await steps_of(job)
    assert states["late"] == {"timeout": "timed_out", "unnoticed timeout": "waiting", "race": "cancelled"}[ending]
    assert states["unknown"] == "sent"


@pytest.mark.parametrize("cause", ["timeout", "error"])
async def test_dead_flow_accepts_the_value_that_its_retry_needs(virtual_cluster, cause):
    app, errors = app_of(virtual_cluster), [corgi.FinalError("broken")] * (cause == "error")

    @app.job()
    async def flow(job: corgi.Context) -> str:
        if errors:
            raise errors.pop()
        return await job.wait_for("approval", str, timeout="5s")

    job = await flow.submit()
    async with working(app):
        await failure_of(job)
        assert await job.send("approval", "ada")
        await (await app.client()).dead_letters(flow.topic, group="workers").retry()
        assert await job.result() == "ada"


async def test_stored_sleep_and_wait_ignore_their_durations(virtual_cluster):
    app, end = app_of(virtual_cluster), virtual_cluster.now + 10

    @app.job()
    async def flow(job: corgi.Context) -> None:
        with suppress(TimeoutError):
            left_s = end - virtual_cluster.now
            await asyncio.gather(job.sleep("sleep", left_s), job.wait_for("wait", str, timeout=left_s + 5))

    job = await flow.submit()
    async with working(app):
        assert await job.result() is None


async def test_deploy_can_add_a_field_to_the_arguments_of_a_stored_call(virtual_cluster):
    @dataclass
    class InsuredOrder(Order):
        insured: bool = False

    def release(type_, names):
        app = app_of(virtual_cluster)

        @app.job()
        async def customer(order: type_) -> str:
            return order.customer

        @app.job()
        async def flow(job: corgi.Context) -> list[str]:
            customers = await job.call_all("customers", customer, map(type_, names))
            await job.sleep("later", "10s")
            return customers

        return app

    old = release(Order, ["ada", "bob"])
    job = await old.functions["flow"].submit()
    async with working(old):
        await asyncio.sleep(5)
    async with working(release(InsuredOrder, ["bob", "ada"])):
        assert await job.result() == ["bob", "ada"]
