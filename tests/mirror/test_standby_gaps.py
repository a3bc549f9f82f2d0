"""After jobs were deleted without being copied, a standby keeps what published them, and follows everything else."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import count

import pytest
from mirror_fixture import two_clusters
from msgspec.structs import replace
from standby_support import NEVER, job_state_of, machine_of, refuse_items, same, stall, take

from corgi import CorgiError
from corgi.base import levels
from corgi.base.job_state import CopiedSchedule, CopiedTimer
from corgi.broker.service.kept_jobs import KeptJobs
from corgi.mirror import jobs
from corgi.mirror.batches import prepare
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.cuts import CutMessages
from corgi.mirror.final_messages import FinalMessages
from corgi.mirror.job_partition import JobPartition
from corgi.mirror.target import Target
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

QUEUE = {"partitions": 1, "queues": True, "keyless": True}
LIMITS = count(100)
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

    for limit in [next(LIMITS) for _ in range(3)]:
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


async def delayed_values(world):
    """Return the jobs that the promoted standby runs, once all of its timers have fired."""
    pending = timer_count(world)
    await world.target.jobs.run_all_now("jobs", group="workers")
    return sorted(job.value for job in await take(world.target, pending))


async def remind(world, value):
    return await world.source.publish("jobs", value, key="k", delay="1h", timer_id="reminder")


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
@pytest.mark.parametrize("keeps_progress", [False, True])
async def test_forced_promotion_of_one_topic_keeps_the_timer_unless_it_keeps_progress(world, named, keeps_progress):
    await (remind(world, b"first") if named else world.source.publish("jobs", b"first", key="k", delay="1h"))
    await copy(world)
    await fire_and_finish(world)
    done = await world.promote("jobs", force=True, catch_up_s=PATIENCE_S, keeps_progress=lambda _: keeps_progress)
    assert done.problems == []
    assert any("keeps the delayed messages" in text for text in done.warnings) != keeps_progress
    assert timer_count(world) == (0 if keeps_progress else 1)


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


async def test_schedule_that_moves_to_another_partition_has_a_stand_in(world, monkeypatch):
    def schedule_partitions():
        groups = world.target_broker._driver.node.groups
        return [one.partition for group in groups for one in group.machine.schedules.by_key.values()]

    async def put_in(partition, cron):
        for key in map(str, range(100)):
            if (await world.source.schedules.put("s", "wide", b"", cron=cron, key=key)).partition == partition:
                return

    await world.source.topics.create("wide", partitions=4, queues=True, cleanup="settled", cleanup_groups=["workers"])
    await put_in(0, NEVER)
    async with world.mirror():
        await eventually(schedule_partitions)
    await put_in(2, YEARLY)  # in the same Paxos group
    await world.source.publish("next", b"follow-up")
    pretend_that_schedules_ran_in_a_gap(monkeypatch)
    stall(monkeypatch, "next")
    async with world.mirror(stall_s=0.05):
        await eventually(lambda: schedule_partitions() == [2])
        assert (await world.target.timers.list("wide")).total == 1


async def test_named_timer_fires_once_below_the_level_that_can_rewind(world, monkeypatch):
    await remind(world, b"first")
    await copy(world)
    await fire_and_finish(world)
    await remind(world, b"second")
    monkeypatch.setattr(jobs, "EARLY_PROGRESS", levels.NEWEST + 1)
    stall(monkeypatch, "next")
    async with world.mirror(stall_s=0.05):
        await pass_cycles(world)
    await world.source_broker.stop()
    await world.promote(force=True)
    assert await delayed_values(world) == [b"first"]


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
    monkeypatch.setattr("corgi.state.schedules.SCHEDULES_MAX", 1)
    await world.source.schedules.put("old", "jobs", b"", cron=NEVER)
    await copy(world)
    await world.source.schedules.delete("old", "jobs")
    await world.source.schedules.put("new", "jobs", b"", cron=NEVER)
    await copy(world)


async def test_gaps_alone_hold_nothing_back_below_the_level_that_can_rewind(world, monkeypatch):
    await world.source.publish("jobs", b"job")
    await world.source.schedules.put("tick", "jobs", b"", cron=NEVER)
    await world.source.publish("next", b"job")
    await copy(world)
    monkeypatch.setattr(jobs, "EARLY_PROGRESS", levels.NEWEST + 1)
    always_find_gaps(monkeypatch)
    await world.source.schedules.put("tick", "jobs", b"", cron=YEARLY)
    await take(world.source, 1, topic="next")
    async with world.mirror(stall_s=0.05):
        await eventually(lambda: job_state_of(world.target_broker, "next") == job_state_of(world.source_broker, "next"))
        assert schedules(world) == {"tick": YEARLY}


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


async def gap_end(world):
    target = Target(world.target._shell)
    [info] = (await target.describe([((await target.topics())["jobs"], 0)])).values()
    return info.gap_end


async def leave_gap_during_trouble(world, monkeypatch, *, is_copied):
    await remind(world, b"first")
    await copy(world)
    await fire_and_finish(world)
    stall(monkeypatch, "next")
    if is_copied:
        async with world.mirror(stall_s=0.05):
            await pass_cycles(world)


@pytest.mark.parametrize("is_copied", [False, True], ids=["found after the freeze", "known beforehand"])
async def test_planned_promotion_of_one_topic_leaves_the_timer_in_the_gap(world, monkeypatch, is_copied):
    await leave_gap_during_trouble(world, monkeypatch, is_copied=is_copied)
    with pytest.raises(CorgiError, match=r"jobs of jobs were deleted before they were copied.*--keep-progress jobs"):
        await promote_after_copying(world, monkeypatch)
    assert has_begun_to_freeze(world) != is_copied
    await world.source.publish("jobs", b"the source is open")
    await world.source_broker.stop()
    await world.promote(force=True)
    assert await delayed_values(world) == [b"first"]


def has_begun_to_freeze(world):
    return any("freezing the source" in text for text in world.said)


async def promote_after_copying(world, monkeypatch, **options):
    """Promote `jobs` with time to copy its messages, but with none to wait for a mirror."""
    wait_until = FinalMessages.wait_until

    def until_complete(messages, _is_over):
        return wait_until(messages, lambda copies: copies["jobs", 0].end)

    with monkeypatch.context() as patch:
        patch.setattr(FinalMessages, "wait_until", until_complete)
        return await world.promote("jobs", catch_up_s=PATIENCE_S, **options)


@pytest.mark.parametrize("is_copied", [False, True])
async def test_planned_promotion_of_an_independent_topic_repeats_nothing(world, monkeypatch, is_copied):
    await leave_gap_during_trouble(world, monkeypatch, is_copied=is_copied)
    await world.promote("jobs", catch_up_s=PATIENCE_S, keeps_progress=lambda name: name == "jobs")
    assert timer_count(world) == 0


async def test_planned_promotion_of_one_topic_waits_until_a_mirror_has_the_results(world):
    await remind(world, b"first")
    await copy(world)
    await fire_and_finish(world)
    promotion = asyncio.create_task(world.promote("jobs", catch_up_s=PATIENCE_S))
    await eventually(partial(has_begun_to_freeze, world))
    assert await gap_end(world) == 1
    async with world.mirror():
        await promotion
    assert timer_count(world) == 0
    assert job_state_of(world.target_broker, "next")[0] == 1


async def change_timers_and_ids_without_a_gap(world):
    """Cancel a timer and use a deduplication ID while no mirror runs, in a copy that has had a gap before."""

    async def is_confirmed():
        return await gap_end(world) == 0

    await world.source.publish("jobs", b"deleted")
    await finish_job(world)
    timer = await world.source.publish("jobs", b"cancelled", key="k", delay="1h")
    async with world.mirror():
        await same(world)
        await eventually(is_confirmed)
    await timer.cancel()
    await world.source.publish("jobs", b"job", key="k", dedup_id="id", dedup_for="1h")
    await world.source.publish("next", b"late")


async def test_restart_without_a_gap_keeps_nothing_during_trouble(world, monkeypatch):
    await change_timers_and_ids_without_a_gap(world)
    stall(monkeypatch, "next")
    async with world.mirror(stall_s=0.05):
        await same(world)
        await world.promote("jobs", catch_up_s=PATIENCE_S)


async def test_forced_promotion_of_one_topic_without_a_gap_repeats_nothing(world):
    await change_timers_and_ids_without_a_gap(world)
    done = await world.promote("jobs", force=True, catch_up_s=PATIENCE_S)
    assert not any("keeps the delayed messages" in text for text in done.warnings)
    assert timer_count(world) == 0
    assert (await world.target.publish("jobs", b"job", key="k", dedup_id="id", dedup_for="1h")).duplicate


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
