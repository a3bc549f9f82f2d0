"""The steps of plain functions, and flows under the pytest fixture."""

import asyncio
import threading
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial

import pytest
from app_support import working

import corgi
from corgi.testing.plugin import corgi_embedded
from waiting import PATIENCE_S, eventually, eventually_sync

__all__ = ["corgi_embedded"]
pytestmark = pytest.mark.long
customer = ContextVar("customer")


def double(number: int) -> int:
    return 2 * number


def thread_name() -> str:
    return threading.current_thread().name


@contextmanager
def worker_of(app):
    """Run an app in another thread during the block."""
    stop = threading.Event()

    async def work():
        async with working(app):
            await asyncio.to_thread(stop.wait)

    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(asyncio.run, work())
        try:
            yield
        finally:
            stop.set()
        worker.result()


def until_waiting(function, job):
    eventually_sync(lambda: function.sync.job(job.id).status().state == "waiting")


def states(job):
    status = job.status()
    return status.state, {step.name: step.state for step in status.steps}


def test_plain_function_takes_every_kind_of_step(corgi_embedded):
    app, runs = corgi.App("shop"), Counter()
    child = app.job()(double)

    def once(name: str) -> bool:
        runs[name] += 1
        return threading.current_thread() is runs["thread"]

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> list[int | bool]:
        runs["thread"] = threading.current_thread()
        with suppress(Exception):
            in_own_thread = job.sync.step("a", once, "a")
            job.sync.sleep("nap", "30d")
            results = [job.sync.call("b", child, 1), *job.sync.call_all("c", child, [2, 3])]
            return [in_own_thread, *results, job.sync.wait_for("d", int, timeout=None)]
        return []

    job = flow.sync.submit()
    corgi_embedded.run_until_idle_sync(app, skip_sleeps=False)
    assert states(job) == ("waiting", {"a": "succeeded", "nap": "waiting"})
    corgi_embedded.run_until_idle_sync(app)
    assert states(job) == ("waiting", dict.fromkeys(("a", "nap", "b", "c"), "succeeded") | {"d": "waiting"})
    assert job.send("d", 8)
    corgi_embedded.run_until_idle_sync(app, skip_sleeps=False)
    assert job.result() == [True, 2, 4, 6, 8]
    assert runs["a"] == 1


def test_several_threads_take_steps_at_once(corgi_embedded):
    app, together = corgi.App("shop"), threading.Barrier(2)
    child = app.job()(double)

    def meet() -> int:
        together.wait(60)
        return 1

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> int:
        def branch(number):
            return job.sync.step(f"meet{number}", meet) + job.sync.call(f"child{number}", child, number)

        with ThreadPoolExecutor(2) as pool:
            return sum(pool.map(branch, (1, 2)))

    job = flow.sync.submit()
    corgi_embedded.run_until_idle_sync(app)
    assert job.result() == 8


def test_failed_step_of_a_plain_function_is_listed_and_repeated(corgi_embedded):
    app = corgi.App("shop")

    def fail() -> None:
        raise TimeoutError("too slow")

    @app.job(attempts=2)
    def flow(job: corgi.Context) -> None:
        with suppress(TimeoutError):
            job.sync.step("a", fail)
        job.sync.step("a", fail)

    job = flow.sync.submit()
    assert corgi_embedded.run_until_idle_sync(app).failed == 2
    assert states(job) == ("dead", {"a": "failed"})


async def test_fixture_can_let_a_childs_wait_time_out(corgi_embedded):
    app = corgi.App("shop")

    @app.job()
    async def ask(job: corgi.Context) -> str:
        assert await job.step("thread", thread_name) != thread_name()
        try:
            return await job.wait_for("answer", str, timeout="7d")
        except corgi.WaitTimeoutError:
            return "no answer"

    @app.job()
    async def flow(job: corgi.Context) -> str:
        return await job.call("ask", ask)

    job = await flow.submit()
    await corgi_embedded.run_until_idle(app)
    assert (await job.status()).state == "waiting"
    await corgi_embedded.run_until_idle(app, skip_timeouts=True)
    assert await job.result() == "no answer"


async def test_blocking_step_in_a_coroutine_is_refused(corgi_embedded):
    app = corgi.App("shop")

    @app.job()
    async def flow(job: corgi.Context) -> None:
        job.sync.sleep("nap", "1s")

    job = await flow.submit()
    await corgi_embedded.run_until_idle(app)
    assert "would block the worker" in (await job.status()).error


def test_direct_call_of_a_plain_function():
    app = corgi.App("shop")
    child = app.job()(double)

    @app.job()
    def flow(job: corgi.Context) -> int:
        job.sync.sleep("nap", "1d")
        return job.sync.step("a", double, 1) + job.sync.call("b", child, 2)

    assert flow() == 6


def test_cancelled_plain_function_starts_no_further_step(corgi_embedded):
    app, charged = corgi.App("shop"), []

    @app.job()
    def flow(job: corgi.Context) -> None:
        job.sync.step("first", double, 1)
        flow.sync.job(job.id).cancel()
        eventually_sync(lambda: job.cancelled)
        job.sync.step("charge", charged.append, 1, returns=None)

    job = flow.sync.submit()
    corgi_embedded.run_until_idle_sync(app)
    assert states(job) == ("cancelled", {"first": "succeeded"})
    assert not charged


@pytest.mark.parametrize("has_branch", [False, True])
async def test_cancelled_coroutine_keeps_its_key_until_its_plain_step_returns(corgi_embedded, has_branch):
    app, events, may_return = corgi.App("shop"), [], threading.Event()

    def pay(name: str) -> None:
        events.append(f"{name} begins")
        may_return.wait(PATIENCE_S)
        events.append(f"{name} ends")

    @app.job()
    async def flow(name: str, job: corgi.Context) -> None:
        step = job.step("pay", pay, name)
        await (asyncio.gather(step, asyncio.sleep(PATIENCE_S)) if has_branch and name == "first" else step)

    first, _ = [await flow.submit(name, key="ada") for name in ("first", "second")]
    worker = asyncio.create_task(corgi_embedded.run_until_idle(app))
    await eventually(lambda: events)
    assert await first.cancel()
    await asyncio.sleep(0.5)
    may_return.set()
    await worker
    assert events == ["first begins", "first ends", "second begins", "second ends"]


async def test_plain_steps_of_a_coroutine_do_not_share_asyncios_few_threads(corgi_embedded):
    app, together = corgi.App("shop"), threading.Barrier(40)

    def meet() -> str:
        together.wait(PATIENCE_S)
        return customer.get()

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> set[str]:
        customer.set("ada")
        return set(await asyncio.gather(*[job.step(str(number), meet) for number in range(together.parties)]))

    job = await flow.submit()
    await corgi_embedded.run_until_idle(app)
    assert await job.result() == {"ada"}


def test_thread_of_a_pool_races_without_being_interrupted(corgi_embedded):
    app, starts = corgi.App("shop"), []

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> str:
        starts.append(1)
        pool = ThreadPoolExecutor()
        waits = {pool.submit(job.sync.wait_for, name, str, timeout="1d"): name for name in ("pay", "cancel")}
        pool.shutdown(wait=False)
        [winner] = wait(waits, return_when=FIRST_COMPLETED).done
        until_waiting(flow, job)
        return job.sync.step("winner", waits.get, winner, returns=str)

    job = flow.sync.submit()
    job.send("cancel", "ada")
    with worker_of(app):
        assert job.result(PATIENCE_S) == "cancel"
    assert len(starts) == 1


@pytest.mark.parametrize("is_joined", [True, False])
def test_thread_that_is_busy_before_its_first_step_runs_to_its_end(corgi_embedded, is_joined):
    app, interrupted, pool = corgi.App("shop"), threading.Event(), ThreadPoolExecutor()

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> str:
        def ask():
            interrupted.wait(PATIENCE_S)
            if not (is_joined or is_replay):
                until_waiting(flow, job)
            job.sync.step("ask", flow.sync.job(job.id).send, "approval", "ada", returns=bool)

        is_replay = interrupted.is_set()
        asking = pool.submit(ask)
        try:
            return job.sync.wait_for("approval", str, timeout=None)
        finally:
            interrupted.set()
            wait([asking] * is_joined)

    job = flow.sync.submit()
    with pool, worker_of(app):
        assert job.result(PATIENCE_S) == "ada"


def test_gathered_threads_are_suspended_once_all_wait(corgi_embedded):
    app, asked, suspended = corgi.App("shop"), [], threading.Event()

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> list[int]:
        def busy():
            if not asked:
                until_waiting(flow, job)
            asked.append(job.waiting)
            return job.sync.step("double", double, 2)

        try:
            return job.sync.gather(lambda: job.sync.wait_for("approval", int, timeout=None), busy)
        finally:
            suspended.set()

    job = flow.sync.submit()
    with worker_of(app):
        assert suspended.wait(PATIENCE_S)
        assert states(job)[1] == {"approval": "waiting", "double": "succeeded"}
        job.send("approval", 1)
        assert job.result(PATIENCE_S) == [1, 4]
    assert asked == [False, False]


@pytest.mark.parametrize("style", ["gather", "pool"])
def test_failed_step_in_a_thread_is_retried_unless_its_branch_has_gone_on(corgi_embedded, style):
    app, runs = corgi.App("shop"), Counter()

    def charge(name: str) -> str:
        runs[name] += 1
        if runs[name] == 1 and name != "fine":
            raise ConnectionError(name)
        return "charged"

    @app.job()
    def flow(job: corgi.Context) -> list[str]:
        def branch(name):
            try:
                return job.sync.step(name, charge, name)
            except ConnectionError:
                if name != "caught":
                    raise
                return job.sync.step("release", str, "released", returns=str)

        names = "caught", "flaky", "fine"
        if style == "gather":
            return job.sync.gather(*[partial(branch, name) for name in names])
        with ThreadPoolExecutor(1) as pool:
            return [future.result() for future in [pool.submit(branch, name) for name in names]]

    job = flow.sync.submit()
    corgi_embedded.run_until_idle_sync(app)
    assert job.result() == ["released", "charged", "charged"]
    assert runs == {"caught": 1, "flaky": 2, "fine": 1}


def test_step_that_fails_beside_a_waiting_thread_is_retried(corgi_embedded):
    app, mails = corgi.App("shop"), []

    def ask(job) -> None:
        mails.append(1)
        if len(mails) == 1:
            eventually_sync(lambda: "approval" in states(flow.sync.job(job.id))[1])
            raise ConnectionError
        flow.sync.job(job.id).send("approval", "ada")

    @app.job(attempts=2, backoff="1ms")
    def flow(job: corgi.Context) -> list[str | None]:
        return job.sync.gather(
            lambda: job.sync.step("ask", ask, job), lambda: job.sync.wait_for("approval", str, timeout=None)
        )

    job = flow.sync.submit()
    with worker_of(app):
        assert job.result(PATIENCE_S) == [None, "ada"]


def test_cancellation_ends_a_thread_that_stays(corgi_embedded):
    app, ended = corgi.App("shop"), threading.Event()

    @app.job()
    def flow(job: corgi.Context) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(job.sync.sleep, "nap", "1d")
        ended.set()

    job = flow.sync.submit()
    with worker_of(app):
        eventually_sync(lambda: job.status().state == "waiting")
        assert job.cancel()
        assert ended.wait(PATIENCE_S)


def test_interrupted_future_that_is_taken_for_a_failure_makes_no_dead_letter(corgi_embedded):
    app = corgi.App("shop")
    child = app.job()(double)

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> int:
        with ThreadPoolExecutor() as pool:
            approval = pool.submit(job.sync.wait_for, "approval", int, timeout=None)
        if approval.exception():
            raise corgi.FinalError("not approved")
        return job.sync.call("double", child, approval.result())

    job = flow.sync.submit()
    corgi_embedded.run_until_idle_sync(app)
    assert states(job)[0] == "waiting"
    job.send("approval", 2)
    corgi_embedded.run_until_idle_sync(app)
    assert job.result() == 4


@pytest.mark.parametrize("source", ["step", "finally"])
def test_error_beside_a_waiting_thread_fails_the_attempt(corgi_embedded, source):
    app = corgi.App("shop")

    def fail_in(place: str) -> None:
        if place == source:
            raise ConnectionError(place)

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> None:
        try:
            job.sync.gather(
                lambda: job.sync.step("mail", fail_in, "step"), lambda: job.sync.wait_for("approval", int, timeout=None)
            )
        finally:
            fail_in("finally")

    job = flow.sync.submit()
    corgi_embedded.run_until_idle_sync(app)
    assert job.status().error == f"ConnectionError: {source}"
