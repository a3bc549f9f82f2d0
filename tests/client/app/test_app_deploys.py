"""The declarations that workers of several releases of an app store or keep."""

import asyncio
import logging

import pytest
from app_support import app_of, working

import corgi
from corgi.base.jobs.declarations import Origin
from corgi.client.admin.queue_controls import GroupQueues, change_of
from corgi.client.admin.schedules import Schedules
from corgi.client.app.declarations import differences_of, override
from corgi.client.transport.requests import route_of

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
    assert "the key_concurrency of shop.sweep stays at 1" in caplog.text
    assert "to follow the code, run: corgi app apply" in caplog.text


OLD = {"concurrency": 8, "rate": "10/s", "schedule": "0 3 * * *", "partitions": 3}
NEW = {"concurrency": 3, "key_rate": "1/s", "schedule": "0 4 * * *", "partitions": 3}
BARE = {"partitions": 3}


async def in_force(app):
    """Return the stored limits and schedule as options of a function, once all partitions agree."""
    mq = await app.client()
    queues = GroupQueues(mq._shell, "workers", await route_of(mq._shell, TOPIC))
    assert len({reply.controls for reply in await queues._count(paused_keys=False)}) == 1
    stored = await controls(app)
    limits = {name: value for name in ("concurrency", "rate", "key_rate") if (value := getattr(stored, name))}
    return BARE | limits | dict([("schedule", one.cron) for one in await mq.schedules.list(TOPIC)][:1])


async def deploy(cluster, options):
    app = release(cluster, **options)
    await app.run(until_idle=True)
    return app


async def store_as_release_0_10(mq, *, cron, **limits):
    route = await route_of(mq._shell, TOPIC)
    await GroupQueues(mq._shell, "workers", route, Origin.UNKNOWN).change(change_of(limits))
    await Schedules(mq._shell, Origin.UNKNOWN).put(TOPIC, TOPIC, b"30", cron=cron)


async def test_each_deploy_and_rollback_replaces_limits_and_schedule(virtual_cluster, caplog):
    for options in (OLD, NEW, BARE, NEW, OLD):
        assert await in_force(await deploy(virtual_cluster, options)) == options
    assert "stays at" not in caplog.text


async def test_restarted_old_worker_reverts_nothing(virtual_cluster):
    old, new = release(virtual_cluster, **OLD), release(virtual_cluster, **NEW)
    async with working(old):
        await asyncio.sleep(3)
        async with working(new):
            await asyncio.sleep(3)
            assert await in_force(new) == NEW
            await deploy(virtual_cluster, OLD)
            await asyncio.sleep(60)
            assert await in_force(new) == NEW


async def test_withdrawn_canary_leaves_the_old_declaration(virtual_cluster):
    old = release(virtual_cluster, **OLD)
    async with working(old):
        await asyncio.sleep(120)
        assert await in_force(await deploy(virtual_cluster, NEW)) == NEW
        await asyncio.sleep(15)
        assert await in_force(old) == OLD


@pytest.mark.virtual_cluster(nodes=3)
async def test_new_leader_keeps_the_declaration_in_force(virtual_cluster):
    old, new = await deploy(virtual_cluster, OLD), release(virtual_cluster, **NEW)
    async with working(new):
        await asyncio.sleep(3)
        async with working(old):
            await asyncio.sleep(3)
            mq = await new.client()
            virtual_cluster.nodes.kill((await mq.topics.describe(TOPIC)).partitions[0].leader)
            for _ in range(10):
                await asyncio.sleep(3)
                assert await in_force(new) == NEW


async def test_absent_function_removes_nothing(virtual_cluster):
    old, other = await deploy(virtual_cluster, OLD), app_of(virtual_cluster)
    other.job("added")(sweep)
    async with working(other):
        await asyncio.sleep(30)
    assert await in_force(old) == OLD


async def test_deploy_keeps_what_an_operator_has_set_until_apply(virtual_cluster):
    mq = await (await deploy(virtual_cluster, OLD)).client()
    await mq.queues.configure(TOPIC, group="workers", concurrency=5, rate="10/s")
    await mq.schedules.put(TOPIC, TOPIC, b"30", cron="0 5 * * *")
    new = await deploy(virtual_cluster, NEW)
    assert await in_force(new) == NEW | {"concurrency": 5, "rate": "10/s", "schedule": "0 5 * * *"}
    await override(mq, [new.functions["sweep"]._declaration])
    await mq.queues.configure(TOPIC, group="workers", rate=None)
    assert await in_force(new) == NEW
    assert await in_force(await deploy(virtual_cluster, OLD)) == OLD


async def test_deploy_does_not_restore_what_an_operator_has_removed(virtual_cluster, caplog):
    mq = await (await deploy(virtual_cluster, OLD)).client()
    await mq.queues.configure(TOPIC, group="workers", concurrency=None)
    await mq.schedules.delete(TOPIC)
    assert await in_force(await deploy(virtual_cluster, NEW)) == BARE | {"key_rate": "1/s"}
    assert "the schedule of shop.sweep stays at none" in caplog.text


async def test_values_that_an_older_worker_has_added_are_the_apps(virtual_cluster):
    new = release(virtual_cluster, **BARE)
    mq = await new.client()
    await mq.topics.create(TOPIC, kind="tasks", partitions=3)
    await store_as_release_0_10(mq, cron="0 3 * * *", concurrency=8)
    async with working(new):
        await asyncio.sleep(3)
        assert await in_force(new) == BARE
        await store_as_release_0_10(mq, cron="0 3 * * *", concurrency=8)  # it restarts, and then attaches
        await mq.run(print, TOPIC, group="workers", until_idle=True)
        await asyncio.sleep(3)
        assert await in_force(new) == BARE


async def test_value_of_unknown_origin_is_the_apps_only_if_they_agree(virtual_cluster):
    mq = await app_of(virtual_cluster).client()
    await mq.topics.create(TOPIC, kind="tasks", partitions=3)
    await store_as_release_0_10(mq, cron="@daily", concurrency=20, rate="20/s")
    await store_as_release_0_10(mq, cron=OLD["schedule"], concurrency=8, rate="1/s")
    assert await in_force(await deploy(virtual_cluster, OLD)) == OLD | {"rate": "1/s"}
    assert await in_force(await deploy(virtual_cluster, NEW)) == NEW | {"rate": "1/s"}


async def test_lower_limit_revokes_the_jobs_that_old_workers_have_prefetched(virtual_cluster):
    running, counts = set(), []

    async def export(number: int) -> None:
        running.add(number)
        counts.append(len(running))
        await asyncio.sleep(5)
        running.remove(number)

    old, new = app_of(virtual_cluster, concurrency=4), app_of(virtual_cluster)
    function = old.job(concurrency=50)(export)
    new.job(concurrency=1)(export)
    await function.submit_batch(range(12))
    async with working(old):
        await asyncio.sleep(2)
        async with working(new):
            await asyncio.sleep(60)
    assert counts == [1, 2, 3, 4, *[1] * 8]


async def test_partition_count_cannot_follow_a_deploy(virtual_cluster, caplog):
    await deploy(virtual_cluster, {})
    assert await summary(await deploy(virtual_cluster, BARE)) == [(TOPIC, "partition count", "different")]
    assert "it cannot be changed" in caplog.text


async def test_schedule_runs_with_the_default_argument(virtual_cluster):
    app, runs = app_of(virtual_cluster), []

    @app.job(schedule="*/10 * * * * *", zone="Europe/Oslo")
    async def tick(note: str = "scheduled", job: corgi.Context | None = None) -> None:
        runs.append((note, job.id))

    async with working(app), working(app):
        await asyncio.sleep(35)
    positions = [(argument, job_id.partition("~")[0]) for argument, job_id in runs[:3]]
    assert positions == [("scheduled", f"shop.tick/0@{offset}") for offset in range(3)]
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

    old, new = app_of(virtual_cluster), app_of(virtual_cluster)
    function = old.job("sweep")(before)
    await old.run(until_idle=True)
    job = await function.submit()
    new.job("sweep")(after)
    await new.run(until_idle=True)
    status = await job.status()
    assert status.state == "dead"
    assert "the argument of shop.sweep is missing" in status.error
