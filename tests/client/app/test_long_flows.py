"""Flows that last: mailboxes, dates, continuing as new, and patches."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa
from app_support import app_of, steps_of, until_state, working

import corgi
from corgi.base.jobs import flows
from corgi.cli.jobs.app_patches import patches_of
from corgi.contrib.sqlalchemy import StoredOutbox, stored_outbox_table
from corgi.testing.plugin import corgi_embedded
from results_support import error_of, failure_of

__all__ = ["corgi_embedded"]
pytestmark = pytest.mark.long
DAY_S = 86_400


async def now(app):
    return datetime.fromtimestamp((await app.client())._shell.wall(), UTC)


async def collect(job: corgi.Context) -> list[int]:
    values = []
    async for value in job.receive("numbers", int):
        if value < 0:
            break
        values.append(value)
    return values


@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_mailbox_has_each_value_once_and_in_order(virtual_cluster):
    app = app_of(virtual_cluster)
    flow, mq = app.job()(collect), await app.client()
    job = await flow.submit()
    assert all([await job.send("numbers", value) for value in (1, 1, "unfit", 2)])
    async with working(app):
        await until_state(job, "waiting")
        assert await job.send("numbers", 3, dedup_id="event")
        virtual_cluster.nodes.kill((await mq.topics.describe(flow.topic)).partitions[0].leader)
        assert await job.send("numbers", 4, dedup_id="event")
        assert all([await job.send("numbers", value) for value in (3, 3, -1)])
        assert await job.result() == [1, 1, 2, 3, 3, 3]
    assert await job.send("numbers", 3, dedup_id="event")
    assert not await job.send("numbers", 3)
    assert [step.state for step in (await job.status()).steps] == ["set_aside", *["succeeded"] * 7]


async def test_mailbox_is_awaited_again_after_a_timeout_and_ends_at_its_time(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def listen(end: datetime, job: corgi.Context) -> list[list[int]]:
        first = [one async for one in job.receive("numbers", int, timeout="10s")]
        await job.sleep("busy", "20s")
        second = [one async for one in job.receive("numbers", int, until=end)]
        await job.sleep("replay", "1m")
        return [first, second]

    async with working(app):
        job = await listen.submit(await now(app) + timedelta(seconds=60))
        for value, pause_s in ((1, 20), (2, 20), (3, 30)):
            assert await job.send("numbers", value)
            await asyncio.sleep(pause_s)
        assert not await job.send("numbers", 4)
        assert await job.result("2m") == [[1], [2, 3]]


async def test_mailbox_in_a_race_loses_no_value(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def listen(job: corgi.Context) -> list[int]:
        values, numbers = [], job.receive("numbers", int)
        for turn in range(12):
            won, value = await job.race(f"{turn}", number=anext(numbers), tick=job.sleep(f"tick {turn}", "1s"))
            values += [value] if won == "number" else []
        return values

    async with working(app):
        job = await listen.submit()
        for value in range(4):
            assert await job.send("numbers", value)
            await asyncio.sleep(1.001 * (value % 3))
        assert await job.result() == [0, 1, 2, 3]


async def test_values_beyond_the_limit_are_refused(virtual_cluster, monkeypatch):
    monkeypatch.setattr(flows, "SENT_MAX", 3)
    job = await app_of(virtual_cluster).job()(collect).submit()
    assert all([await job.send("numbers", 1) for _ in range(3)])
    assert (await error_of(job.send("numbers", 1))).code == "too-many-steps"
    assert (await error_of(job.send("numbers", 1, dedup_id=""))).code == "invalid-argument"


async def test_flow_sleeps_for_years(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def remind(at: datetime, job: corgi.Context) -> None:
        await job.sleep_until("date", at)

    async with working(app):
        start = await now(app)
        assert "five years" in (await failure_of(await remind.submit(start + timedelta(days=1900)))).error
        assert "time zone" in (await failure_of(await remind.submit(start.replace(tzinfo=None)))).error
        await (await remind.submit(start - timedelta(days=1))).result()
        job = await remind.submit(start + timedelta(days=1800))
        for days in (29, 31, 1739):
            await until_state(job, "waiting")
            virtual_cluster.leap(days * DAY_S)
            await asyncio.sleep(5)
        [step] = (await until_state(job, "waiting")).steps
        assert timedelta(0) <= step.due - start - timedelta(days=1800) < timedelta(seconds=1)
        virtual_cluster.leap(DAY_S)
        await job.result()


@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_continued_flow_keeps_its_name_and_its_unread_values(virtual_cluster):
    app, keys, charged = app_of(virtual_cluster), set(), []

    @app.job()
    async def charge(month: int) -> None:
        charged.append(month)

    @app.job(continues=True)
    async def subscription(seen: list[int], job: corgi.Context) -> list[int]:
        keys.add(job.idempotency_key("charge"))
        await job.call("charge", charge, len(seen))
        if (value := await anext(job.receive("numbers", int))) < 0:
            return seen
        return await job.continue_as_new([*seen, value])

    job, mq = await subscription.submit([], name="ada"), await app.client()
    async with working(app):
        for value in range(20):
            assert await subscription.named("ada").send("numbers", value, dedup_id=f"{value}")
            assert await subscription.named("ada").send("numbers", 99, dedup_id=f"{value // 2}")
            await asyncio.sleep(0.003 * value)
            if value == 10:
                virtual_cluster.nodes.kill((await mq.topics.describe(subscription.topic)).partitions[0].leader)
        await job.send("numbers", -1)
        assert await job.result() == list(range(20))
    assert (sorted(set(charged)), len(keys)) == (list(range(21)), 21)
    assert sorted(await steps_of(job)) == ["charge", "numbers #1"]


async def test_flow_continues_only_if_declared(virtual_cluster):
    async def count(number: int, job: corgi.Context) -> None:
        await job.sleep("pause", "10s")
        await job.continue_as_new(number + 1)

    old, new = app_of(virtual_cluster), app_of(virtual_cluster)
    old.job(continues=True)(count)
    new.job()(count)
    async with working(old):
        job = await old.functions["count"].submit(0)
        await asyncio.sleep(15)
    async with working(new):
        assert "lacks continues=True" in (await failure_of(job)).error
        assert "continues=True" in (await failure_of(await new.functions["count"].submit(0))).error


async def test_patch_is_taken_by_the_flows_that_have_not_passed_it(virtual_cluster):
    app, is_deployed = app_of(virtual_cluster), []

    @app.job()
    async def onboard(job: corgi.Context) -> list[bool]:
        await job.wait_for("first", int, timeout=None)
        paths = [bool(is_deployed) and await job.patched("welcome")]
        await job.wait_for("second", int, timeout=None)
        await job.sleep("replay", "1s")
        return [*paths, await job.patched("welcome")]

    async def needs():
        return [(one.name, one.old, one.undecided) for one in await patches_of(await app.client(), app)]

    async with working(app):
        passed, before = await onboard.submit(), await onboard.submit()
        await passed.send("first", 1)
        await asyncio.sleep(5)
        is_deployed.append(True)
        assert await needs() == [("welcome", 0, 2)]
        await before.send("first", 1)
        await asyncio.sleep(1)
        await until_state(await onboard.submit(), "waiting")
        assert await needs() == [("welcome", 0, 2)]
        await passed.send("second", 1)
        await asyncio.sleep(0.5)
        assert await needs() == [("welcome", 1, 1)]
        for job, is_new in ((passed, False), (before, True), (await onboard.submit(), True)):
            await job.send("first", 1)
            await job.send("second", 1)
            assert await job.result() == [is_new, is_new]
            assert (await steps_of(job))["welcome"] == ("new" if is_new else "old")
        assert await needs() == [("welcome", 0, 1)]


async def test_check_counts_a_flow_that_an_old_worker_has_begun_after_the_patch_was_met(virtual_cluster):
    old, new = app_of(virtual_cluster), app_of(virtual_cluster)

    @old.job("onboard")
    async def before(job: corgi.Context) -> bool:
        await job.wait_for("signed", int, timeout=None)
        return False

    @new.job("onboard")
    async def after(job: corgi.Context) -> bool:
        is_new = await job.patched("welcome")
        await job.wait_for("signed", int, timeout=None)
        return is_new

    async with working(new):
        await until_state(await after.submit(), "waiting")
    await asyncio.sleep(1)
    async with working(old):
        await until_state(late := await before.submit(), "waiting")
    [patch] = await patches_of(await new.client(), new)
    assert (patch.old, patch.undecided, patch.undecided_since_ms is None) == (0, 1, False)
    async with working(new):
        await late.send("signed", 1)
        assert await late.result() is False
    [patch] = await patches_of(await new.client(), new)
    assert (patch.old, patch.undecided, patch.undecided_since_ms) == (0, 0, None)


async def test_new_patch_keeps_the_winner_of_two_branches(virtual_cluster):
    app, is_deployed = app_of(virtual_cluster), []

    @app.job()
    async def onboard(job: corgi.Context) -> list[str]:
        order = []

        async def branch(name, duration):
            if is_deployed and name == "first":
                assert not await job.patched("welcome")
            await job.sleep(name, duration)
            order.append(name)

        await asyncio.gather(branch("first", "1s"), branch("second", "2s"))
        await job.wait_for("end", int, timeout=None)
        return order

    async with working(app):
        job = await onboard.submit()
        await asyncio.sleep(5)
        is_deployed.append(True)
        await job.send("end", 1)
        assert await job.result() == ["first", "second"]


def shop_of(cluster, version, effects):
    """Version 1 pays by card, 2 has a patch for wallets, and 3 has removed the patch."""
    app = app_of(cluster)

    @app.job()
    async def buy(job: corgi.Context) -> None:
        async def act(name: str) -> None:
            effects.append(name)

        async def undo(name: str) -> None:
            effects.append(f"undo {name}")

        async with job.saga() as saga:
            if version == 1 or (version == 2 and not await job.patched("wallets")):
                await saga.step("card", act, "card", undo=undo)
            else:
                await job.sleep("check", "1s")
                await saga.step("wallet", act, "wallet", undo=undo)
            await job.wait_for("shipped", bool, timeout=None)

    return app


async def paid_by_wallet(cluster, effects):
    async with working(app := shop_of(cluster, 2, effects)):
        job = await app.functions["buy"].submit()
        await asyncio.sleep(5)
    assert effects == ["wallet"]
    return job


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_worker_without_the_patch_leaves_a_patched_flow_to_newer_ones(virtual_cluster, is_cancelled):
    job = await paid_by_wallet(virtual_cluster, effects := [])
    async with working(shop_of(virtual_cluster, 1, effects)):
        await (job.cancel() if is_cancelled else job.send("shipped", True))
        await asyncio.sleep(30)
    assert effects == ["wallet"]
    async with working(shop_of(virtual_cluster, 2, effects)):
        await until_state(job, "cancelled" if is_cancelled else "succeeded")
    assert effects == ["wallet", "undo wallet"][: 1 + is_cancelled]


async def test_worker_that_has_removed_the_patch_continues_at_once(virtual_cluster):
    job = await paid_by_wallet(virtual_cluster, effects := [])
    async with working(shop_of(virtual_cluster, 3, effects)):
        await job.send("shipped", True)
        await job.result(timeout=1)
    assert effects == ["wallet"]


async def test_plain_function_has_them_all(corgi_embedded):
    app = corgi.App("shop")

    @app.job(continues=True)
    def total(values: list[int], job: corgi.Context) -> list[int]:
        job.sync.sleep_until("past", datetime(2000, 1, 1, tzinfo=UTC))
        if job.sync.patched("limit") and len(values) == 3:
            return values
        for value in job.sync.receive("numbers", int):
            job.sync.continue_as_new([*values, value])
        return []

    async with working(app):
        job = await total.submit([])
        assert all([await job.send("numbers", value) for value in range(3)])
        assert await job.result() == [0, 1, 2]


async def test_continued_flow_is_judged_by_its_latest_argument(virtual_cluster):
    old, new = app_of(virtual_cluster), app_of(virtual_cluster)

    @old.job("plan", continues=True)
    async def first(plan: int | str, job: corgi.Context) -> str:
        await job.sleep("month", "10s")
        return await job.continue_as_new("basic")

    @new.job("plan", continues=True)
    async def second(plan: str, job: corgi.Context) -> str:
        return plan

    async with working(old):
        job = await first.submit(1)
        await asyncio.sleep(15)
    async with working(new):
        assert await job.result() == "basic"


async def test_worker_without_a_patch_does_not_take_the_other_path(virtual_cluster):
    app, code, charges = app_of(virtual_cluster), ["patched"], []

    @app.job()
    async def pay(job: corgi.Context) -> None:
        is_new = code == ["cleaned"] or (code == ["patched"] and await job.patched("bank"))
        await job.step("new" if is_new else "old", charges.append, is_new, returns=None)
        await job.wait_for("go", int, timeout=None)
        await job.step("receipt", charges.append, "receipt", returns=None)

    async with working(app):
        await until_state(job := await pay.submit(), "waiting")
        code[0] = "old"
        virtual_cluster.leap(2 * DAY_S)
        await job.send("go", 1)
        await until_state(job, "retrying")
        code[0] = "cleaned"
        await job.result()
    assert charges == [True, "receipt"]


async def test_removed_step_does_not_decide_a_later_patch(virtual_cluster):
    app, is_deployed = app_of(virtual_cluster), []

    @app.job()
    async def onboard(job: corgi.Context) -> bool:
        if not is_deployed:
            await job.sleep("removed", 0)
        await job.wait_for("go", int, timeout=None)
        return await job.patched("welcome")

    async with working(app):
        job = await onboard.submit()
        await asyncio.sleep(5)
        is_deployed.append(True)
        await job.send("go", 1)
        assert await job.result()


async def test_value_between_two_lives_is_accepted(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job(continues=True)
    async def subscription(end: datetime, job: corgi.Context) -> int:
        async for value in job.receive("changes", int, until=end):
            return value
        return await job.continue_as_new(end + timedelta(days=30))

    async with working(app):
        await until_state(job := await subscription.submit(await now(app) + timedelta(seconds=10)), "waiting")
    await asyncio.sleep(20)
    assert await job.send("changes", 7)
    async with working(app):
        assert await job.result() == 7


async def test_refused_value_in_the_outbox_does_not_hold_the_clock(corgi_embedded, tmp_path):
    engine, metadata = sa.create_engine(f"sqlite:///{tmp_path}/shop.db"), sa.MetaData()
    table = stored_outbox_table(metadata, "unsent")
    metadata.create_all(engine)
    outbox = StoredOutbox(engine, table, producer="shop", servers=corgi_embedded.servers)
    app = corgi.App("shop", outbox=outbox)

    @app.job()
    async def order(job: corgi.Context) -> None:
        with suppress(corgi.WaitTimeoutError):
            await job.wait_for("approval", bool, timeout="1h")
        await job.sleep("delivery", "1d")

    job = await order.submit(name="late")
    await corgi_embedded.advance(app, "2h")
    with outbox:
        with engine.begin() as connection:
            order.sync.named("late").send_in(connection, "approval", True)
        await corgi_embedded.advance(app, "2d")
    engine.dispose()
    assert (await job.status()).state == "succeeded"


async def test_sleep_with_the_name_of_a_mailbox_leaves_it_open(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def listen(job: corgi.Context) -> list[int]:
        early = [one async for one in job.receive("numbers", int, timeout="1s")]
        await job.sleep("numbers", "1s")
        await job.sleep("busy", "10s")
        return [*early, await anext(job.receive("numbers", int))]

    async with working(app):
        job = await listen.submit()
        await asyncio.sleep(5)
        assert await job.send("numbers", 7)
        assert await job.result() == [7]
