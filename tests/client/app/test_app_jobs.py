"""The jobs of an app on a virtual cluster."""

import asyncio
import functools
from contextvars import ContextVar

import pytest
from app_support import Invoice, Order, app_of, working

import corgi
from results_support import error_of, failure_of

pytestmark = pytest.mark.long


async def bill(order: Order) -> Invoice:
    return Invoice(250 * order.pieces)


async def test_first_submit_creates_the_queue_with_its_preset(virtual_cluster):
    app = app_of(virtual_cluster)
    billing = app.job(partitions=2)(bill)
    jobs = await asyncio.gather(*[billing.submit(Order("ada", number)) for number in range(5)])
    mq = await app.client()
    topic, results = await mq.topics.describe("shop.bill"), await mq.topics.describe("shop.bill.results")
    assert len(topic.partitions) == 2
    assert (topic.config["cleanup"], topic.config["min_compaction_lag_ms"]) == ("settled", "3600000")
    assert results.config["retention_ms"] == "86400000"
    assert (await app.run(until_idle=True)).handled == 5
    assert [await billing.job(job.id).result() for job in jobs] == [Invoice(250 * number) for number in range(5)]
    assert await mq.job(jobs[1].id).result() == b'{"cents":250}'


async def test_submit_options_requests_and_batches(virtual_cluster):
    app, seen = app_of(virtual_cluster), []
    billing = app.job()(bill)

    @app.job()
    async def report(title: str, job: corgi.Context) -> None:
        seen.append((title, job.message.header("corgi-batch-failed")))

    items = [Order("a"), ("key", Order("b", 2)), corgi.Message(value=Order("c", 3), key=b"c")]
    batch = await billing.submit_batch(iter(items), then=report.message("all billed"))
    delayed = await billing.submit(Order("ada"), delay="1h", dedup_id="once")
    assert (await billing.submit(Order("bob"), delay="1h", dedup_id="once")).id == delayed.id
    assert (await error_of(billing.request(Order("ada")))).code == "no-worker"
    await app.run(until_idle=True)
    assert await batch.results() == [Invoice(250), Invoice(500), Invoice(750)]
    assert seen == [("all billed", b"0")]
    resumed = billing.job(delayed.id)
    assert (await resumed.status()).state == "delayed"
    assert await resumed.cancel()
    assert [status.state async for status in resumed.follow()] == ["cancelled"]
    async with working(app):
        assert await billing.request(Order("ada", 4), key="ada", priority=9) == Invoice(1000)


async def test_tuple_argument_is_not_read_as_key_and_value(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def join(pair: tuple[str, str]) -> str:
        return "-".join(pair)

    batch = await join.submit_batch([("a", "b")])
    await app.run(until_idle=True)
    assert await batch.results() == ["a-b"]


async def test_wrong_value_stores_nothing(virtual_cluster):
    app = app_of(virtual_cluster)
    billing = app.job()(bill)
    for call in (billing.submit(Invoice(1)), billing.request("ada"), billing.submit_batch([Order("a"), 7])):
        assert (await error_of(call)).code == "codec"
    assert await (await app.client()).topics.list() == []


async def test_value_of_an_old_producer_is_a_dead_letter_that_names_the_field(virtual_cluster):
    app = app_of(virtual_cluster)
    billing = app.job()(bill)
    good = await billing.submit(Order("ada"))
    mq = await app.client()
    old = await mq.submit("shop.bill", b'{"name": "ada"}')
    empty = await mq.submit("shop.bill", None)
    assert (await app.run(until_idle=True)).failed == 2
    failure = await failure_of(old)
    assert failure.state == (await failure_of(empty)).state == "dead"
    assert "missing required field `customer`" in failure.error
    assert await good.result() == Invoice(250)


@pytest.mark.parametrize("returned", [None, "250"])
async def test_result_of_the_wrong_type_is_a_dead_letter(virtual_cluster, returned):
    app = app_of(virtual_cluster)

    @app.job()
    async def careless() -> Invoice:
        return returned

    job = await careless.submit()
    await app.run(until_idle=True)
    assert "the result of shop.careless must be of type Invoice" in (await failure_of(job)).error


async def test_each_function_has_its_own_retries_and_timeout(virtual_cluster):
    app, attempts = app_of(virtual_cluster), {}

    class NoStockError(corgi.FinalError):
        pass

    async def fail(how: str, job: corgi.Context) -> None:
        attempts.setdefault(job.message.topic, []).append(virtual_cluster.now)
        if how == "slow":
            await asyncio.sleep(3)
        raise NoStockError("none left") if how == "final" else ValueError(how)

    jobs = [
        await app.job("two", attempts=2, backoff="20s")(fail).submit("error"),
        await app.job("four", attempts=4, backoff="10ms")(fail).submit("error"),
        await app.job("final")(fail).submit("final"),
        await app.job("hurried", attempts=1, timeout="1s")(fail).submit("slow"),
        await app.job("patient", attempts=1)(fail).submit("slow"),
    ]
    await app.run(until_idle=True)
    assert [len(attempts[function.topic]) for function in app.functions.values()] == [2, 4, 1, 1, 1]
    assert attempts["shop.two"][1] - attempts["shop.two"][0] >= 15
    errors = [(await failure_of(job)).error for job in jobs]
    assert errors[:3] == ["ValueError: error", "ValueError: error", "NoStockError: none left"]
    assert "timeout" in errors[3]
    assert errors[4] == "ValueError: slow"


async def test_default_retries_last_for_about_a_day(virtual_cluster):
    policy = app_of(virtual_cluster).job()(bill)._execution.policy
    assert sum(map(policy.delay_s, range(1, policy.attempts))) > 20 * 3600


async def test_context_has_the_id_attempt_progress_and_cancellation(virtual_cluster):
    app, seen = app_of(virtual_cluster), []

    @app.job()
    async def convert(job: corgi.Context) -> None:
        if job.attempt == 1:
            raise ConnectionError
        job.progress({"percent": 10})
        try:
            await asyncio.sleep(3600)
        finally:
            seen.append((job.id, job.attempt, job.cancelled))

    job = await convert.submit()
    async with working(app):
        async for status in job.follow():
            if status.progress and not status.ended:
                await job.cancel()
    assert status.state == "cancelled"
    assert seen == [(job.id, 2, True)]


async def test_hooks_wrap_every_job_and_see_its_error(virtual_cluster):
    app, events, session = app_of(virtual_cluster), [], ContextVar("session")

    @app.around
    def inner(job):
        session.set(job.attempt)
        try:
            yield
        except ValueError as error:
            events.append(f"captured {error}")
            raise
        events.append("committed")

    @app.around
    async def outer(job):
        events.append("opened")
        try:
            yield
        finally:
            events.append("closed")

    @app.job()
    async def flaky() -> int:
        if session.get() == 1:
            raise ValueError("first")
        return session.get()

    job = await flaky.submit()
    await app.run(until_idle=True)
    assert await job.result() == 2
    assert events == ["opened", "captured first", "closed", "opened", "committed", "closed"]


async def test_failing_hook_fails_the_attempt(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.around
    def commit(job):
        yield
        raise ConnectionError("the commit failed")

    job = await app.job(attempts=2)(bill).submit(Order("ada"))
    assert (await app.run(until_idle=True)).failed == 2
    assert (await failure_of(job)).error == "ConnectionError: the commit failed"


async def test_functions_share_one_budget_and_take_turns(virtual_cluster):
    app, running, peaks = app_of(virtual_cluster, concurrency=4), set(), []

    async def work(number: int, job: corgi.Context) -> float:
        running.add(job.id)
        peaks.append(len(running))
        await asyncio.sleep(0.2)
        running.remove(job.id)
        return virtual_cluster.now

    bulk, urgent = app.job("bulk")(work), app.job("urgent")(work)
    await bulk.submit_batch(range(2000))
    async with working(app):
        await asyncio.sleep(5)
        for _ in range(5):
            began = virtual_cluster.now
            assert await urgent.request(0) - began < 1
    assert max(peaks) == 4


async def test_only_the_named_functions_run(virtual_cluster):
    app = app_of(virtual_cluster)
    first, second = [await app.job(name)(bill).submit(Order("ada")) for name in ("first", "second")]
    await app.run(only=["second"], until_idle=True)
    assert [(await job.status()).state for job in (first, second)] == ["ready", "succeeded"]
    assert "first, second" in (await error_of(app.run(only=["third"]))).hint


async def test_jobs_submit_through_the_client_of_their_worker(virtual_cluster, closed_port):
    app = corgi.App("shop", connection=corgi.connect(closed_port))
    billing = app.job()(bill)

    @app.job()
    async def checkout(order: Order) -> Invoice:
        return await billing.request(order)

    async with corgi.connect(virtual_cluster.servers) as mq, working(app, mq):
        await asyncio.sleep(2)
        assert await app.client() is mq
        assert await checkout.request(Order("ada")) == Invoice(250)


async def test_timeout_covers_connecting(virtual_cluster):
    billing = app_of(virtual_cluster).job()(bill)
    virtual_cluster.outage(5)
    for call in (billing.submit(Order("ada"), timeout="1s"), billing.request(Order("ada"), timeout="1s")):
        began = virtual_cluster.now
        error = await error_of(call)
        assert error.code in ("timeout", "unreachable")
        assert not error.in_doubt
        assert virtual_cluster.now - began < 1.1
    await asyncio.sleep(10)
    assert (await billing.submit(Order("ada"))).id.startswith("shop.bill/0@0~")


@pytest.mark.virtual_cluster(nodes=3)
async def test_worker_that_starts_without_a_majority_waits(virtual_cluster):
    app = app_of(virtual_cluster)
    billing = app.job(rate="100/s")(bill)
    await app.client()
    for node in virtual_cluster.nodes.up()[:2]:
        virtual_cluster.nodes.kill(node)
    async with working(app):
        await asyncio.sleep(40)
    async with working(app):
        await asyncio.sleep(40)
        virtual_cluster.nodes.start_all()
        await asyncio.sleep(20)
        assert await billing.request(Order("ada")) == Invoice(250)


@pytest.mark.virtual_cluster(nodes=3)
async def test_every_job_has_a_result_through_failovers(virtual_cluster):
    app = app_of(virtual_cluster)
    functions = [app.job(f"bill{number}", partitions=2)(bill) for number in range(3)]
    jobs = []
    async with working(app):
        for node in virtual_cluster.nodes.up():
            jobs += [await one.submit(Order("ada", len(jobs))) for one in functions for _ in range(5)]
            virtual_cluster.nodes.kill(node)
            await asyncio.sleep(3)
            virtual_cluster.nodes.start(node)
            await asyncio.sleep(3)
        assert [(await job.result()).cents for job in jobs] == [250 * (number // 15 * 15) for number in range(45)]


async def test_job_can_submit_to_its_own_full_queue(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job(attempts=1)
    async def crawl(depth: int, job: corgi.Context) -> None:
        if depth:
            await crawl.submit(depth - 1, headers=job.message.headers)

    await crawl.submit(3, headers={"site": "a"})
    await (await app.client()).topics.alter("shop.crawl", max_bytes=1)
    await asyncio.sleep(5)
    assert (await error_of(crawl.submit(0, timeout="2s"))).code == "topic-full"
    assert (await app.run(until_idle=True)).handled == 4


async def test_job_can_submit_a_batch_to_its_own_full_queue(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job(attempts=1)
    async def crawl(depth: int, job: corgi.Context) -> None:
        if depth:
            await crawl.submit_batch([depth - 1, corgi.Message(value=depth - 1, headers=job.message.headers)])

    await crawl.submit(2)
    await (await app.client()).topics.alter("shop.crawl", max_bytes=1)
    await asyncio.sleep(5)
    assert (await error_of(crawl.submit_batch([0]))).code == "topic-full"
    assert (await app.run(until_idle=True)).handled == 7


async def test_tuple_in_a_union_is_not_read_as_key_and_value(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job()
    async def join(names: tuple[str, str] | str) -> str:
        return names if isinstance(names, str) else "-".join(names)

    batch = await join.submit_batch([("a", "b"), "c"])
    await app.run(until_idle=True)
    assert await batch.results() == ["a-b", "c"]


@pytest.mark.parametrize(("wrapper", "cents"), [(lambda order: bill(order), 250), (lambda order: Invoice(1), 1)])  # noqa: PLW0108
async def test_plain_decorator_around_a_coroutine_function_runs_on_the_loop(virtual_cluster, wrapper, cents):
    app = app_of(virtual_cluster)
    job = await app.job()(functools.wraps(bill)(wrapper)).submit(Order("ada"))
    await app.run(until_idle=True)
    assert await job.result() == Invoice(cents)
