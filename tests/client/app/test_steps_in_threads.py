"""The steps of plain functions, and flows under the pytest fixture."""

import asyncio
import threading
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import suppress
from contextvars import ContextVar

import pytest

import corgi
from corgi.client.flows.replay.flow import Flow
from corgi.testing.plugin import corgi_embedded
from waiting import PATIENCE_S, eventually, eventually_sync

__all__ = ["corgi_embedded"]
pytestmark = pytest.mark.long
customer = ContextVar("customer")


def double(number: int) -> int:
    return 2 * number


def thread_name() -> str:
    return threading.current_thread().name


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


@pytest.fixture
def be_late(monkeypatch):
    """Return a function that blocks its thread until the flow has asked the leader to wake it and got the answer."""
    answers, update = threading.Semaphore(0), Flow._update

    async def update_and_report(self, *entries, awaits=0):
        await update(self, *entries, awaits=awaits)
        if awaits:
            self._loop.call_soon(answers.release)

    monkeypatch.setattr(Flow, "_update", update_and_report)
    monkeypatch.setattr("corgi.client.flows.replay.flow.THREAD_PAUSES", 100 * PATIENCE_S)
    return lambda: answers.acquire(timeout=PATIENCE_S)


def test_late_thread_stores_the_winner_of_a_race(corgi_embedded, be_late):
    app = corgi.App("shop")

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> str:
        pool = ThreadPoolExecutor()
        waits = {pool.submit(job.sync.wait_for, name, str, timeout="1d"): name for name in ("pay", "cancel")}
        pool.shutdown(wait=False)
        [winner] = wait(waits, return_when=FIRST_COMPLETED).done
        be_late()
        return job.sync.step("winner", waits.get, winner, returns=str)

    job = flow.sync.submit()
    job.send("cancel", "ada")
    corgi_embedded.run_until_idle_sync(app)
    assert states(job)[0] == "succeeded"
    assert job.result() == "cancel"


def test_late_thread_begins_its_branch_before_the_job_waits(corgi_embedded, be_late):
    app = corgi.App("shop")

    @app.job(attempts=1)
    def flow(job: corgi.Context) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(job.sync.wait_for, "pay", str, timeout="1d")
            be_late()
            pool.submit(job.sync.step, "charge", flow.sync.job(job.id).send, "pay", "ada", returns=bool)

    job = flow.sync.submit()
    corgi_embedded.run_until_idle_sync(app)
    assert states(job) == ("succeeded", {"pay": "succeeded", "charge": "succeeded"})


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
        with ThreadPoolExecutor() as pool:
            mail = pool.submit(job.sync.step, "mail", fail_in, "step")
            approval = pool.submit(job.sync.wait_for, "approval", int, timeout=None)
        mail.result()
        try:
            approval.result()
        finally:
            fail_in("finally")

    job = flow.sync.submit()
    corgi_embedded.run_until_idle_sync(app)
    assert job.status().error == f"ConnectionError: {source}"
