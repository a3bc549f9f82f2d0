"""A job holds its unique name from its submit until its first ending."""

import asyncio
from contextlib import suppress

import pytest

import corgi
from corgi.base import levels
from corgi.broker.node.limit_table import limit_uses
from corgi.client.results import submitting
from corgi.core.state.delays import dedup
from results_support import GROUP, TOPIC, connected, error_of, stored, upper, working

pytestmark = pytest.mark.long

FORGOTTEN_S = levels.remembered_ms(levels.NEWEST) / 1000 + 5


def submit(mq, **options):
    return mq.submit(TOPIC, b"job", **{"unique": "sync", **options})


async def assert_holds(mq, job, **options):
    again = await submit(mq, **options)
    assert (again.id, again.duplicate) == (job.id, True)


async def run_all(mq, handler=upper):
    await mq.run(handler, TOPIC, group=GROUP, results=True, until_idle=True)


async def reject(job):
    job.reject("no")


async def test_concurrent_submits_store_one_job(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=3)
    jobs = await asyncio.gather(*[submit(mq) for _ in range(6)])
    assert (len({job.id for job in jobs}), sum(job.duplicate for job in jobs)) == (1, 5)
    assert not (await submit(mq, unique="other")).duplicate
    async with working(mq, upper):
        assert [await job.result() for job in jobs] == [b"JOB"] * 6


@pytest.mark.parametrize("ending", ["succeeded", "dead", "cancelled", "expired", "skipped", "trimmed"])
async def test_every_ending_frees_the_name(virtual_cluster, ending):
    mq = await connected(virtual_cluster, partitions=1)
    await run_all(mq)
    first = await submit(mq, expires="5s" if ending == "expired" else None)
    await assert_holds(mq, first)
    if ending in ("succeeded", "dead"):
        await run_all(mq, upper if ending == "succeeded" else reject)
    elif ending == "cancelled":
        await first.cancel()
    elif ending == "skipped":
        await mq.groups.reset(GROUP, TOPIC, to="latest")
    elif ending == "trimmed":
        await mq.topics.trim(TOPIC, await mq.topics.offsets(TOPIC))
    with suppress(corgi.JobFailed):
        await first.result()
    second = await submit(mq)
    assert not second.duplicate
    await assert_holds(mq, second)


@pytest.mark.parametrize("early", [False, True])
async def test_delayed_jobs_keep_their_names_when_they_fire(virtual_cluster, early):
    mq = await connected(virtual_cluster, partitions=1)
    await mq.submit(TOPIC, b"plain", delay="5s")
    first, second = await submit(mq, delay="5s"), await submit(mq, delay="5s", unique="other")
    await assert_holds(mq, first)
    await (mq.jobs.run_all_now(TOPIC, group=GROUP) if early else asyncio.sleep(6))
    assert len(await stored(mq, TOPIC)) == 3
    await assert_holds(mq, first)
    await first.cancel()
    assert not (await submit(mq)).duplicate
    await assert_holds(mq, second, unique="other")


async def test_cancelled_timer_frees_the_name(virtual_cluster):
    mq = await connected(virtual_cluster)
    await (await submit(mq, delay="30d")).cancel()
    assert not (await submit(mq)).duplicate


@pytest.mark.parametrize("partitions", [1, 4])
async def test_name_applies_to_one_key(virtual_cluster, partitions):
    mq = await connected(virtual_cluster, partitions=partitions)
    jobs = {key: await submit(mq, key=key) for key in ("a", "b", None)}
    assert not any(job.duplicate for job in jobs.values())
    for key, job in jobs.items():
        await assert_holds(mq, job, key=key)
    assert not (await submit(mq, key="a", unique=None, dedup_id="sync")).duplicate


async def test_reopened_job_does_not_take_its_name_back(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    await submit(mq)
    await run_all(mq)
    await mq.groups.reset(GROUP, TOPIC, to="earliest")
    second = await submit(mq)
    assert not second.duplicate
    await mq.groups.reset(GROUP, TOPIC, to="earliest")
    await assert_holds(mq, second)


async def test_repeated_request_returns_its_own_ended_job(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster, partitions=1)
    send_once = submitting.send_once

    async def lose_first_reply(*arguments):
        monkeypatch.setattr(submitting, "send_once", send_once)
        await send_once(*arguments)
        await run_all(mq)
        assert not (await submit(mq)).duplicate
        return await send_once(*arguments)

    monkeypatch.setattr(submitting, "send_once", lose_first_reply)
    job = await submit(mq)
    assert (job.duplicate, await job.result(), len(await stored(mq, TOPIC))) == (False, b"JOB", 2)


@pytest.mark.parametrize("delay", [None, "1h"])
async def test_late_copy_of_a_duplicate_stores_nothing(virtual_cluster, monkeypatch, delay):
    mq = await connected(virtual_cluster, partitions=1)
    first = await submit(mq, delay=delay)
    send_once = submitting.send_once
    sent = []

    async def keep_a_copy(*arguments):
        sent.append(arguments)
        return await send_once(*arguments)

    monkeypatch.setattr(submitting, "send_once", keep_a_copy)
    await assert_holds(mq, first)
    await first.cancel()
    _, reply = await send_once(*sent[0])
    assert reply.duplicate
    assert not (await submit(mq)).duplicate


async def test_expired_job_frees_the_name_without_a_worker(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    await submit(mq, expires="5s")
    await asyncio.sleep(6)
    jobs = await asyncio.gather(submit(mq), submit(mq))
    assert sorted(job.duplicate for job in jobs) == [False, True]
    await run_all(mq)
    assert [await job.result() for job in jobs] == [b"JOB"] * 2


async def test_running_job_keeps_the_name_past_its_expiry(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    async with working(mq, lambda _: asyncio.sleep(10)):
        first = await submit(mq, expires="5s")
        await asyncio.sleep(6)
        await assert_holds(mq, first)


async def test_limit_counts_names_while_their_jobs_wait(virtual_cluster, monkeypatch):
    monkeypatch.setattr(dedup, "IDS_MAX", 10)
    mq = await connected(virtual_cluster, partitions=1)

    def ratio():
        uses = limit_uses(virtual_cluster.nodes.process_of(1).node.services)
        return next(use.ratio for use in uses if use.name == "dedup-ids")

    for number in range(10):
        await submit(mq, unique=str(number))
        await asyncio.sleep(FORGOTTEN_S)
        assert ratio() == (number + 1) / 10
    assert (await error_of(submit(mq))).code == "too-many-dedup-ids"
    await run_all(mq)
    await asyncio.sleep(FORGOTTEN_S)
    assert ratio() == 0
    try:
        await submit(mq)
    except corgi.CorgiError:
        assert ratio() == 1
    await asyncio.sleep(FORGOTTEN_S)
    await submit(mq)


async def test_full_table_frees_only_the_names_of_ended_jobs(virtual_cluster, monkeypatch):
    monkeypatch.setattr(dedup, "IDS_MAX", 40)
    mq = await connected(virtual_cluster, partitions=1)
    waiting = await submit(mq, delay="30d")
    for number in range(19):
        await submit(mq, unique=str(number))
    assert (await error_of(submit(mq, unique="new"))).code == "too-many-dedup-ids"
    await assert_holds(mq, waiting)
    for round_ in range(12):
        await run_all(mq)
        await asyncio.sleep(FORGOTTEN_S)
        for number in range(5):
            await submit(mq, unique=f"{round_}/{number}")
    await assert_holds(mq, waiting)


@pytest.mark.parametrize(
    "options",
    [{"dedup_id": "a"}, {"timer_id": "a", "delay": "1h"}, {"replace": True}, {"partition": 0}, {"unique": ""}],
    ids=str,
)
async def test_invalid_options_are_refused(virtual_cluster, options):
    mq = await connected(virtual_cluster)
    error = await error_of(submit(mq, **options))
    assert (error.code, "unique" in error.message) == ("invalid-argument", True)


def test_function_takes_a_unique_name(corgi_embedded):
    app = corgi.App("shop")

    @app.job()
    def double(number: int) -> int:
        return 2 * number

    first, again = [double.sync.submit(number, unique="sync") for number in (1, 2)]
    assert corgi_embedded.run_until_idle_sync(app).handled == 1
    assert (again.id, again.duplicate, again.result()) == (first.id, True, 2)
    assert not double.sync.submit(3, unique="sync").duplicate
