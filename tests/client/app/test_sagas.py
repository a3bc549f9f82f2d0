"""Sagas: what is undone after a failure and a cancellation, in which order, and what the status shows."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest
from app_support import app_of, steps_of, until_state, working

import corgi
from corgi.testing.plugin import corgi_embedded
from results_support import failure_of
from waiting import eventually

__all__ = ["corgi_embedded"]
pytestmark = pytest.mark.long


class DeclinedError(Exception):
    pass


class Ledger(list):
    async def do(self, what: str) -> str:
        self.append(f"do {what}")
        return what

    async def undo(self, what: str) -> None:
        self.append(f"undo {what}")

    async def decline(self, what: str) -> None:
        await asyncio.sleep(0.01)
        raise DeclinedError(what)

    async def time_out(self, what: str) -> None:
        self.append(f"try {what}")
        raise TimeoutError(what)

    async def slow(self, what: str) -> None:
        self.append(f"begin {what}")
        await asyncio.sleep(5)
        self.append(f"do {what}")

    def plain(self, what: str) -> None:
        self.append(f"do {what}")

    def plain_undo(self, what: str) -> None:
        self.append(f"undo {what}")


@pytest.fixture
def ledger():
    return Ledger()


async def retry(app, function):
    await (await app.client()).dead_letters(function.topic, group="workers").retry()


async def test_completed_saga_undoes_nothing_also_after_a_later_cancellation(virtual_cluster, ledger):
    app = app_of(virtual_cluster)

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            assert await saga.step("a", ledger.do, "a", undo=ledger.undo) == "a"
        await job.wait_for("never", str, timeout=None)

    async with working(app):
        await until_state(job := await book.submit(), "waiting")
        assert await job.cancel()
        assert (await job.status()).state == "cancelled"
    assert ledger == ["do a"]


@pytest.mark.parametrize("is_caught", [False, True])
async def test_refused_action_undoes_the_earlier_ones_in_reverse(virtual_cluster, ledger, is_caught):
    app = app_of(virtual_cluster)
    reserve, release = app.job()(ledger.do), app.job()(ledger.undo)

    @app.job()
    async def book(job: corgi.Context) -> str:
        with suppress(*[DeclinedError] * is_caught):
            async with job.saga() as saga:
                await saga.step("a", ledger.do, "a", undo=ledger.undo)
                await saga.call("b", reserve, "b", undo=release)
                await saga.step("c", ledger.decline, "c", undo=ledger.undo, final=DeclinedError)
        await job.sleep("replay", "1s")
        return "declined"

    async with working(app):
        job = await book.submit()
        if is_caught:
            assert await job.result() == "declined"
        else:
            assert "DeclinedError: c" in (await failure_of(job)).error
            await retry(app, book)
            await asyncio.sleep(5)
            assert "DeclinedError: c" in (await failure_of(job)).error
    assert ledger == ["do a", "do b", "undo b", "undo a"]
    assert (await steps_of(job))["undo b"] == "succeeded"


@pytest.mark.parametrize("attempts", [1, 3])
async def test_last_attempt_also_undoes_the_action_with_an_unknown_outcome(virtual_cluster, ledger, attempts):
    app = app_of(virtual_cluster)

    @app.job(attempts=attempts)
    async def book(job: corgi.Context) -> None:
        try:
            async with job.saga() as saga:
                await saga.step("a", ledger.do, "a", undo=ledger.undo)
                await saga.step("b", ledger.time_out, "b", undo=ledger.undo)
        except TimeoutError:
            ledger.append("caught")
            raise

    async with working(app):
        assert "TimeoutError: b" in (await failure_of(await book.submit())).error
    assert ledger == ["do a", *["try b"] * attempts, "undo b", "undo a", "caught"]


@pytest.mark.parametrize("attempts", [1, 2])
async def test_attempts_that_time_out_are_undone(virtual_cluster, ledger, attempts):
    app = app_of(virtual_cluster)

    @app.job(attempts=attempts, timeout="2s")
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", ledger.do, "a", undo=ledger.undo)
            await saga.step("b", ledger.slow, "b", undo=ledger.undo)

    async with working(app):
        assert (await failure_of(await book.submit())).state == "dead"
    assert ledger == ["do a", *["begin b"] * attempts, "undo b", "undo a"]


@pytest.mark.parametrize("noticed_by", ["delivery", "caller", "caller of an earlier leader"])
@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_flow_is_undone_before_it_expires(virtual_cluster, ledger, noticed_by):
    app = app_of(virtual_cluster)

    @app.job()
    async def book(what: str, job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", ledger.do, what, undo=ledger.undo)
            await job.sleep("pause", "20s")
            await saga.step("b", ledger.do, "more", undo=ledger.undo)

    async with working(app):
        await until_state(job := await book.submit("a", key="ada", expires="10s"), "waiting")
        if noticed_by == "delivery":
            await asyncio.sleep(25)
            assert ledger == ["do a", "undo a"]
    if noticed_by != "delivery":
        with pytest.raises(corgi.CorgiError, match="timeout"):
            await job.result(timeout="15s")
        assert (await job.status()).state == "undoing"
    if noticed_by == "caller of an earlier leader":
        virtual_cluster.nodes.kill((await (await app.client()).topics.describe(book.topic)).partitions[0].leader)
    async with working(app):
        assert (await failure_of(job)).state == "expired"
        await (await book.submit("next", key="ada")).result(timeout="40s")
    assert ledger == ["do a", "undo a", "do next", "do more"]


async def test_request_that_times_out_is_undone(virtual_cluster, ledger):
    app = app_of(virtual_cluster)

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", ledger.do, "a", undo=ledger.undo)
            await job.wait_for("never", str, timeout=None)

    async with working(app):
        with pytest.raises(corgi.CorgiError):
            await book.request(timeout="5s")
        await asyncio.sleep(10)
    assert ledger == ["do a", "undo a"]


@pytest.mark.parametrize("how", ["job", "operator", "parent", "batch"])
@pytest.mark.parametrize("has_worker", [False, True])
@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_waiting_flow_is_undone_before_it_is_cancelled(virtual_cluster, ledger, how, has_worker):
    app, ids = app_of(virtual_cluster), []
    mq = await app.client()

    @app.job()
    async def book(what: str, job: corgi.Context) -> None:
        ids.append(job.id)
        with suppress(Exception):
            async with job.saga() as saga:
                await saga.step("a", ledger.do, "a", undo=ledger.undo)
                await saga.step("b", ledger.do, "b", undo=ledger.undo)
                await asyncio.gather(job.wait_for("never", str, timeout=None), job.sleep("year", "365d"))
        ledger.append("after")

    @app.job()
    async def trip(job: corgi.Context) -> None:
        await job.call("book", book, "x")

    async def cancel():
        options = {"jobs": True} if how == "batch" else {}
        assert await (mq.jobs.cancel(job.id, group="workers") if how == "operator" else outer.cancel(**options))

    async with working(app):
        submit = {"parent": trip.submit, "batch": lambda: book.submit_batch(["x"])}.get(how, lambda: book.submit("x"))
        outer = await submit()
        await eventually(lambda: ids)
        await until_state(job := book.job(ids[0]), "waiting")
        if has_worker:
            await cancel()
            await failure_of(job)
    if not has_worker:
        await cancel()
        await until_state(job, "undoing")
        virtual_cluster.nodes.kill((await mq.topics.describe(book.topic)).partitions[0].leader)
        assert await job.cancel()
    async with working(app):
        assert (await failure_of(job)).state == "cancelled"
    assert ledger == ["do a", "do b", "undo b", "undo a"]


@pytest.mark.parametrize("together", [False, True])
async def test_running_action_finishes_before_its_undo(virtual_cluster, ledger, together):
    app = app_of(virtual_cluster)

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            action = saga.step("a", ledger.slow, "a", undo=ledger.undo)
            await (asyncio.gather(action, job.sleep("long", "1d")) if together else action)
            await saga.step("b", ledger.do, "b", undo=ledger.undo)

    async with working(app):
        job = await book.submit()
        await eventually(lambda: ledger)
        assert await job.cancel()
        assert (await failure_of(job)).state == "cancelled"
    assert ledger == ["begin a", "do a", "undo a"]


async def test_failure_waits_for_the_action_beside_it(virtual_cluster, ledger):
    app = app_of(virtual_cluster)

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:

            async def two():
                await saga.step("a", ledger.slow, "a", undo=ledger.undo)
                await saga.step("b", ledger.do, "b", undo=ledger.undo)

            await asyncio.gather(two(), job.step("c", ledger.decline, "c", final=DeclinedError))

    async with working(app):
        assert "DeclinedError" in (await failure_of(await book.submit())).error
    assert ledger == ["begin a", "do a", "undo a"]


@pytest.mark.parametrize("after_ms", range(0, 40, 3))
@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_cancellation_at_any_moment_leaves_all_or_nothing(virtual_cluster, ledger, after_ms):
    app = app_of(virtual_cluster)

    @app.job()
    async def book(what: str, job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", ledger.do, f"{what} a", undo=ledger.undo)
            await saga.step("b", ledger.do, f"{what} b", undo=ledger.undo)

    async with working(app):
        await (await book.submit("first")).result()
        ledger.clear()
        job = await book.submit("x")
        await asyncio.sleep(after_ms / 4000)
        await job.cancel()
        with suppress(corgi.JobFailed):
            await job.result()
        await asyncio.sleep(1)
    held = [one for one in "ab" if f"do x {one}" in ledger and f"undo x {one}" not in ledger]
    assert held in ([], ["a", "b"]), ledger


async def test_cancellation_ends_the_backoff(virtual_cluster, ledger):
    app = app_of(virtual_cluster)

    @app.job(backoff="1h")
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", ledger.time_out, "a", undo=ledger.undo)

    async with working(app):
        await until_state(job := await book.submit(), "retrying")
        await job.cancel()
        assert (await failure_of(job)).state == "cancelled"
    assert ledger == ["try a", "undo a"]


async def test_child_with_a_saga_is_undone_before_its_own_undo_runs(virtual_cluster, ledger):
    app = app_of(virtual_cluster)
    release = app.job()(ledger.undo)

    @app.job()
    async def reserve(what: str, job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("inner", ledger.do, "inner", undo=ledger.undo)
            await job.sleep("supplier", "1d")

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.call("outer", reserve, "outer", undo=release)

    async with working(app):
        job = await book.submit()
        await eventually(lambda: ledger)
        await job.cancel()
        assert (await failure_of(job)).state == "cancelled"
    assert ledger == ["do inner", "undo inner", "undo outer"]


@pytest.mark.parametrize("is_nested", [False, True])
async def test_retried_caller_does_not_repeat_an_undone_child(virtual_cluster, ledger, is_nested):
    app = app_of(virtual_cluster)

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", ledger.do, "a", undo=ledger.undo)
            raise corgi.FinalError("sold out")

    @app.job()
    async def agency(job: corgi.Context) -> None:
        await job.call("book", book)

    @app.job()
    async def trip(job: corgi.Context) -> None:
        await job.call("book", agency if is_nested else book)

    async with working(app):
        await failure_of(job := await trip.submit())
        for _ in range(2):
            await retry(app, trip)
            await asyncio.sleep(5)
            assert "sold out" in (await failure_of(job)).error
    assert ledger == ["do a", "undo a"]


async def test_children_are_cancelled_before_the_first_undo(virtual_cluster, ledger):
    app = app_of(virtual_cluster)
    reserve, release = app.job()(ledger.slow), app.job()(ledger.undo)

    @app.job(attempts=1)
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            child = saga.call("a", reserve, "a", undo=release)
            await asyncio.gather(child, saga.step("b", ledger.do, "b", undo=ledger.decline))

    async with working(app):
        job = await book.submit()
        await eventually(lambda: "begin a" in ledger)
        await job.cancel()
        assert (await failure_of(job)).state == "dead"
        await asyncio.sleep(10)
    assert "do a" not in ledger


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_undo_that_fails_for_good_is_a_dead_letter_whose_retry_continues(virtual_cluster, ledger, is_cancelled):
    app, tries = app_of(virtual_cluster), Counter()

    async def refund(what: str) -> None:
        tries[what] += 1
        if tries[what] <= 3:
            raise ConnectionError("the bank is down")
        await ledger.undo(what)

    @app.job(attempts=3)
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", ledger.do, "a", undo=ledger.undo)
            await saga.step("b", ledger.do, "b", undo=refund)
            await saga.step("c", ledger.do, "c", undo=ledger.undo)
            await job.wait_for("approval", str, timeout="10s")

    async with working(app):
        await until_state(job := await book.submit(), "waiting")
        assert not is_cancelled or await job.cancel()
        await until_state(job, "undoing")
        failure = await failure_of(job)
        assert (failure.state, (await steps_of(job))["undo b"]) == ("dead", "failed")
        assert "the bank is down" in failure.error
        await retry(app, book)
        await asyncio.sleep(5)
        assert (await failure_of(job)).state == ("cancelled" if is_cancelled else "dead")
    assert ledger == ["do a", "do b", "do c", "undo c", "undo b", "undo a"]


@pytest.mark.parametrize("change", ["raises", "returns", "lacks an action", "has another type"])
async def test_bad_deploy_undoes_nothing_and_can_be_rolled_back(virtual_cluster, ledger, change):
    app, deploy = app_of(virtual_cluster), [""]

    @app.job()
    async def book(job: corgi.Context) -> None:
        await job.step("first", ledger.do, "first")
        if deploy[0] == "returns":
            return
        async with job.saga() as saga:
            await saga.step("a", ledger.do, "a", undo=ledger.undo, returns=int if "type" in deploy[0] else str)
            if deploy[0] == "raises":
                raise corgi.FinalError("a bug")
            if deploy[0] != "lacks an action":
                await saga.step("b", ledger.do, "b", undo=ledger.undo)
            await job.wait_for("never", str, timeout=None)

    async with working(app):
        await until_state(job := await book.submit(), "waiting")
        deploy[0] = change
        await job.cancel()
        assert (await failure_of(job)).state == "dead"
        assert ledger == ["do first", "do a", "do b"]
        deploy[0] = ""
        await retry(app, book)
        await asyncio.sleep(5)
        assert (await failure_of(job)).state == "cancelled"
    assert ledger[3:] == ["undo b", "undo a"]


async def test_cancellation_undoes_the_actions_after_a_new_patch(virtual_cluster, ledger):
    app, is_deployed = app_of(virtual_cluster), []

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            if is_deployed and await job.patched("insurance"):
                await saga.step("new", ledger.do, "new", undo=ledger.undo)
            await saga.step("a", ledger.do, "a", undo=ledger.undo)
            await job.wait_for("never", str, timeout=None)

    async with working(app):
        await until_state(job := await book.submit(), "waiting")
        is_deployed.append(True)
        await job.cancel()
        assert (await failure_of(job)).state == "cancelled"
    assert ledger == ["do a", "undo a"]


async def test_refusal_after_an_unknown_outcome_is_undone(virtual_cluster, ledger):
    app = app_of(virtual_cluster)

    async def charge(what: str) -> None:
        await (ledger.decline if ledger else ledger.time_out)(what)

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", charge, "a", undo=ledger.undo, final=DeclinedError)

    async with working(app):
        await failure_of(await book.submit())
    assert ledger == ["try a", "undo a"]


async def test_each_use_of_a_name_has_its_undo(virtual_cluster, ledger):
    app = app_of(virtual_cluster)

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            with suppress(TimeoutError):
                await saga.step("pay", ledger.time_out, "card", undo=ledger.undo)
            await saga.step("pay", ledger.do, "invoice", undo=ledger.undo)
            await job.wait_for("never", str, timeout="1s")

    async with working(app):
        await failure_of(await book.submit())
    assert ledger == ["try card", "do invoice", "undo invoice", "undo card"]


@pytest.mark.parametrize("added", ["patch", "action", "sleep"])
async def test_cancellation_finds_the_actions_behind_what_a_deploy_has_added(virtual_cluster, ledger, added):
    app, deploy = app_of(virtual_cluster), []

    @app.job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", ledger.do, "a", undo=ledger.undo)
            if "action" in deploy or ("patch" in deploy and await job.patched("new")):
                await saga.step("new", ledger.do, "new", undo=ledger.undo)
            if "sleep" in deploy:
                await job.sleep("new", "1s")
            await saga.step("b", ledger.do, "b", undo=ledger.undo)
            await job.wait_for("never", str, timeout=None)

    async with working(app):
        await until_state(job := await book.submit(), "waiting")
        deploy.append(added)
        await job.cancel()
        assert (await failure_of(job)).state == "cancelled"
    assert [one for one in ledger if "new" not in one] == ["do a", "do b", "undo b", "undo a"]
    assert ledger.count("do new") == ledger.count("undo new") == (added == "action")


@pytest.mark.parametrize("where", ["saga", "task"])
async def test_misplaced_saga_is_refused(virtual_cluster, where):
    app = app_of(virtual_cluster)

    @app.job()
    async def book(job: corgi.Context) -> None:
        async def inner():
            async with job.saga():
                pass

        if where == "task":
            await asyncio.create_task(inner())
        async with job.saga():
            await inner()

    async with working(app):
        assert "a saga cannot be inside another" in (await failure_of(await book.submit())).error


@pytest.mark.parametrize("ending", ["cancelled", "dead"])
@pytest.mark.parametrize("together", [False, True])
async def test_saga_of_a_plain_function(corgi_embedded, ledger, ending, together):
    app = corgi.App("shop")

    @app.job()
    def book(job: corgi.Context) -> None:
        with job.sync.saga() as saga:
            saga.step("a", ledger.plain, "a", undo=ledger.plain_undo)

            def second():
                saga.step("b", ledger.plain, "b", undo=ledger.plain_undo)
                raise corgi.FinalError(job.sync.wait_for("refusal", str, timeout=None))

            job.sync.gather(second, lambda: job.sync.sleep("long", "1d")) if together else second()

    async with working(app):
        await until_state(job := await book.submit(), "waiting")
        assert await (job.cancel() if ending == "cancelled" else job.send("refusal", "no"))
        assert (await failure_of(job)).state == ending
    assert ledger == ["do a", "do b", "undo b", "undo a"]


async def test_direct_call_undoes_at_once(ledger):
    @corgi.App("shop").job()
    async def book(job: corgi.Context) -> None:
        async with job.saga() as saga:
            await saga.step("a", ledger.do, "a", undo=ledger.undo)
            await saga.step("b", ledger.decline, "b", undo=ledger.undo, final=DeclinedError)

    with pytest.raises(DeclinedError):
        await book()
    assert ledger == ["do a", "undo a"]
