"""After jobs were deleted without being copied, a standby keeps what published them, and follows everything else."""

from functools import partial

import pytest
from mirror_fixture import two_clusters
from standby_support import NEVER, job_state_of, machine_of, refuse_items, same, stall, take

from corgi.base.job_state import CopiedSchedule
from corgi.mirror import jobs
from waiting import eventually

pytestmark = pytest.mark.long

QUEUE = {"partitions": 1, "queues": True, "keyless": True}
YEARLY = "0 0 1 7 *"


@pytest.fixture
async def world(monkeypatch):
    monkeypatch.setattr(jobs, "RETRY_S", 0.05)
    monkeypatch.setattr(jobs, "REPORT_S", 0.05)
    async with two_clusters(native=True) as found:
        await found.source.topics.create("jobs", **QUEUE, cleanup="settled", cleanup_groups=["workers"])
        await found.source.topics.create("next", **QUEUE)
        yield found


def timer_count(world):
    return len(job_state_of(world.target_broker)[2])


def schedules(world):
    return {name: cron for name, (cron, _) in job_state_of(world.target_broker)[3].items()}


def id_count(broker):
    machine, _ = machine_of(broker)
    return len(list(filter(None, machine.dedup_ids.freeze().portable(machine.elapsed_ms))))


async def copy(world):
    async with world.mirror():
        await same(world)


async def finish_job(world):
    """Handle a job by publishing a follow-up, and wait until the primary has deleted it."""

    async def has_deleted():
        return (await world.source.topics.offsets("jobs", "earliest"))[0] > 0

    await world.source.publish("next", b"follow-up")
    await take(world.source, 1)
    await eventually(has_deleted)


async def fire_and_finish(world):
    await world.source.jobs.run_all_now("jobs", group="workers")
    await finish_job(world)


async def pass_cycles(world):
    """Wait until the mirror has written everything that the primary had before the call, or has withheld it."""

    def has_limit(limit):
        sets = job_state_of(world.target_broker)[1]
        return "workers" in sets and sets["workers"][2].concurrency == limit

    for limit in (101, 102, 103):
        await world.source.queues.configure("jobs", group="workers", concurrency=limit)
        await eventually(partial(has_limit, limit))


async def test_later_timers_end_while_the_one_in_the_gap_stays(world, monkeypatch):
    await world.source.publish("jobs", b"first", key="k", delay="1h")
    await copy(world)
    await fire_and_finish(world)
    stall(monkeypatch, "next")
    async with world.mirror(stall_s=0.05):
        await pass_cycles(world)
        later = await world.source.publish("jobs", b"later", key="k", delay="1h")
        await eventually(lambda: timer_count(world) == 2)
        await later.cancel()
        await eventually(lambda: timer_count(world) == 1)
    await world.source_broker.stop()
    await world.promote(force=True)
    await world.target.jobs.run_all_now("jobs", group="workers")
    assert [job.value for job in await take(world.target, 1)] == [b"first"]


@pytest.mark.parametrize("replaced", ["before the restart", "after the restart"])
async def test_named_timer_in_the_gap_is_neither_replaced_nor_ended(world, monkeypatch, replaced):
    replace = partial(world.source.publish, "jobs", b"second", key="k", delay="2h", timer_id="reminder")
    await world.source.publish("jobs", b"first", key="k", delay="1h", timer_id="reminder")
    await copy(world)
    before = job_state_of(world.target_broker)[2]
    await fire_and_finish(world)
    if replaced == "before the restart":
        second = await replace()
    async with world.mirror(stall_s=0.05):
        with monkeypatch.context() as patch:
            stall(patch, "next")
            await pass_cycles(world)
            if replaced == "after the restart":
                second = await replace()
                await pass_cycles(world)
            await second.cancel()
            await pass_cycles(world)
            assert job_state_of(world.target_broker)[2] == before
        await same(world)


async def test_schedules_that_have_not_run_in_the_gap_are_followed(world, monkeypatch):
    put = world.source.schedules.put
    for name in ("changed", "deleted", "moved"):
        await put(name, "jobs", b"", cron=NEVER)
    await copy(world)
    await put("moved", "jobs", b"", cron=YEARLY)  # to a mirror, this looks like a run
    await put("new", "jobs", b"", cron=NEVER)
    await world.source.publish("next", b"follow-up")
    async with world.mirror(stall_s=0.05):
        with monkeypatch.context() as patch:
            stall(patch, "next")
            await pass_cycles(world)
            await put("changed", "jobs", b"", cron=YEARLY)
            await world.source.schedules.delete("deleted", "jobs")
            await eventually(lambda: schedules(world) == {"changed": YEARLY, "moved": NEVER, "new": NEVER})
        await same(world)


async def test_follow_up_in_the_gap_is_not_taken_for_a_duplicate(world, monkeypatch):
    def publish(mq, name):
        return mq.publish("jobs", name.encode(), key="k", dedup_id=name, dedup_for="1h")

    await copy(world)
    await publish(world.source, "lost")
    await finish_job(world)
    stall(monkeypatch, "next")
    async with world.mirror(stall_s=0.05):
        await pass_cycles(world)
        await publish(world.source, "copied")
        await eventually(lambda: id_count(world.target_broker))
    await world.source_broker.stop()
    await world.promote(force=True)
    assert (await publish(world.target, "copied")).duplicate
    assert not (await publish(world.target, "lost")).duplicate


async def test_timer_in_the_gap_stays_while_the_schedule_that_it_created_is_refused(world, monkeypatch):
    await world.source.publish("jobs", b"first", key="k", delay="1h", timer_id="reminder")
    await copy(world)
    before = job_state_of(world.target_broker)[2]
    await fire_and_finish(world)
    await world.source.schedules.put("result", "next", b"", cron=NEVER)
    await world.source.publish("jobs", b"second", key="k", delay="2h", timer_id="reminder")
    async with world.mirror(stall_s=0.05):
        with monkeypatch.context() as patch:
            refuse_items(patch, CopiedSchedule)
            await pass_cycles(world)
            assert job_state_of(world.target_broker)[2] == before
        await same(world)
