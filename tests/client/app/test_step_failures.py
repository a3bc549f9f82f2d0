"""The failures that a flow catches, what a retry repeats, and how attempts are counted."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest
from app_support import app_of, steps_of, until_state, working

import corgi
from corgi.base.jobs import flows
from corgi.client.flows.replay import journal_updates
from results_support import failure_of

pytestmark = pytest.mark.long


class Declined(Exception):
    def __init__(self, code, *, response=None):
        super().__init__(f"declined with {code}")
        self.code = code
        self.response = response


class Bank:
    """Its steps record their effects, and ``charge`` raises each of the errors once."""

    def __init__(self, *errors):
        self.errors = list(errors)
        self.effects = []

    async def charge(self) -> None:
        self.effects.append("declined" if self.errors else "charged")
        if self.errors:
            raise self.errors.pop(0)

    async def do(self, effect: str) -> None:
        self.effects.append(effect)


async def retry(app, function):
    await (await app.client()).dead_letters(function.topic, group="workers").retry()


async def test_caught_failure_is_raised_in_every_replay(virtual_cluster):
    app, bank, starts = app_of(virtual_cluster), Bank(Declined(51)), []

    @app.job(attempts=1)
    async def book(job: corgi.Context) -> str:
        starts.append(1)
        try:
            await job.step("charge", bank.charge)
        except Declined as error:
            await job.sleep("cool down", "5s")
            return f"{error}: {error.code}"
        return "confirmed"

    job = await book.submit()
    async with working(app):
        assert await job.result() == "declined with 51: 51"
    assert (bank.effects, len(starts)) == (["declined"], 2)


async def test_reading_what_a_replay_lacks_takes_no_other_path(virtual_cluster):
    app, bank = app_of(virtual_cluster), Bank(Declined(51, response=object()))

    @app.job()
    async def book(job: corgi.Context) -> None:
        try:
            await job.step("charge", bank.charge)
        except Declined as error:
            with suppress(Exception):
                await job.sleep("cool down", "5s" if error.response else "1s")
            await job.step("other path", bank.do, "other path")

    job = await book.submit()
    async with working(app):
        assert "a replay lacks the attribute 'response' of its Declined" in (await failure_of(job)).error
    assert bank.effects == ["declined"]


@pytest.mark.parametrize("kind", ["step", "call", "call in a task group"])
async def test_retry_does_not_revive_a_compensated_saga(virtual_cluster, kind):
    app, bank = app_of(virtual_cluster), Bank(ConnectionError("the bank is down"))
    charge = app.job("charge", attempts=1)(bank.charge)

    async def in_group(job):
        async with asyncio.TaskGroup() as group:
            group.create_task(job.call("charge", charge))
            group.create_task(job.sleep("nap", "1d"))

    @app.job()
    async def book(job: corgi.Context) -> None:
        ways = {"step": lambda: job.step("charge", bank.charge), "call": lambda: job.call("charge", charge)}
        try:
            await ways.get(kind, lambda: in_group(job))()
        except Exception:
            await job.step("release", bank.do, "released")
            raise

    job = await book.submit()
    for function in (None, book) if kind == "step" else (None, book, charge):
        if function is not None:
            await retry(app, function)
        totals = await app.run(until_idle=True)
        assert (totals.retried, totals.handled) == (0, 0)
    error = (await failure_of(job)).error
    assert ("the bank is down" in error, "no retry repeats 'charge'" in error) == (True, True)
    assert bank.effects == ["declined", "released"]


@pytest.mark.parametrize("then", ["returns", "waits in another branch", "returns the failure"])
async def test_childs_letter_does_not_run_after_its_failure_is_handled(virtual_cluster, then):
    app, bank = app_of(virtual_cluster), Bank(corgi.FinalError("declined"))

    @app.job()
    async def charge(_: int) -> None:
        await bank.charge()

    @app.job()
    async def book(job: corgi.Context) -> None:
        async def optional():
            with suppress(corgi.JobFailed):
                await job.call_all("charge", charge, [1], return_failures=then == "returns the failure")

        await asyncio.gather(optional(), job.sleep("nap", "1d" if then == "waits in another branch" else 0))

    job = await book.submit()
    async with working(app):
        await asyncio.sleep(5)
        await retry(app, charge)
        await asyncio.sleep(5)
    [child] = next(step.children for step in (await job.status()).steps if step.children)
    assert "its caller has already handled its failure" in (await failure_of(charge.job(child.id))).error
    assert bank.effects == ["declined"]


@pytest.mark.parametrize("style", ["raises another", "raises later", "return_exceptions", "semaphore"])
async def test_failure_that_the_flow_has_not_gone_past_is_retried(virtual_cluster, style):
    app, bank = app_of(virtual_cluster), Bank(ConnectionError("the bank is down"))

    async def raises_another(job):
        try:
            await job.step("charge", bank.charge)
        except ConnectionError:
            raise RuntimeError("not charged") from None

    async def raises_later(job):
        with suppress(ConnectionError):
            return await job.step("charge", bank.charge)
        raise RuntimeError("not charged")

    async def return_exceptions(job):
        async def other():
            await job.sleep("nap", "5s")
            await job.step("mail", bank.do, "mailed")

        if (await asyncio.gather(job.step("charge", bank.charge), other(), return_exceptions=True))[0]:
            raise RuntimeError("not charged")

    async def semaphore(job):
        async def limited(name, *work):
            async with limit:
                await job.step(name, *work)

        limit = asyncio.Semaphore()
        await asyncio.gather(limited("charge", bank.charge), limited("mail", bank.do, "mailed"))

    body = locals()[style.replace(" ", "_")]

    @app.job(attempts=2)
    async def book(job: corgi.Context) -> None:
        await body(job)

    job = await book.submit()
    async with working(app):
        await job.result("20s")
    assert [effect for effect in bank.effects if effect != "mailed"] == ["declined", "charged"]
    assert bank.effects.count("mailed") <= 1


@pytest.mark.parametrize("pause_s", [0, 1])
async def test_branch_that_awaits_a_failed_task_and_compensates_goes_past_it(virtual_cluster, pause_s):
    app, bank = app_of(virtual_cluster), Bank(ConnectionError("the bank is down"))

    @app.job()
    async def book(job: corgi.Context) -> None:
        async def compensate(payment):
            await asyncio.sleep(pause_s)
            try:
                await payment
            except ConnectionError:
                await job.step("release", bank.do, "released")
                raise

        await asyncio.create_task(compensate(asyncio.create_task(job.step("charge", bank.charge))))

    await book.submit()
    assert (await app.run(until_idle=True)).dead == 1
    assert bank.effects == ["declined", "released"]


async def test_failure_of_a_task_that_nobody_has_awaited_yet_is_retried(virtual_cluster):
    app, bank = app_of(virtual_cluster), Bank(ConnectionError("the bank is down"))

    @app.job(attempts=2)
    async def book(job: corgi.Context) -> None:
        payment = asyncio.create_task(job.step("charge", bank.charge))
        for name in ("mailed", "printed"):
            await job.step(name, asyncio.sleep, 1, returns=None)
        await payment

    await book.submit()
    assert (await app.run(until_idle=True)).handled == 1
    assert bank.effects == ["declined", "charged"]


@pytest.mark.parametrize("style", ["escapes", "escapes later", "is caught and raised later"])
async def test_step_that_a_timeout_has_cancelled_is_retried(virtual_cluster, style):
    app, durations = app_of(virtual_cluster), [1, 100]

    async def work() -> bool:
        return await asyncio.sleep(durations.pop(), True)

    @app.job(attempts=2)
    async def flow(job: corgi.Context) -> None:
        async def limited():
            with suppress(*[TimeoutError] * ("caught" in style)):
                return await asyncio.wait_for(job.step("work", work), 5)

        nap = job.sleep("nap", "20s")
        if (await asyncio.gather(limited(), nap, return_exceptions=style != "escapes"))[0] is not True:
            raise RuntimeError("too slow")

    job = await flow.submit()
    async with working(app):
        await job.result()
    assert not durations


@pytest.mark.parametrize(("last_failures", "state"), [(1, "succeeded"), (2, "dead")])
async def test_attempts_count_the_failures_since_the_last_stored_step(virtual_cluster, last_failures, state):
    app, runs = app_of(virtual_cluster), Counter()

    async def work(number: int) -> None:
        runs[number] += 1
        if runs[number] <= (last_failures if number == 5 else 1):
            raise ConnectionError

    @app.job(attempts=2)
    async def flow(job: corgi.Context) -> None:
        for number in range(6):
            await job.step(str(number), work, number)

    job, began = await flow.submit(), virtual_cluster.now
    await app.run(until_idle=True)
    assert ((await job.status()).state, runs) == (state, dict.fromkeys(range(6), 2))
    assert virtual_cluster.now - began < 12  # the backoff starts again too


async def test_step_retries_by_itself_without_delaying_other_branches(virtual_cluster):
    app, bank, began = app_of(virtual_cluster), Bank(ConnectionError(1), ConnectionError(2)), virtual_cluster.now

    @app.job(attempts=1)
    async def book(job: corgi.Context) -> None:
        async def other():
            await job.sleep("nap", "2s")
            await job.step("mail", bank.do, "mailed")

        await asyncio.gather(job.step("charge", bank.charge, attempts=3, backoff="10s"), other())

    job = await book.submit()
    async with working(app):
        step = next(one for one in (await until_state(job, "waiting")).steps if one.name == "charge")
        assert (step.state, step.error, step.due is None) == ("waiting", "ConnectionError: 1", False)
        await job.result()
    assert bank.effects == ["declined", "mailed", "declined", "charged"]
    assert 22 < virtual_cluster.now - began < 40


@pytest.mark.parametrize(
    ("options", "tries", "text"),
    [
        ({"attempts": 2}, 2, "Declined: declined with 2"),
        ({"final": Declined}, 1, "Declined: declined with 1"),
        ({"attempts": 5, "final": (KeyError, Declined)}, 1, "Declined: declined with 1"),
    ],
)
async def test_steps_own_last_error_is_final_until_its_letter_is_retried(virtual_cluster, options, tries, text):
    app, bank = app_of(virtual_cluster), Bank(*map(Declined, range(1, tries + 1)))

    @app.job()
    async def book(job: corgi.Context) -> None:
        await job.step("charge", bank.charge, **options)

    job = await book.submit()
    assert (await app.run(until_idle=True)).retried == 0
    assert text in (await failure_of(job)).error
    assert await steps_of(job) == {"charge": "failed"}
    await retry(app, book)
    await app.run(until_idle=True)
    assert bank.effects == ["declined"] * tries + ["charged"]


async def test_step_that_exceeds_its_timeout_is_tried_again(virtual_cluster):
    app, durations = app_of(virtual_cluster), [1, 100]

    async def work() -> None:
        await asyncio.sleep(durations.pop())

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> None:
        await job.step("work", work, timeout="5s", attempts=2)

    job = await flow.submit()
    async with working(app):
        await job.result("10s")
    assert not durations


async def test_older_worker_takes_no_step_of_a_flow_with_decisions(virtual_cluster, monkeypatch):
    app, bank = app_of(virtual_cluster), Bank(Declined(51))

    @app.job()
    async def book(job: corgi.Context) -> str:
        try:
            await job.step("charge", bank.charge)
        except Exception:  # noqa: BLE001
            await job.sleep("cool down", "5s")
            return "declined"
        return "confirmed"

    job = await book.submit()
    async with working(app):
        await until_state(job, "waiting")
        monkeypatch.setattr(journal_updates, "FORMAT", flows.FORMAT - 1)
        await until_state(job, "retrying")
        monkeypatch.undo()
        assert await job.result() == "declined"
    assert bank.effects == ["declined"]
