"""Calls and steps that differ between attempts, and sent values that do not fit their waits."""

import asyncio
from collections import Counter

import pytest
from app_support import Order, app_of, until_state, working

import corgi
from results_support import failure_of
from suites.known_issues import expect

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


async def test_changed_arguments_keep_the_results_of_their_positions(virtual_cluster):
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
        assert await job.result() == ["ada", "bob"]
    assert len(attempts) > 1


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


@pytest.mark.known_issue("mistyped-value-cannot-be-replaced")
async def test_value_that_does_not_fit_can_be_sent_again_after_a_retry(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def flow(job: corgi.Context) -> bool:
        return await job.wait_for("approval", bool, timeout="7d")

    job = await flow.submit()
    async with working(app):
        await until_state(job, "waiting")
        await job.send("approval", "yes")
        assert "does not fit its type" in (await failure_of(job)).error
        await (await app.client()).dead_letters(flow.topic, group="workers").retry()
        await asyncio.sleep(5)
        is_accepted = await job.send("approval", True)
    expect(is_accepted, True)
