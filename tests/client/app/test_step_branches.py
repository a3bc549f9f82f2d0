"""Steps under asyncio's timeouts, task groups and ``gather``, on a virtual cluster."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest
from app_support import app_of, until_state, working

import corgi
from results_support import failure_of

pytestmark = pytest.mark.long


async def same(number: int) -> int:
    return number


@pytest.mark.parametrize("position", ["first", "later"])
async def test_step_can_be_tried_again_after_a_timeout_around_it(virtual_cluster, position):
    app, runs = app_of(virtual_cluster), []

    async def work() -> int:
        runs.append(1)
        return len(runs)

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> int:
        if position == "later":
            await job.step("before", same, 0)
        with suppress(TimeoutError):
            async with asyncio.timeout(0):  # while the journal is read, or the value is stored
                await job.step("work", work)
        return await job.step("work", work)

    job = await flow.submit()
    await app.run(until_idle=True)
    assert await job.result() == 1
    assert runs == [1]


@pytest.mark.parametrize("cause", ["child", "step", "mistake"])
async def test_final_error_is_final_in_nested_task_groups(virtual_cluster, cause):
    app = app_of(virtual_cluster)

    async def fail() -> None:
        raise corgi.FinalError("no stock")

    child = app.job()(fail)

    @app.job(attempts=3)
    async def flow(job: corgi.Context) -> None:
        async def branch():
            async with asyncio.TaskGroup() as inner:
                if cause == "child":
                    inner.create_task(job.call("child", child))
                else:
                    inner.create_task(job.step("step", fail) if cause == "step" else job.sleep("nap", "1900d"))

        async with asyncio.TaskGroup() as outer:
            outer.create_task(branch())

    job = await flow.submit()
    assert (await app.run(until_idle=True)).retried == 0
    assert ("five years" if cause == "mistake" else "no stock") in (await failure_of(job)).error


@pytest.mark.parametrize("style", ["gather", "task group"])
@pytest.mark.parametrize("gap_s", [0, 5])
async def test_one_retry_repeats_the_failed_calls_of_all_branches(virtual_cluster, style, gap_s):
    app, runs, broken = app_of(virtual_cluster), Counter(), {0, 1, 2, 9}

    @app.job()
    async def child(number: int) -> int:
        runs[number] += 1
        await asyncio.sleep(1 + number * gap_s)
        if number in broken:
            raise corgi.FinalError("broken")
        return number

    @app.job()
    async def flow(job: corgi.Context) -> list[int]:
        await asyncio.gather(job.call("handled", child, 9), return_exceptions=True)
        calls = [job.call(f"child-{number}", child, number) for number in range(4)]
        if style == "gather":
            return await asyncio.gather(*calls)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(call) for call in calls]
        return [task.result() for task in tasks]

    job, mq = await flow.submit(), await app.client()
    async with working(app):
        await asyncio.sleep(80)
        assert (await job.status()).state == "dead"
        broken.clear()
        await mq.dead_letters(flow.topic, group="workers").retry()
        await asyncio.sleep(20)
        assert await job.result() == [0, 1, 2, 3]
    assert runs == {9: 1, 0: 2, 1: 2, 2: 2, 3: 1}


async def test_one_retry_starts_the_waits_of_all_branches_again(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def flow(job: corgi.Context) -> list[int]:
        return await asyncio.gather(*[job.wait_for(name, int, timeout="10s") for name in "abc"])

    job, mq = await flow.submit(), await app.client()
    async with working(app):
        await failure_of(job)
        await mq.dead_letters(flow.topic, group="workers").retry()
        await until_state(job, "waiting")
        for number, name in enumerate("abc"):
            await job.send(name, number)
        assert await job.result() == [0, 1, 2]


async def test_retry_keeps_a_failure_that_another_branch_has_acted_on(virtual_cluster):
    app, runs = app_of(virtual_cluster), Counter()

    @app.job()
    async def child(name: str) -> int:
        runs[name] += 1
        if runs[name] == 1:
            raise corgi.FinalError("broken")
        return 1

    @app.job()
    async def flow(job: corgi.Context) -> list[int]:
        async def with_fallback():
            try:
                return await job.call("caught", child, "caught")
            except corgi.JobFailed:
                return await job.step("fallback", same, 2)

        async def later():
            await job.sleep("nap", "5s")
            return await job.call("fatal", child, "fatal")

        return await asyncio.gather(later(), with_fallback())

    job, mq = await flow.submit(), await app.client()
    await app.run(until_idle=True)
    await mq.dead_letters(flow.topic, group="workers").retry()
    await app.run(until_idle=True)
    assert await job.result() == [1, 2]
    assert runs == {"caught": 1, "fatal": 2}


async def test_stored_winner_of_a_race_outlasts_a_late_value(virtual_cluster):
    app, winners = app_of(virtual_cluster), set()

    async def first_done(tasks) -> str:
        return next(name for name, task in tasks.items() if task.done())

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> None:
        tasks = {name: asyncio.create_task(job.wait_for(name, str, timeout="7d")) for name in ("approve", "reject")}
        await asyncio.wait(tasks.values(), return_when=asyncio.FIRST_COMPLETED)
        winner = await job.step("winner", first_done, tasks)
        editor = await tasks.pop(winner)
        for loser in tasks.values():
            loser.cancel()
        winners.add((winner, editor))
        await job.sleep("later", "20s")

    job = await flow.submit()
    async with working(app):
        for name, editor in (("reject", "ada"), ("approve", "bob")):
            await asyncio.sleep(5)
            await job.send(name, editor)
        await job.result()
    assert winners == {("reject", "ada")}


async def test_branch_that_is_busy_outside_a_step_finishes_before_the_wait(virtual_cluster):
    app, asked = app_of(virtual_cluster), []

    async def ask() -> None:
        await asyncio.sleep(5)
        asked.append("approval")

    @app.job()
    async def flow(job: corgi.Context) -> None:
        await asyncio.gather(job.wait_for("approval", str, timeout="1h"), ask())

    job = await flow.submit()
    async with working(app):
        await until_state(job, "waiting")
        await asyncio.sleep(30)
    assert asked == ["approval"]


async def test_retry_of_a_letter_keeps_a_failure_that_another_branch_has_caught(virtual_cluster):
    app, runs, broken = app_of(virtual_cluster), Counter(), {0, 1}

    @app.job()
    async def child(number: int) -> int:
        runs[number] += 1
        await asyncio.sleep(1 + 5 * number)
        if number in broken:
            raise corgi.FinalError("broken")
        return number

    @app.job()
    async def flow(job: corgi.Context) -> None:
        async def optional():
            with suppress(corgi.JobFailed):
                await job.call("optional", child, 0)

        await asyncio.gather(optional(), job.call("required", child, 1))

    job, mq = await flow.submit(), await app.client()
    async with working(app):
        await asyncio.sleep(40)
        assert (await job.status()).state == "dead"
        broken.clear()
        await mq.dead_letters(flow.topic, group="workers").retry()
        await asyncio.sleep(20)
        assert (await job.status()).state == "succeeded"
    assert runs == {0: 1, 1: 2}


@pytest.mark.parametrize("count", [1, 60])
async def test_flows_that_stay_hold_no_slot_and_no_timeout(virtual_cluster, count):
    app, running, starts = app_of(virtual_cluster, concurrency=1), [], []

    async def work() -> None:
        running.append(1)
        await asyncio.sleep(0.1)
        assert len(running) == 1
        running.clear()

    @app.job(attempts=1)
    async def child() -> None:
        await asyncio.sleep(0.3)
        await work()

    @app.job(attempts=1, timeout="2s")
    async def flow(job: corgi.Context) -> None:
        starts.append(1)
        heartbeat = asyncio.create_task(asyncio.sleep(3600))
        await asyncio.gather(job.call("child", child), job.sleep("nap", "10s"))
        await job.step("work", work)
        heartbeat.cancel()

    jobs = [await flow.submit() for _ in range(count)]
    async with working(app):
        await asyncio.gather(*[job.result("5m") for job in jobs])
    assert len(starts) == count


async def test_flow_that_stays_leaves_at_once_when_its_worker_stops(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> str:
        _, approval = await job.race("race", busy=asyncio.sleep(3600), sent=job.wait_for("approval", str, timeout=None))
        return approval

    job = await flow.submit()
    async with working(app):
        await until_state(job, "waiting")
        began = virtual_cluster.now
    assert virtual_cluster.now - began < 1
    async with working(app):
        await asyncio.sleep(50)
        await job.send("approval", "ada")
        assert await job.result("1s") == "ada"


async def test_flows_past_the_limit_of_those_that_stay_are_postponed(virtual_cluster, monkeypatch):
    monkeypatch.setattr("corgi.client.consume.handlers.slots.LENT_MAX", 2)
    app, staying = app_of(virtual_cluster), set()

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> None:
        staying.add(job.id)
        try:
            await job.race("race", busy=asyncio.sleep(3600), sent=job.wait_for("approval", str, timeout=None))
        finally:
            staying.remove(job.id)

    jobs = [await flow.submit() for _ in range(5)]
    async with working(app):
        await asyncio.sleep(5)
        assert len(staying) == 2
        for job in jobs:
            await job.send("approval", "ada")
            await job.result("1s")


SHAPES = {
    "gather": (asyncio.gather, True),
    "wait_for": (lambda branch: asyncio.wait_for(branch, 100), False),
    "gather with a future": (lambda branch: asyncio.gather(branch, asyncio.shield(asyncio.sleep(8))), False),
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_flow_is_suspended_only_if_nothing_else_can_continue_it(virtual_cluster, shape):
    app, starts, (join, is_suspended) = app_of(virtual_cluster), [], SHAPES[shape]

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> None:
        starts.append(1)
        await join(job.sleep("nap", "5s"))

    job = await flow.submit()
    async with working(app):
        await job.result()
    assert len(starts) == 1 + is_suspended


async def test_timeout_around_a_wait_ends_it_once(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> list[str]:
        answers = []
        while "ada" not in answers:
            try:
                async with asyncio.timeout(20):
                    answers.append(await job.wait_for("approval", str, timeout=None))
            except TimeoutError:
                answers.append("late")
        await job.sleep("later", "1s")
        return answers

    job = await flow.submit()
    async with working(app):
        await asyncio.sleep(50)
        assert await job.send("approval", "ada")
        assert await job.result("3s") == ["late", "late", "ada"]


async def test_replay_lets_only_the_timeouts_of_the_first_run_end(virtual_cluster):
    app, paths = app_of(virtual_cluster), set()

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> None:
        async def limited(name, before_s, limit_s):
            await job.sleep(f"before {name}", before_s)
            with suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    return await job.wait_for(name, str, timeout=None)

        async def impatient():
            sleeping = asyncio.create_task(job.sleep("nap", 100))
            done, _ = await asyncio.wait([sleeping], timeout=80)
            await job.step("reminder" if not done else "bonus", same, 1)
            await sleeping
            return bool(done)

        paths.add(tuple(await asyncio.gather(limited("late", 0, 60), limited("sent", 55, 40), impatient())))
        await job.sleep("later", "1s")

    job = await flow.submit()
    async with working(app):
        await asyncio.sleep(90)
        await job.send("sent", "ada")
        await job.result("10m")
    assert paths == {(None, "ada", False)}


@pytest.mark.parametrize(("sent_s", "winner"), [(5, "paid"), (15, "late")])
async def test_race_is_decided_by_time_while_no_worker_runs(virtual_cluster, sent_s, winner):
    app = app_of(virtual_cluster)

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> str:
        sleeps = {"later": job.sleep("later", "12s"), "late": job.sleep("late", "10s")}
        return (await job.race("race", paid=job.wait_for("paid", str, timeout=None), **sleeps))[0]

    job = await flow.submit()
    async with working(app):
        await until_state(job, "waiting")
    await asyncio.sleep(sent_s)
    await job.send("paid", "ada")
    await asyncio.sleep(20)
    async with working(app):
        assert await job.result() == winner


async def test_functions_timeout_continues_after_its_last_wait_is_cancelled(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job(attempts=1, timeout="3s")
    async def flow(job: corgi.Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(job.sleep("nap", "1d"), 1)
        await asyncio.sleep(20)

    job = await flow.submit()
    async with working(app):
        assert "handler-timeout" in (await failure_of(job)).error


async def test_deploy_can_remove_and_reorder_the_steps_of_branches(virtual_cluster):
    app, names, runs = app_of(virtual_cluster), ["a", "b", "c", "d"], []

    async def work(name: str) -> str:
        runs.append(name)
        return name

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> list[str]:
        async def in_order():
            return [await job.step(name, work, name) for name in names]

        values, _ = await asyncio.gather(in_order(), job.sleep("nap", "5s"))
        return values

    job = await flow.submit()
    async with working(app):
        await until_state(job, "waiting")
        names[:] = ["d", "new", "b", "c"]
        assert await job.result("10s") == names
    assert runs == ["a", "b", "c", "d", "new"]
