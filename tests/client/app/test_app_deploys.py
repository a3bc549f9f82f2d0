"""What workers of several releases of an app store, and what they leave alone."""

import asyncio
import logging

import pytest
from app_support import app_of, working

import corgi
from corgi.client.app.declarations import differences_of, resolve_all

pytestmark = pytest.mark.long

TOPIC = "shop.sweep"


async def sweep(days: int = 30) -> int:
    return days


def release(cluster, **options):
    app = app_of(cluster)
    app.job(**options)(sweep)
    return app


async def differences(app):
    declarations = [function._declaration for function in app.functions.values()]
    return await differences_of(await app.client(), declarations, app=app.name)


async def summary(app):
    return [(one.topic, one.subject, one.state) for one in await differences(app)]


async def controls(app):
    return await (await app.client()).queues.controls(TOPIC, group="workers")


async def test_first_worker_stores_limits_before_it_takes_a_job(virtual_cluster):
    app = release(virtual_cluster, rate="1/s", key_rate="5/s", key_concurrency=3, concurrency=8, partitions=2)
    await app.functions["sweep"].submit_batch(range(10))
    began = virtual_cluster.now
    await app.run(until_idle=True)
    assert virtual_cluster.now - began > 6
    assert await controls(app) == corgi.QueueControls(False, (), 3, "5/s", 8, "1/s")
    assert await summary(app) == []


async def test_worker_never_lifts_an_operators_pause_or_limit(virtual_cluster, caplog):
    app = release(virtual_cluster, rate="100/s", key_concurrency=3)
    await app.run(until_idle=True)
    mq = await app.client()
    await mq.queues.configure(TOPIC, group="workers", rate="1/s", key_concurrency=1, concurrency=2)
    await mq.queues.pause(TOPIC, group="workers")
    with caplog.at_level(logging.WARNING):
        await app.run(until_idle=True)
    assert await controls(app) == corgi.QueueControls(True, (), 1, None, 2, "1/s")
    assert "the rate of shop.sweep stays at 1/s, although the function declares 100/s" in caplog.text
    assert "corgi queue configure shop.sweep --group workers --key-concurrency 3" in caplog.text


async def test_old_and_new_workers_do_not_overrule_each_other(virtual_cluster):
    old = release(virtual_cluster, rate="10/s", schedule="0 3 * * *")
    new = release(virtual_cluster, rate="20/s", key_rate="1/s", schedule="0 4 * * *", partitions=2)
    added = new.job("added")(sweep)
    await old.run(until_idle=True)
    async with working(old), working(new):
        await asyncio.sleep(3)
        assert await added.request(7) == await old.functions["sweep"].request(7) == 7
    expected = [(TOPIC, subject, "different") for subject in ("partition count", "rate", "schedule")]
    assert await summary(new) == expected
    await resolve_all([one for one in await differences(new) if one.resolve])
    await old.run(until_idle=True)
    assert await summary(new) == expected[:1]
    assert await controls(new) == corgi.QueueControls(False, (), 1, "1/s", None, "20/s")


async def test_schedule_runs_with_the_default_argument(virtual_cluster):
    app, runs = app_of(virtual_cluster), []

    @app.job(schedule="*/10 * * * * *", zone="Europe/Oslo")
    async def tick(note: str = "scheduled", job: corgi.Context | None = None) -> None:
        runs.append((note, job.id))

    async with working(app), working(app):
        await asyncio.sleep(35)
    assert runs[:3] == [("scheduled", f"shop.tick/0@{offset}") for offset in range(3)]
    assert len(runs) <= 4


async def test_check_shows_what_a_release_has_left_behind(virtual_cluster):
    old = release(virtual_cluster, schedule="@daily", rate="5/s")
    removed = old.job("removed", schedule="@daily")(sweep)
    await old.run(until_idle=True)
    await removed.submit(1)
    await removed.submit(2, delay="1h")
    await app_of(virtual_cluster, "shop2").job()(sweep).submit()
    await (await old.client()).topics.create("shop.events", kind="events")
    assert [(one.state, one.stored, one.command) for one in await differences(release(virtual_cluster))] == [
        ("left", "5/s", "corgi queue configure shop.sweep --group workers --rate none"),
        ("left", "@daily (UTC)", "corgi schedule delete shop.sweep shop.sweep"),
        ("left", "unfinished jobs: 2, dead letters: 0", "corgi topic delete shop.removed"),
        ("left", "@daily (UTC)", "corgi schedule delete shop.removed shop.removed"),
    ]


async def test_companion_of_another_topic_is_not_a_removed_function(virtual_cluster):
    app = release(virtual_cluster)
    await app.run(until_idle=True)
    await (await app.client()).topics.create("shop", kind="tasks")  # with the companion shop.batches
    assert await differences(app) == []


async def test_worker_completes_an_interrupted_creation(virtual_cluster):
    app = release(virtual_cluster)
    job = await app.functions["sweep"].submit()
    await (await app.client()).topics.delete("shop.sweep.batches")
    await app.run(until_idle=True)
    assert await job.result() == 30


async def test_existing_topic_keeps_its_settings(virtual_cluster):
    app = release(virtual_cluster)
    mq = await app.client()
    await mq.topics.create(TOPIC, kind="tasks", results="30d", min_compaction_lag_ms=1000)
    await app.run(until_idle=True)
    assert (await mq.topics.describe(TOPIC)).config["min_compaction_lag_ms"] == "1000"
    assert (await mq.topics.describe("shop.sweep.results")).config["retention_ms"] == str(30 * 86_400_000)


async def test_topic_without_results_is_refused(virtual_cluster):
    app = release(virtual_cluster)
    await (await app.client()).topics.create(TOPIC, kind="jobs")
    with pytest.raises(corgi.CorgiError, match="already exists without results"):
        await app.run(until_idle=True)


@pytest.mark.parametrize("default", ["all", b"all", 30])
async def test_older_jobs_get_the_default_of_a_new_argument(virtual_cluster, default):
    old, new, seen = app_of(virtual_cluster), app_of(virtual_cluster), []

    async def before() -> None: ...

    async def after(scope: type(default) = default) -> None:
        seen.append(scope)

    function = old.job("sweep", schedule="*/10 * * * * *")(before)
    new.job("sweep", schedule="*/10 * * * * *")(after)
    await old.run(until_idle=True)
    assert await summary(old) == []
    await function.submit()
    await asyncio.sleep(10)
    assert (await new.run(until_idle=True)).failed == 0
    assert seen == [default, default]


async def test_job_without_a_required_text_argument_is_a_dead_letter(virtual_cluster):
    async def before() -> None: ...

    async def after(scope: str) -> None: ...

    job = await app_of(virtual_cluster).job("sweep")(before).submit()
    new = app_of(virtual_cluster)
    new.job("sweep")(after)
    await new.run(until_idle=True)
    status = await job.status()
    assert status.state == "dead"
    assert "the argument of shop.sweep is missing" in status.error
