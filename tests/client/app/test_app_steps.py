"""Steps, calls, sleeps and waits of coroutine functions, on a virtual cluster."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest
from app_support import Invoice, Order, app_of, steps_of, until_state, working

import corgi
from corgi.base.ids import GroupId
from corgi.base.jobs import flows
from corgi.broker.queues.flows.service import START_S
from corgi.broker.queues.flows.steps_topics import StepsTopics
from corgi.broker.service.waits import barrier
from results_support import error_of, failure_of

pytestmark = pytest.mark.long


async def price(order: Order) -> Invoice:
    return Invoice(250 * order.pieces)


async def same(number: int) -> int:
    return number


async def test_later_attempt_gets_the_stored_value(virtual_cluster):
    app, runs, keys = app_of(virtual_cluster), Counter(), set()

    async def charge(order: Order, key: str) -> Invoice:
        runs["charge"] += 1
        keys.add(key)
        return Invoice(runs["charge"])

    async def ship(key: str) -> None:
        runs["ship"] += 1
        keys.add(key)
        if runs["ship"] < 3:
            raise ConnectionError("no courier")

    @app.job()
    async def checkout(order: Order, job: corgi.Context) -> Invoice:
        invoice = await job.step("charge", charge, order, job.idempotency_key("charge"))
        await job.step("ship", ship, job.idempotency_key("ship"))
        return invoice

    job = await checkout.submit(Order("ada"))
    async with working(app):
        status = await until_state(job, "retrying")
        assert [(step.name, step.state, step.error) for step in status.steps] == [
            ("charge", "succeeded", ""),
            ("ship", "failed", "ConnectionError: no courier"),
        ]
        assert await job.result() == Invoice(1)
    assert runs == {"charge": 1, "ship": 3}
    assert len(keys) == 2
    assert await steps_of(job) == {"charge": "succeeded", "ship": "succeeded"}


async def test_children_run_with_their_own_keys_while_the_parent_holds_no_slot(virtual_cluster):
    app, attempts = app_of(virtual_cluster, concurrency=1), []
    pricing = app.job(partitions=3)(price)

    @app.job(attempts=1)
    async def total(count: int, job: corgi.Context) -> int:
        attempts.append(job.attempt)
        first = await job.call("first", pricing, Order("ada"), key="ada", priority=3)
        orders = [Order("bob", number) for number in range(count)]
        others = await job.call_all("others", pricing, [*orders, ("key", Order("eve"))])
        assert await job.call_all("none", pricing, []) == []
        return first.cents + sum(invoice.cents for invoice in others)

    jobs = [await total.submit(count) for count in (3, 1200)]
    await app.run(until_idle=True)
    assert [await job.result() for job in jobs] == [250 * (2 + sum(range(count))) for count in (3, 1200)]
    assert set(attempts) == {1}
    assert len(attempts) <= 8
    first, others, _ = (await jobs[0].status()).steps
    assert (first.kind, first.state, len(others.children)) == ("call", "succeeded", 4)
    assert first.started <= first.ended <= others.started
    assert await pricing.job(others.children[2].id).result() == Invoice(500)


@pytest.mark.parametrize("ending", ["dead", "cancelled", "purged", "skipped", "expired"])
async def test_any_ending_of_a_child_raises_in_its_parent(virtual_cluster, ending):
    app = app_of(virtual_cluster)

    @app.job()
    async def child() -> None:
        raise corgi.FinalError("no stock")

    @app.job()
    async def parent(job: corgi.Context) -> str:
        try:
            await job.call("child", child)
        except corgi.JobFailed as failure:
            return failure.state
        return "succeeded"

    job, mq = await parent.submit(), await app.client()
    async with working(app, only=["parent"]):
        [step] = (await until_state(job, "waiting")).steps
        assert [one.state for one in step.children] == ["unfinished"]
        await {
            "dead": lambda: app.run(only=["child"], until_idle=True),
            "cancelled": mq.job(step.children[0].id).cancel,
            "purged": lambda: mq.queues.purge_all(child.topic, group="workers"),
            "skipped": lambda: mq.groups.reset("workers", child.topic, to="latest"),
            "expired": lambda: mq.topics.trim(child.topic, {0: 1}),
        }[ending]()
        assert await job.result("20s") == ending


async def test_failures_can_be_returned(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def invert(number: int) -> float:
        if not number:
            raise corgi.FinalError("zero")
        return 1 / number

    @app.job()
    async def parent(job: corgi.Context) -> list[str]:
        results = await job.call_all("invert", invert, [1, 0, 2], return_failures=True)
        return [one.error if isinstance(one, corgi.JobFailed) else str(one) for one in results]

    job = await parent.submit()
    await app.run(until_idle=True)
    assert await job.result() == ["1.0", "FinalError: zero", "0.5"]


@pytest.mark.parametrize("retries_child", [False, True])
async def test_retried_dead_letter_continues_at_the_failed_call(virtual_cluster, retries_child):
    app, runs, broken = app_of(virtual_cluster), Counter(), {1}

    async def count(name: str) -> None:
        runs[name] += 1

    @app.job()
    async def child(number: int) -> int:
        runs[number] += 1
        if number in broken:
            raise corgi.FinalError("broken")
        return number

    @app.job()
    async def parent(job: corgi.Context) -> list[int]:
        await job.step("before", count, "before")
        return await job.call_all("children", child, range(3))

    job, mq = await parent.submit(), await app.client()
    assert (await app.run(until_idle=True)).dead == 2
    assert "FinalError: broken" in (await failure_of(job)).error
    assert await steps_of(job) == {"before": "succeeded", "children": "failed"}
    broken.clear()
    for function in (child, parent) if retries_child else (parent,):
        await mq.dead_letters(function.topic, group="workers").retry()
        await app.run(until_idle=True)
        await asyncio.sleep(1)
    assert await job.result() == [0, 1, 2]
    assert runs == {"before": 1, 0: 1, 1: 2, 2: 1}
    assert await steps_of(job) == {"before": "succeeded", "children": "succeeded"}


async def test_scheduled_job_continues_after_its_dead_letter(virtual_cluster):
    app, runs = app_of(virtual_cluster), []

    async def note(name: str) -> None:
        runs.append(name)
        if runs == ["first", "second"]:
            raise corgi.FinalError("broken")

    @app.job(schedule="@yearly")
    async def nightly(job: corgi.Context) -> None:
        for name in ("first", "second"):
            await job.step(name, note, name)

    mq = await app.client()
    await app.run(until_idle=True)
    for start in (
        mq.schedules.fire(nightly.topic),
        mq.dead_letters(nightly.topic, group="workers").retry(),
        mq.schedules.fire(nightly.topic),
    ):
        await start
        await app.run(until_idle=True)
    assert runs == ["first", "second", "second", "first", "second"]


async def test_cancelling_a_flow_cancels_its_descendants(virtual_cluster):
    app, interrupted = app_of(virtual_cluster, concurrency=3), []

    @app.job(partitions=2)
    async def leaf(number: int, job: corgi.Context) -> None:
        try:
            await asyncio.sleep(3600)
        finally:
            interrupted.append(job.cancelled)

    @app.job()
    async def branch(job: corgi.Context) -> None:
        await job.call_all("leaves", leaf, range(10))

    @app.job()
    async def root(job: corgi.Context) -> None:
        await job.call("branch", branch)

    job, mq = await root.submit(), await app.client()
    async with working(app):
        await asyncio.sleep(5)
        assert await job.cancel()
        await asyncio.sleep(5)
    assert len(interrupted) >= 3
    assert all(interrupted)
    [step] = (await job.status()).steps
    [leaves] = (await mq.job(step.children[0].id).status()).steps
    assert [one.state for one in (*step.children, *leaves.children)] == ["cancelled"] * 11


async def test_sleep_counts_from_the_first_attempt_and_refuses_run_now(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job(attempts=1)
    async def remind(job: corgi.Context) -> float:
        with suppress(Exception):
            await job.sleep("pause", "1m")
        return virtual_cluster.now

    job, began = await remind.submit(), virtual_cluster.now
    async with working(app):
        [step] = (await until_state(job, "waiting")).steps
        assert (step.due - step.started).total_seconds() == 60
        await asyncio.sleep(30)
        jobs = (await app.client()).jobs
        with pytest.raises(corgi.CorgiError, match="job-waiting"):
            await jobs.run_now(job.id, group="workers")
        assert await jobs.run_all_now(remind.topic, group="workers") == 0
        assert 60 <= await job.result("2m") - began < 62


@pytest.mark.parametrize("when", ["delayed", "ready", "running", "waiting"])
async def test_value_reaches_its_wait_whenever_it_is_sent(virtual_cluster, when):
    app = app_of(virtual_cluster)

    @app.job()
    async def approve(job: corgi.Context) -> Order:
        await asyncio.sleep(2)
        return await job.wait_for("approval", Order, timeout="1d")

    async def send():
        assert await approve.job(job.id).send("approval", Order("ada"))
        assert await job.send("approval", {"customer": "ada", "pieces": 1})
        assert await job.send("approval", Order("bob")) is (when != "waiting")  # the name may be that of a mailbox

    job = await approve.submit(delay="5s" if when == "delayed" else None)
    if when in ("delayed", "ready"):
        await send()
        assert await steps_of(job) == {"approval": "sent"}
    async with working(app):
        if when in ("running", "waiting"):
            await until_state(job, when)
            await send()
        assert await job.result("20s") == Order("ada")
    assert not await job.send("late", 1)


async def test_timeout_is_decided_once_and_starts_again_with_the_dead_letter(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def approve(job: corgi.Context) -> str:
        try:
            return await job.wait_for("first", str, timeout="10s")
        except TimeoutError:
            return "second: " + await job.wait_for("second", str, timeout="10s")

    job, mq = await approve.submit(), await app.client()
    async with working(app):
        await asyncio.sleep(15)
        assert not await job.send("first", "too late")
        assert "no value for 'second'" in (await failure_of(job)).error
        assert await steps_of(job) == {"first": "timed_out", "second": "timed_out"}
        await mq.dead_letters(approve.topic, group="workers").retry()
        await until_state(job, "waiting")
        await job.send("second", "yes")
        assert await job.result() == "second: yes"


@pytest.mark.parametrize("style", ["gather", "return_exceptions", "task group", "except BaseException"])
async def test_running_steps_finish_before_the_job_waits(virtual_cluster, style):
    app, runs = app_of(virtual_cluster), Counter()
    child = app.job()(same)

    async def slow(name: str) -> int:
        runs[name] += 1
        await asyncio.sleep(3)
        return 1

    @app.job(attempts=1)
    async def parent(job: corgi.Context) -> list[int | None]:
        async def two_steps():
            return await job.step("a", slow, "a") + await job.step("b", slow, "b")

        branches = job.sleep("nap", "20s"), two_steps(), job.call("child", child, 7)
        if style == "task group":
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(branch) for branch in branches]
            return [task.result() for task in tasks]
        try:
            return await asyncio.gather(*branches, return_exceptions=style == "return_exceptions")
        except BaseException:
            if style != "except BaseException":
                raise
            return []

    job = await parent.submit()
    await app.run(until_idle=True)
    assert await job.result() == [None, 2, 7]
    assert runs == {"a": 1, "b": 1}


async def test_failing_branch_lets_the_other_store_its_step(virtual_cluster):
    app, runs = app_of(virtual_cluster), Counter()

    async def work(name: str) -> None:
        runs[name] += 1
        await asyncio.sleep(5 if name == "slow" else 0)
        if runs[name] == 1 and name == "flaky":
            raise ConnectionError

    @app.job()
    async def parent(job: corgi.Context) -> None:
        await asyncio.gather(*[job.step(name, work, name) for name in ("slow", "flaky")])

    await parent.submit()
    await app.run(until_idle=True)
    assert runs == {"slow": 1, "flaky": 2}


async def test_hook_can_tell_a_wait_from_an_error(virtual_cluster):
    app, seen = app_of(virtual_cluster), []

    @app.around
    def watch(job):
        try:
            yield
        except Exception:
            seen.append("error")
            raise
        finally:
            seen.append(job.waiting)

    @app.job()
    async def nap(job: corgi.Context) -> None:
        await job.sleep("nap", "1s")

    await nap.submit()
    assert (await app.run(until_idle=True)).failed == 0
    assert seen == [True, False]


async def big(size: int) -> bytes:
    return bytes(size)


async def twice(job, _):
    await job.step("a", same, 1)
    await job.sleep("a", "1s")


async def nested(job, _):
    async def outer() -> None:
        await job.sleep("inner", "1s")

    await job.step("outer", outer)


async def many(job, _):
    for number in range(21):
        await job.step(str(number), same, number)


async def heavy(job, _):
    for number in range(3):
        await job.step(str(number), big, 400_000)


MISTAKES = {
    "is used for two steps": twice,
    "'inner' is inside the step 'outer'": nested,
    "the type of the step 'a' is unknown": lambda job, _: job.step("a", lambda: 1),
    "must be of type str, not int": lambda job, _: job.step("a", same, 1, returns=str),
    "printable characters": lambda job, _: job.sleep("", "1s"),
    "at most five years": lambda job, _: job.sleep("a", "1900d"),
    "the limit is 524288": lambda job, _: job.step("a", big, 600_000),
    "'20' exceeds the limit of 20 steps": many,
    "'a' exceeds the limit of 20 steps": lambda job, flow: job.call_all("a", flow, ["x"] * 21),
    "can have at most 1000000 bytes": heavy,
    "must be of type str, not float": lambda job, flow: job.call("a", flow, 7.0),
    "not str": lambda job, flow: job.call_all("a", flow, "abc"),
    "not 160": lambda job, flow: job.call("a", flow, "x", priority=160),
    "is not a function": lambda job, _: job.step("a", same(1)),
    "has no option 'number'": lambda job, _: job.step("a", same, number=1),
    "attempts must be": lambda job, _: job.step("a", same, 1, attempts=0),
    "needs its own attempts": lambda job, _: job.step("a", same, 1, backoff="5s"),
    "final must be": lambda job, _: job.step("a", same, 1, final="Declined"),
    "must be awaitable": lambda job, _: job.race("a", first=same),
    "would wait forever behind its caller": lambda job, flow: job.call("a", flow, "x", key="k"),
}


@pytest.mark.parametrize("text", MISTAKES)
async def test_mistake_is_final_and_explained(virtual_cluster, monkeypatch, text):
    monkeypatch.setattr(flows, "STEPS_MAX", 20)
    monkeypatch.setattr(flows, "FLOW_BYTES_MAX", 1_000_000)
    app = app_of(virtual_cluster)

    @app.job()
    async def flow(text: str, job: corgi.Context) -> None:
        await MISTAKES[text](job, flow)

    job = await flow.submit(text, key="k")
    assert (await app.run(until_idle=True)).failed == 1
    assert text in (await failure_of(job)).error


async def test_call_behind_the_key_of_an_ancestor_is_refused(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def outer(job: corgi.Context) -> None:
        await job.call("inner", inner)

    @app.job()
    async def inner(job: corgi.Context) -> None:
        await job.call("outer", outer, key="k")

    job = await outer.submit(key="k")
    await app.run(until_idle=True)
    assert "would wait forever" in (await failure_of(job)).error


async def test_deploy_can_add_a_step_but_not_change_a_stored_one(virtual_cluster):
    def release(body):
        app = app_of(virtual_cluster)
        child = app.job()(same)

        @app.job("flow")
        async def flow(job: corgi.Context) -> None:
            await body(job, child)

        return app

    async def old(job, child):
        await job.step("a", same, 1)
        await job.call_all("b", child, [1, 2])
        raise corgi.FinalError("stop")

    async def added(job, child):
        assert await job.step("new", same, 5) + await job.step("a", same, 2) == 6

    first = release(old)
    job = await first.functions["flow"].submit()
    await first.run(until_idle=True)
    letters = (await first.client()).dead_letters("shop.flow", group="workers")
    for body, text in (
        (lambda job, _: job.step("a", price, Order("ada")), "the stored value of 'a' does not fit its type"),
        (lambda job, child: job.call_all("b", child, [1]), "was stored with 2 jobs of shop.same, but now has 1"),
    ):
        await letters.retry()
        await release(body).run(until_idle=True)
        assert text in (await failure_of(job)).error
    await letters.retry()
    await release(added).run(until_idle=True)
    assert await job.result() is None


async def test_direct_call_runs_every_step_here():
    app = corgi.App("shop")
    child = app.job()(same)

    @app.job()
    async def flow(job: corgi.Context) -> int:
        await job.sleep("long", "30d")
        return await job.step("a", same, 1) + await job.call("b", child, 2) + sum(await job.call_all("c", child, [3]))

    assert await flow() == 6
    assert (await error_of(corgi.Context().wait_for("a", int, timeout=None))).code == "invalid-argument"


async def test_first_request_continues_if_the_leader_starts_before_the_creation_returns(virtual_cluster, monkeypatch):
    async def create_slowly(topics, source):
        await create(topics, source)
        await barrier(topics._host, GroupId(0), timeout_s=5)
        await barrier(topics._host, GroupId(0), timeout_s=5)

    create = StepsTopics._create
    monkeypatch.setattr(StepsTopics, "_create", create_slowly)
    mq = await corgi.connect(virtual_cluster.servers, request_timeout=START_S / 2)
    await mq.topics.create("orders", kind="jobs", results="1h")
    assert await (await mq.submit("orders", b"")).send("approval", True)


async def test_steps_have_the_label_that_patterns_of_older_clients_skip(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def flow(job: corgi.Context) -> None:
        await job.step("a", same, 1)

    await flow.submit()
    await app.run(until_idle=True)
    topics = {topic.name: topic for topic in await (await app.client()).topics.list()}
    assert "label.notices_of" in topics["shop.flow.steps"].config
