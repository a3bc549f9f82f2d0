"""Results, named timers, filters and early acknowledgements across promotions."""

import asyncio
from functools import partial

import pytest
from mirror_fixture import MirrorFixture, false_on_error, two_clusters
from standby_support import same, take

import corgi
from corgi.client.admin.mirrors import frozen_topics
from corgi.client.consume.received import finish_running, keep_running
from corgi.mirror import freezing
from corgi.mirror.plan import pattern
from results_support import GROUP, TOPIC, error_of, upper, working
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

ALONE = pattern([TOPIC], [r"jobs\..*"])
ALL = (TOPIC, "jobs.results", "jobs.batches")


@pytest.fixture
async def world():
    async with two_clusters(native=True) as found:
        await found.target.topics.create("own")  # so that the two clusters have different topic IDs
        await found.source.topics.create(TOPIC, partitions=1, queues=True, keyless=True, results="1h")
        yield found


async def copy_all(world):
    async with world.mirror("jobs.*"):
        for topic in ALL:
            await world.caught_up(topic)
        await same(world)


async def acknowledge(_):
    """A handler of a worker without results."""


async def test_draining_waits_for_acknowledged_job_that_still_runs(world, monkeypatch):
    checks = []
    running_jobs = freezing._running_jobs

    async def recording(*arguments):
        checks.append(await running_jobs(*arguments))
        return checks[-1]

    async def is_reported():
        return (await world.source.queues.stats(TOPIC, group=GROUP)).running == 1

    monkeypatch.setattr(freezing, "_running_jobs", recording)
    await world.source.publish(TOPIC, b"first")
    async with world.source.receiver(TOPIC, group=GROUP) as receiver:
        [job] = await receiver.receive(1, timeout=PATIENCE_S)
        keep_running(job)
        await job.ack()
        await eventually(is_reported)
        await copy_all(world)
        promoting = asyncio.create_task(world.promote("jobs.*", drain_s=3_600, catch_up_s=PATIENCE_S))
        await eventually(lambda: len(checks) > 2 or promoting.done())
        assert all(checks)
        await world.source.publish(TOPIC, b"follow-up")
        finish_running(job)
        assert (await promoting).warnings == []
    assert [job.value for job in await take(world.target, 1)] == [b"follow-up"]


async def test_draining_waits_for_a_late_report(monkeypatch):
    answers = [[], ["a job"]]

    async def running_jobs(*_):
        return answers.pop(0)

    class Freezer:
        async def handovers(self, _):
            return {}

    monkeypatch.setattr(freezing, "_running_jobs", running_jobs)
    assert await freezing._unfinished_work(Freezer(), []) == ["a job"]


async def test_status_reports_results_that_are_excluded(world):
    async def is_reported():
        return (await world.state("jobs.results")).state == "missing"

    async with world.mirror(ALONE):
        await eventually(partial(false_on_error, is_reported))
    refusal = await error_of(world.promote())
    assert refusal.code == "promotion-refused"
    assert "jobs.batches" in refusal.message


async def test_jobs_are_not_promoted_without_their_results(world):
    await copy_all(world)
    refusal = await error_of(world.promote(ALONE))
    assert refusal.code == "promotion-refused"
    assert "jobs.results" in refusal.message
    assert await frozen_topics(world.source._shell) == []

    await world.promote(r"jobs\..*", keeps_progress=bool)
    assert (await world.promote(TOPIC, keeps_progress=bool)).topics == [TOPIC]


async def test_worker_is_refused_before_a_job_whose_result_it_cannot_store(world):
    handled = []

    async def handle(job):
        handled.append(job.value)

    await world.source.submit(TOPIC, b"job")
    async with world.mirror("jobs.*", pattern((), [GROUP])):
        for topic in ALL:
            await world.caught_up(topic)
        running = world.target.run(handle, TOPIC, group=GROUP, results=True, until_idle=True)
        refusal = await error_of(running)
    assert refusal.code == "topic-mirrored"
    assert "jobs.results" in refusal.message
    assert handled == []


async def test_ids_of_named_timers_work_after_going_back(world):
    job = await world.source.submit(TOPIC, b"job", delay="1h", timer_id="job")
    cancelled, fired = [await world.source.publish(TOPIC, name, delay="1h", timer_id=name) for name in ("one", "two")]
    await copy_all(world)
    await world.promote("jobs.*")
    await world.source.topics.delete(TOPIC)
    back = MirrorFixture([world.target_broker, world.source_broker], [world.target, world.source], native=True)
    await copy_all(back)
    await back.promote()

    async with corgi.connect(world.source_broker.servers) as mq:
        assert (await mq.job(job.id).status()).state == "delayed"
        assert await mq.job(job.id).cancel()
        await mq.timers.cancel(cancelled.id)
        await mq.timers.fire(fired.id)
        assert (await mq.timers.list(TOPIC)).next == ()
        assert [message.value async for message in mq.replay(TOPIC)] == [b"two"]


async def test_deleted_job_that_ran_in_the_primary_is_not_called_expired(world):
    job = await world.source.submit(TOPIC, b"job")
    await world.source.run(acknowledge, TOPIC, group=GROUP, results=False, until_idle=True)
    await copy_all(world)
    await world.promote("jobs.*")
    await world.target.topics.trim(TOPIC, "latest")
    assert (await world.target.job(job.id).status()).state == "no_result"


async def test_standby_copies_why_jobs_have_ended(world):
    source = world.source
    jobs = [await source.submit(TOPIC, b"job") for _ in range(4)]
    await source.topics.trim(TOPIC, before={0: 1})  # before the consumer group exists
    async with world.mirror("jobs.*"):
        await world.caught_up(TOPIC)
        await source.queues.resume(TOPIC, group=GROUP)
        await source.groups.reset(GROUP, TOPIC, 2)
        await jobs[3].cancel()
        await source.run(acknowledge, TOPIC, group=GROUP, results=False, until_idle=True)
    await copy_all(world)
    await world.promote("jobs.*")
    states = [(await world.target.job(job.id).status()).state for job in jobs]
    assert states == ["expired", "skipped", "no_result", "cancelled"]


async def test_retention_in_the_standby_keeps_the_ending_of_a_reopened_job(world):
    job = await world.source.submit(TOPIC, b"job")
    await job.cancel()
    await world.source.groups.delete(GROUP)
    await copy_all(world)
    await world.promote("jobs.*")
    await world.target.topics.trim(TOPIC, "latest")
    assert (await world.target.job(job.id).status()).state == "cancelled"


async def test_first_worker_on_a_promoted_standby_chooses_its_start(world):
    await world.source.groups.set_filter(GROUP, TOPIC, {"type": "paid"})
    await world.source.publish(TOPIC, b"old", headers={"type": "paid"})
    await eventually(partial(false_on_error, partial(has_settled_set, world.source)))
    await copy_all(world)
    await world.promote("jobs.*")
    assert (await world.target.run(acknowledge, TOPIC, group=GROUP, start="latest", until_idle=True)).handled == 0


async def has_settled_set(mq):
    return bool((await mq.groups.describe(GROUP)).units)


async def test_lost_job_does_not_get_the_ending_of_another(world):
    await copy_all(world)
    lost = await world.source.submit(TOPIC, b"lost")
    await world.source_broker.stop()
    await world.promote("jobs.*", force=True)
    await world.target.publish(TOPIC, b"another")
    await world.target.run(acknowledge, TOPIC, group=GROUP, until_idle=True)
    await world.target.topics.trim(TOPIC, "latest")
    assert (await world.target.job(lost.id).status()).state == "result_expired"
    async with working(world.target, upper):
        assert await world.target.request(TOPIC, b"new", timeout=PATIENCE_S) == b"NEW"


async def test_promotion_does_not_filter_a_retried_letter(world):
    async def reject(job):
        job.reject("not yet")

    await world.source.publish(TOPIC, b"letter", headers={"type": "old"})
    await world.source.run(reject, TOPIC, group="mail", until_idle=True)
    await world.source.groups.set_filter("mail", TOPIC, {"type": "new"})
    await world.source.dead_letters(TOPIC, group="mail").retry()
    await copy_all(world)
    await world.promote("jobs.*")
    await world.target.publish(TOPIC, b"left out", headers={"type": "old"})
    await world.target.publish(TOPIC, b"match", headers={"type": "new"})
    handled = []

    async def handle(job):
        handled.append(job.value)

    await world.target.run(handle, TOPIC, group="mail", until_idle=True)
    assert sorted(handled) == [b"letter", b"match"]
