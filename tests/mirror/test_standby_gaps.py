"""After jobs were deleted without being copied, a standby keeps what published them, and follows everything else."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from gap_support import (
    QUEUE,
    clusters_with_jobs,
    copy,
    delayed_values,
    finish_job,
    fire_and_finish,
    gap_end,
    pass_cycles,
    remind,
    timer_count,
)
from msgspec.structs import replace
from standby_support import NEVER, job_state_of, machine_of, refuse_items, same, stall, take

from corgi import CorgiError
from corgi.base.mirroring.job_state import CopiedSchedule, CopiedTimer
from corgi.broker.service.kept_jobs import KeptJobs
from corgi.mirror import jobs
from corgi.mirror.batches import prepare
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.cuts import CutMessages
from corgi.mirror.job_partition import JobPartition
from corgi.mirror.target import Target
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

YEARLY = "0 0 1 7 *"


@pytest.fixture
async def world(monkeypatch):
    async with clusters_with_jobs(monkeypatch) as found:
        yield found


def schedules(world):
    return {name: cron for name, (cron, _) in job_state_of(world.target_broker)[3].items()}


def id_count(broker):
    machine, _ = machine_of(broker)
    return len(list(filter(None, machine.dedup_ids.freeze().portable(machine.elapsed_ms))))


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


@pytest.mark.parametrize("keeps_progress", [False, True])
@pytest.mark.parametrize("replaced", ["before the restart", "after the restart"])
async def test_named_timer_in_the_gap_survives_beside_its_successor(world, monkeypatch, replaced, keeps_progress):
    await remind(world, b"first")
    await copy(world)
    await fire_and_finish(world)
    if replaced == "before the restart":
        await remind(world, b"second")
    stall(monkeypatch, "next")
    async with world.mirror(stall_s=0.05):
        await pass_cycles(world)
        if replaced == "after the restart":
            await remind(world, b"second")
            await pass_cycles(world)
    await world.source_broker.stop()
    await world.promote(force=True, keeps_progress=lambda _: keeps_progress)
    assert await delayed_values(world) == [b"first", b"second"]


@pytest.mark.parametrize("end", ["same mirror", "new mirror", "planned promotion"])
async def test_stand_in_survives_restarts_until_the_trouble_ends(world, monkeypatch, end):
    await remind(world, b"first")
    await copy(world)
    await fire_and_finish(world)
    await remind(world, b"second")
    with monkeypatch.context() as patch:
        stall(patch, "next")
        for is_last in (False, True):
            async with world.mirror(stall_s=0.05):
                await pass_cycles(world)
                assert timer_count(world) == 2
                if is_last and end == "same mirror":
                    patch.undo()
                    await same(world)
    if end == "new mirror":
        await copy(world)
    await world.promote(catch_up_s=PATIENCE_S)
    assert await delayed_values(world) == [b"second"]


@pytest.mark.parametrize("named", [False, True])
async def test_running_mirror_keeps_the_timer_of_a_job_that_was_deleted_early(world, monkeypatch, named):
    monkeypatch.setattr(KeptJobs, "keep", lambda *_: None)
    await (remind(world, b"first") if named else world.source.publish("jobs", b"first", key="k", delay="1h"))
    await world.commit("g", 0, "jobs")
    async with world.mirror(stall_s=0.05):
        await world.has_offsets("g", {0: 0})
        await pass_cycles(world)
        stall(monkeypatch, "next")
        may_read = asyncio.Event()
        with monkeypatch.context() as patch:
            stall(patch, "jobs")
            await hold_readings(patch, may_read)
            await fire_and_finish(world)
        await eventually(lambda: job_state_of(world.target_broker)[0] == 1)
        may_read.set()
        await pass_cycles(world)
    await world.source_broker.stop()
    await world.promote(force=True)
    assert await delayed_values(world) == [b"first"]


async def hold_readings(patch, may_read):
    """Return once the mirror waits for ``may_read`` before it reads job state."""
    read_lanes = jobs.JobCopier._read_lanes
    is_waiting = asyncio.Event()

    async def later(*arguments, **options):
        is_waiting.set()
        await may_read.wait()
        return await read_lanes(*arguments, **options)

    patch.setattr(jobs.JobCopier, "_read_lanes", later)
    await is_waiting.wait()


def pretend_that_schedules_ran_in_a_gap(monkeypatch):
    take_over = JobPartition.take_over

    def with_unknown_gaps(one, info, now):
        take_over(one, replace(info, gap_end=-1), now)

    monkeypatch.setattr(JobPartition, "take_over", with_unknown_gaps)
    monkeypatch.setattr(Target, "wall_ms", lambda _: 2**50)


def schedule_partitions(world):
    groups = world.target_broker._driver.node.groups
    return [one.partition for group in groups for one in group.machine.schedules.by_key.values()]


async def move_schedule(world):
    """Move a copied schedule from partition 0 to 2, in the same Paxos group. Return the key for each."""

    async def put_in(partition, cron):
        for key in map(str, range(100)):
            if (await world.source.schedules.put("s", "wide", b"", cron=cron, key=key)).partition == partition:
                return key
        raise AssertionError(partition)

    await world.source.topics.create("wide", partitions=4, queues=True, cleanup="settled", cleanup_groups=["workers"])
    key = await put_in(0, NEVER)
    async with world.mirror():
        await eventually(partial(schedule_partitions, world))
    return {0: key, 2: await put_in(2, YEARLY)}


async def test_schedule_that_moves_to_another_partition_has_a_stand_in(world, monkeypatch):
    await move_schedule(world)
    await world.source.publish("next", b"follow-up")
    pretend_that_schedules_ran_in_a_gap(monkeypatch)
    stall(monkeypatch, "next")
    async with world.mirror(stall_s=0.05):
        await eventually(lambda: schedule_partitions(world) == [2])
        assert (await world.target.timers.list("wide")).total == 1


def always_find_gaps(monkeypatch):
    """Make every cut find that jobs were deleted, provided that the topic has had one."""
    wait = CutMessages.wait

    async def everything(_source, partitions):
        return {one.place: 10**9 for one in partitions}

    def from_the_start(messages, ends, *arguments):
        for partition in ends:
            partition.copied_end = 0
        return wait(messages, ends, *arguments)

    monkeypatch.setattr(CorgiSource, "cleaned_ends", everything)
    monkeypatch.setattr(CutMessages, "wait", from_the_start)


async def test_timer_stays_while_every_cut_has_a_gap(world, monkeypatch):
    await world.source.publish("jobs", b"first", key="k", delay="1h")
    await copy(world)
    await fire_and_finish(world)
    always_find_gaps(monkeypatch)
    async with world.mirror(stall_s=0.05):
        await pass_cycles(world)
        assert timer_count(world) == 1


async def test_schedules_are_followed_and_a_run_in_the_gap_is_repeated(world, monkeypatch):
    put = world.source.schedules.put
    for name in ("changed", "deleted", "moved"):
        await put(name, "jobs", name.encode(), cron=NEVER)
    await copy(world)
    await put("moved", "jobs", b"", cron=YEARLY)
    pretend_that_schedules_ran_in_a_gap(monkeypatch)
    await put("new", "jobs", b"", cron=NEVER)
    await world.source.publish("next", b"follow-up")
    stall(monkeypatch, "next")
    async with world.mirror(stall_s=0.05):
        await pass_cycles(world)
        await put("changed", "jobs", b"", cron=YEARLY)
        await world.source.schedules.delete("deleted", "jobs")
        await eventually(lambda: schedules(world) == {"changed": YEARLY, "moved": YEARLY, "new": NEVER})
    await world.source_broker.stop()
    await world.promote(force=True)
    assert await delayed_values(world) == [b"moved"]


async def test_schedule_is_replaced_at_the_limit_after_a_restart(world, monkeypatch):
    monkeypatch.setattr("corgi.core.state.delays.schedules.SCHEDULES_MAX", 1)
    await world.source.schedules.put("old", "jobs", b"", cron=NEVER)
    await copy(world)
    await world.source.schedules.delete("old", "jobs")
    await world.source.schedules.put("new", "jobs", b"", cron=NEVER)
    await copy(world)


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


@pytest.mark.parametrize("topic", ["next", "jobs"])
async def test_timer_in_the_gap_stays_while_the_schedule_that_it_created_is_refused(world, monkeypatch, topic):
    await remind(world, b"first")
    await copy(world)
    await fire_and_finish(world)
    await world.source.schedules.put("result", topic, b"", cron=NEVER)
    await remind(world, b"second")
    await world.commit("g", 0, "next")
    refuse_items(monkeypatch, CopiedSchedule)
    async with world.mirror(stall_s=0.05):
        await world.heard("is not copied: ")
        await world.has_offsets("g", {0: 0})
    await world.source_broker.stop()
    await world.promote(force=True)
    assert b"first" in await delayed_values(world)


async def test_equal_schedules_of_topics_in_one_paxos_group_each_have_a_stand_in(world, monkeypatch):
    topics = ("a", "b", "c")  # more than there are Paxos groups

    def has_schedules(cron):
        groups = world.target_broker._driver.node.groups
        return [one.cron for group in groups for one in group.machine.schedules.by_key.values()] == [cron] * len(topics)

    for topic in topics:
        await world.source.topics.create(topic, **QUEUE, cleanup="settled", cleanup_groups=["workers"])
        await world.source.schedules.put("tick", topic, b"", cron=NEVER)
    async with world.mirror():
        await eventually(partial(has_schedules, NEVER))
    for topic in topics:
        await world.source.schedules.put("tick", topic, b"", cron=YEARLY)
    await world.source.publish("next", b"follow-up")
    pretend_that_schedules_ran_in_a_gap(monkeypatch)
    stall(monkeypatch, "next")
    async with world.mirror(stall_s=0.05):
        await eventually(partial(has_schedules, YEARLY))
    assert [(await world.target.timers.list(topic)).total for topic in topics] == [1, 1, 1]


async def test_gap_without_a_settlement_is_confirmed(world, monkeypatch):
    async def is_confirmed():
        return job_state_of(world.target_broker)[0] == 1 and await gap_end(world) == 0

    def with_gaps(*arguments):
        prepared = prepare(*arguments)
        return prepared._replace(runs=[run._replace(is_whole=False) for run in prepared.runs])

    monkeypatch.setattr("corgi.mirror.partition.prepare", with_gaps)
    await world.source.publish("next", b"job")
    async with world.mirror():
        await eventually(lambda: job_state_of(world.source_broker, "next") == job_state_of_copy(world, "next"))
        await pass_cycles(world)
        await world.source.publish("jobs", b"job")
        await eventually(is_confirmed)


def job_state_of_copy(world, topic):
    with suppress(KeyError, StopIteration):
        return job_state_of(world.target_broker, topic)
    return None


async def test_timer_in_the_gap_stays_if_the_timer_that_it_replaced_is_refused(world, monkeypatch):
    """Both timers are doubtful, and the cut is complete."""
    write_jobs = Target.write_jobs

    def is_result(entry):
        return any(isinstance(item, CopiedTimer) and b"result" in item.batch for item in entry.items)

    async def refusing(target, group, entries):
        refusal = CorgiError("overloaded")
        return [refusal if is_result(one) else (await write_jobs(target, group, [one]))[0] for one in entries]

    await world.source.topics.create("other", **QUEUE, cleanup="settled", cleanup_groups=["workers"])
    old = await world.source.publish("other", b"old", key="k", delay="1h", timer_id="reminder")
    await remind(world, b"first")
    async with world.mirror():
        await same(world)
        await eventually(lambda: job_state_of(world.source_broker, "other") == job_state_of_copy(world, "other"))
    await fire_and_finish(world)
    await old.cancel()
    await world.source.publish("other", b"result", key="k", delay="1h", timer_id="reminder")
    await remind(world, b"second")
    pretend_that_schedules_ran_in_a_gap(monkeypatch)
    monkeypatch.setattr(Target, "write_jobs", refusing)
    async with world.mirror(stall_s=0.05):
        await pass_cycles(world)
    await world.source_broker.stop()
    await world.promote(force=True)
    assert await delayed_values(world) == [b"first", b"second"]


async def test_timers_and_their_stand_ins_may_exceed_the_limit(world, monkeypatch):
    monkeypatch.setattr("corgi.core.state.delays.timers.TIMERS_MAX", 1)
    await remind(world, b"first")
    await copy(world)
    await fire_and_finish(world)
    await remind(world, b"second")
    await world.promote(catch_up_s=PATIENCE_S)
    assert await delayed_values(world) == [b"second"]


@pytest.mark.parametrize("trouble", ["old partition", "new partition", "stand-in"])
async def test_schedule_moves_only_when_both_partitions_are_ready(world, monkeypatch, trouble):
    keys = await move_schedule(world)
    if trouble != "stand-in":
        await world.source.publish("wide", b"like a run", key=keys[0 if trouble == "old partition" else 2])
        stall(monkeypatch, "wide")
    else:
        pretend_that_schedules_ran_in_a_gap(monkeypatch)
        refuse_items(monkeypatch, CopiedTimer)
    async with world.mirror(stall_s=0.05):
        await pass_cycles(world)
        assert schedule_partitions(world) == [0]
        monkeypatch.undo()
        await eventually(lambda: schedule_partitions(world) == [2])
