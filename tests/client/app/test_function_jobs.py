"""Listing and looking up a function's jobs in any state."""

import asyncio

import pytest
from app_support import Order, app_of, until_state, working

import corgi
from corgi.broker.queues.flows import sleeps
from corgi.broker.queues.steering import job_lists
from corgi.client import pages
from corgi.client.admin.job_lookup import JobQueue, job_in_any_state, search_jobs

pytestmark = pytest.mark.long

G = {"group": "workers"}


def bookings(cluster, **options):
    app = app_of(cluster)

    @app.job(key_concurrency=10, backoff="1h", backoff_max="1h", **options)
    async def book(order: Order, job: corgi.Context) -> int:
        match order.customer:
            case "waiting":
                await job.wait_for("approval", bool, timeout="7d")
            case "retrying":
                raise OSError("the line is busy")
            case "dead" if not app.is_fixed:
                raise corgi.FinalError("sold out")
            case "running":
                await job.sleep("nothing", 0)
                await app.ended.wait()
        return order.pieces

    app.is_fixed, app.ended = False, asyncio.Event()
    return app, book


async def every(function, **options):
    """Return the jobs of all pages."""
    page = await function.jobs(**options)
    return page.items if page.next is None else page.items + await every(function, **options | {"after": page.next})


async def test_jobs_of_a_key_are_listed_in_every_state(virtual_cluster):
    app, book = bookings(virtual_cluster, partitions=3)
    assert await book.jobs(key="ada") == corgi.Page([], None)
    states = ["succeeded", "dead", "retrying", "waiting", "running"]
    jobs = {state: await book.submit(Order(state), key="ada") for state in states}
    await book.submit(Order("succeeded"), key="bob")
    async with working(app):
        for state, job in jobs.items():
            await until_state(job, state)
        await asyncio.sleep(1)
        await (await app.client()).queues.pause(book.topic, **G)
        jobs |= {state: await book.submit(Order(state), key="ada") for state in ("cancelled", "ready")}
        await jobs["cancelled"].cancel()
        jobs["delayed"] = await book.submit(Order("delayed"), key="ada", delay="2d")

        for limit in (1, 3, 100):
            listed = await every(book, key="ada", limit=limit)
            assert [(one.id, one.state) for one in listed] == [(job.id, state) for state, job in jobs.items()][::-1]
        assert [one.argument for one in listed] == [Order(one.state) for one in listed]
        assert {one.state for one in listed if one.due} == {"delayed", "waiting", "retrying"}
        assert {one.state for one in listed if one.ended} == {"succeeded", "dead", "cancelled"}
        assert {one.state for one in listed if one.error} == {"dead", "retrying"}
        assert len(await every(book)) == len(jobs) + 1
        mq = await app.client()
        for state, job in jobs.items():
            assert [one.id for one in await every(book, key="ada", state=state)] == [job.id]
            assert [one.id for one in await every(book, state=state) if one.key == b"ada"] == [job.id]
            assert (await job_in_any_state(mq.jobs, job.id, **G)).state == state
        app.ended.set()


async def test_retried_job_is_listed_once(virtual_cluster):
    app, book = bookings(virtual_cluster)
    job = await book.submit(Order("dead"), key="ada")
    async with working(app):
        await until_state(job, "dead")
        app.is_fixed = True
        await (await app.client()).dead_letters(book.topic, **G).retry()
        await job.result()
        assert [(one.id, one.state) for one in await every(book, key="ada", limit=1)] == [(job.id, "succeeded")]


@pytest.mark.parametrize("delay", [None, "1d"])
async def test_pages_are_bounded_in_bytes_and_omit_nothing(mq, monkeypatch, delay):
    monkeypatch.setattr(pages, "PAGE_BYTES", 25_000)
    await mq.topics.create("large", kind="jobs", partitions=2)
    values = [b"%010000d" % number for number in range(12)]
    for value in values:
        await mq.publish("large", value, key="ada", delay=delay)
    for limit in (1, 100):
        found, after = [], None
        while not found or after:
            page = await mq.jobs.list("large", key="ada", after=after, limit=limit, **G)
            assert len(page.items) <= min(limit, 2)
            found, after = found + page.items, page.next
        assert [job.message.value for job in found] == values[::-1]


async def test_search_finds_names_keys_and_tasks(mq):
    for topic in ("orders", "celery"):
        await mq.topics.create(topic, kind="tasks" if topic == "orders" else "jobs")
    queues = [JobQueue("orders", "workers", True, False), JobQueue("celery", "workers", False, True)]
    queues.append(JobQueue("deleted", "workers", True, True))
    named = await mq.submit("orders", b"", key="ada", name="order-7")
    both = await mq.submit("orders", b"", key="order-8", name="order-8")
    for task_id in ("order-7", "order-77"):
        await mq.publish("celery", b"", headers={"task": "mail", "id": task_id})
    for _ in range(11):
        await mq.submit("orders", b"", key="many")

    async def search(text):
        matches = await search_jobs(mq.jobs, text, queues)
        return [one.id for one in matches.found], matches.incomplete

    assert await search("order-7") == (["celery/0@0", named.id], [])
    assert await search("ada") == ([named.id], [])
    assert await search("order-8") == ([both.id], [])
    assert await search("order\n") == ([], [])
    found, incomplete = await search("many")
    assert (len(found), incomplete) == (10, [(queues[0], "key")])


async def test_mistyped_id_is_not_found(mq):
    await mq.topics.create("orders", kind="tasks", partitions=1)
    await mq.submit("orders", b"first")
    job, delayed = await mq.submit("orders", b""), await mq.submit("orders", b"", delay="1d")
    timer = delayed.id.partition("~")[0]
    wrong = [job.id.replace("0@1", typo) for typo in ("0@0", "0@11", "1@1")]
    wrong += [f"{job.id[:-24]}{'1' * 24}", f"{timer}00~{'1' * 24}~1"]
    for id_ in wrong:
        assert await mq.job(id_).status() == corgi.JobStatus("not_found"), id_
        with pytest.raises(corgi.JobFailed, match="was not found"):
            await mq.job(id_).result()


async def test_run_now_is_refused_only_while_a_flow_waits_for_a_step(virtual_cluster):
    app, runs = app_of(virtual_cluster), []

    @app.job()
    async def remind(job: corgi.Context) -> None:
        await job.sleep("pause", "1m")
        runs.append(virtual_cluster.now)
        job.message.postpone("1h")

    async with working(app):
        await asyncio.sleep(1)
        mq = await app.client()
        await mq.publish(remind.topic, None)
        await asyncio.sleep(1)
        with pytest.raises(corgi.CorgiError, match="job-waiting"):
            await mq.jobs.run_now(f"{remind.topic}/0@0", **G)
        await asyncio.sleep(70)
        await mq.jobs.run_now(f"{remind.topic}/0@0", **G)
        await asyncio.sleep(1)
    assert len(runs) == 2


async def test_call_of_a_cancelled_child_is_cancelled(virtual_cluster):
    app, book = bookings(virtual_cluster)

    @app.job(attempts=1)
    async def trip(job: corgi.Context) -> None:
        await job.call("hotel", book, Order("waiting"))

    job = await trip.submit()
    async with working(app):
        [step] = (await until_state(job, "waiting")).steps
        await book.job(step.children[0].id).cancel()
        [step] = (await until_state(job, "dead")).steps
    assert (step.state, step.children[0].state) == ("cancelled", "cancelled")


async def test_debounced_job_is_listed_once_with_its_last_argument(virtual_cluster):
    _, book = bookings(virtual_cluster)
    for pieces in range(3):
        await book.submit(Order("ada", pieces), key="ada", debounce="1m")
    for limit in (1, 100):
        [job] = await every(book, key="ada", limit=limit)
        assert (job.state, job.argument.pieces) == ("delayed", 2)


async def test_long_flow_that_has_died_is_found_although_its_message_is_deleted(virtual_cluster):
    app = app_of(virtual_cluster)

    @app.job(key_concurrency=5, partitions=1)
    async def ship(wait: str, job: corgi.Context) -> None:
        await job.sleep("transit", wait)
        raise corgi.FinalError("lost")

    async with working(app):
        mq = await app.client()
        old = [await ship.submit("70m", key="ada") for _ in range(2)]
        await asyncio.sleep(4_500)
        new = await ship.submit("1s", key="ada")
        await until_state(new, "dead")
        assert not (await mq.trace(ship.topic, at=(0, 0), include_deleted=True))[0].stored
        for options in ({"key": "ada"}, {"key": "ada", "limit": 1}, {"state": "dead", "limit": 2}):
            listed = await every(ship, **options)
            assert sorted(job.id for job in listed) == sorted(job.id for job in [*old, new])
            assert all(job.state == "dead" and "lost" in job.error for job in listed)
        assert (await job_in_any_state(mq.jobs, f"{ship.topic}/0@0", "workers")).job_id == old[0].id
        assert await every(ship, key="bob") == []
        await mq.dead_letters(ship.topic, **G).drop()
        assert [job.id for job in await every(ship, key="ada")] == [new.id]


@pytest.mark.parametrize("mailbox", [False, True])
async def test_flow_that_is_postponed_after_its_value_can_run_now(virtual_cluster, mailbox):
    app, runs = app_of(virtual_cluster), []

    @app.job()
    async def approve(job: corgi.Context) -> None:
        if mailbox:
            async for _ in job.receive("ok", bool, timeout="7d"):
                break
        else:
            await job.wait_for("ok", bool, timeout="7d")
        runs.append(1)
        if len(runs) == 1:
            job.message.postpone("1h")

    async with working(app):
        mq, job = await app.client(), await approve.submit()
        await until_state(job, "waiting")
        with pytest.raises(corgi.CorgiError, match="job-waiting"):
            await mq.jobs.run_now(job.id, **G)
        await job.send("ok", True)
        await asyncio.sleep(5)
        await mq.jobs.run_now(job.id, **G)
        await asyncio.sleep(5)
        assert (await job.status()).state == "succeeded"


async def test_listing_by_key_does_not_examine_the_other_waiting_jobs(virtual_cluster, monkeypatch):
    app, book = bookings(virtual_cluster, partitions=1)
    async with working(app):
        jobs = [await book.submit(Order("waiting", 1), key=f"k{number}") for number in range(40)]
        await until_state(jobs[-1], "waiting")
        examined, state_of = [], job_lists._state_of
        monkeypatch.setattr(job_lists, "_state_of", lambda *args: examined.append(args[1]) or state_of(*args))
        assert (await job_in_any_state((await app.client()).jobs, jobs[0].id, "workers")).state == "waiting"
        assert set(examined) == {0}
        assert [job.state for job in await every(book, key="k7")] == ["waiting"]
        assert set(examined) == {0, 7}


async def test_page_of_unfinished_jobs_takes_a_request_for_each_state(virtual_cluster, monkeypatch):
    app, book = bookings(virtual_cluster, partitions=1)
    async with working(app):
        jobs = [await book.submit(Order("waiting", 1), key=f"k{number}") for number in range(40)]
        for job in jobs:
            await until_state(job, "waiting")
        requests, page = [], job_lists.JobLists._page

        def counted(lists, consumers, message):
            requests.append(message)
            return page(lists, consumers, message)

        monkeypatch.setattr(job_lists.JobLists, "_page", counted)
        listed = await book.jobs(limit=30)
        assert [(job.id, job.state) for job in listed.items] == [(job.id, "waiting") for job in jobs[:9:-1]]
        assert len(requests) == 4


async def test_sleep_that_has_ended_by_the_date_can_run_now(virtual_cluster, monkeypatch):
    app = app_of(virtual_cluster)

    @app.job()
    async def nap(job: corgi.Context) -> None:
        await job.sleep("nap", "1h")

    async with working(app):
        mq, job = await app.client(), await nap.submit()
        await until_state(job, "waiting")
        with pytest.raises(corgi.CorgiError, match="job-waiting"):
            await mq.jobs.run_now(job.id, **G)
        is_asleep = sleeps.is_asleep
        monkeypatch.setattr(sleeps, "is_asleep", lambda *args: is_asleep(*args[:-1], args[-1] + 3_600_000))  # an outage
        await mq.jobs.run_now(job.id, **G)
        assert "expedited" in [event.kind for event in (await mq.trace(job.id))[0].events]
