"""A job that drops the coroutine of a step or a submit becomes a dead letter."""

import asyncio
import inspect
from contextlib import suppress
from weakref import WeakSet

import pytest
from app_support import app_of, working

import corgi
from results_support import failure_of


@pytest.fixture
def app(virtual_cluster):
    return app_of(virtual_cluster)


@pytest.fixture
def other(app):
    @app.job()
    async def other() -> int:
        return 1

    return other


async def error_of(app, function):
    async with working(app):
        return (await failure_of(await function.submit())).error


async def test_submit_without_await(app, other):
    @app.job()
    async def forgets() -> None:
        other.submit()

    assert "submit() at " + __file__ in await error_of(app, forgets)
    assert inspect.iscoroutinefunction(other.submit)


async def test_no_step_follows_a_dropped_one(app):
    charged = []

    @app.job()
    async def forgets(job: corgi.Context) -> None:
        job.sleep("cool off", "1d")
        with suppress(Exception):
            await job.step("charge", asyncio.to_thread, charged.append, 1, returns=None)

    assert "never awaited" in await error_of(app, forgets)
    assert charged == []


async def test_saga_stays_open_for_the_corrected_code(app):
    done, forgets = [], True

    async def note(what: str) -> None:
        done.append(what)

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("seat", note, "seat", undo=lambda _: note("undone"))
            if forgets:
                saga.step("pay", note, "pay", undo=note)
            await saga.step("pay", note, "pay", undo=note)

    async with working(app):
        job = await book.submit()
        assert "never awaited" in (await failure_of(job)).error
        forgets = False
        await (await app.client()).dead_letters(book.topic, group="workers").retry()
        await job.result()
    assert done == ["seat", "pay"]


async def test_step_that_drops_a_submit_is_not_stored(app, other):
    async def notify() -> None:
        other.submit()

    @app.job()
    async def forgets(job: corgi.Context) -> None:
        await job.step("notify", notify)

    async with working(app):
        job = await forgets.submit()
        assert "never awaited" in (await failure_of(job)).error
        assert "succeeded" not in [step.state for step in (await job.status()).steps]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_calls_that_are_stored_or_passed_on_are_not_refused(app, other):
    tasks, calls = [], WeakSet()

    async def late(call):
        calls.add(call)
        await asyncio.sleep(10)
        await call

    async def loser(job):
        call = job.call("never", other)
        calls.add(call)
        await job.sleep("long", "1d")
        await call

    @app.job()
    async def right(job: corgi.Context) -> list[int]:
        await job.race("race", loser=loser(job), winner=job.sleep("short", "1s"))
        first, second = job.call("first", other), job.call("second", other)
        calls.update((first, second))
        with suppress(TimeoutError):
            await asyncio.wait_for(late(other.submit()), 1)
        approval = job.wait_for("approval", bool, timeout="1s")
        skipped = job.call("skipped", other)
        with suppress(TimeoutError):
            await approval
            await skipped
        del skipped
        results = [await first, await second]
        last = other.submit()
        tasks.append(asyncio.create_task(last))
        return results

    async with working(app):
        assert await (await right.submit()).result() == [1, 1]
        assert await (await tasks[-1]).result() == 1
    for call in list(calls):  # or Python would warn of them during a later test
        call.close()


@pytest.mark.long
def test_plain_function_needs_sync_or_its_own_loop(corgi_embedded):
    app, paid = corgi.App("shop"), []

    @app.job()
    def other() -> None: ...

    @app.job()
    def submits() -> None:
        [other.submit() for _ in range(1)]

    @app.job()
    def waits(job: corgi.Context) -> None:
        is_approved = job.wait_for("approval", bool, timeout=None)
        if is_approved:
            job.sync.step("pay", paid.append, 1, returns=None)

    @app.job()
    def runs(job: corgi.Context) -> None:
        call = other.submit()
        job.sync.sleep("no time", 0)
        asyncio.run(call)

    *wrong, right = (function.sync.submit() for function in (submits, waits, runs))
    corgi_embedded.run_until_idle_sync(app)
    assert ["use job.sync or FUNCTION.sync" in job.status().error for job in wrong] == [True, True]
    assert (right.status().state, paid) == ("succeeded", [])
