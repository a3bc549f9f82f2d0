"""A promotion of only some topics protects the jobs in a gap, and repeats nothing without one."""

import asyncio

import pytest
from gap_support import (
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
from standby_support import job_state_of, same, stall

from corgi import CorgiError
from corgi.mirror import promotion
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.final_messages import FinalMessages
from corgi.mirror.target import Target
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


@pytest.fixture
async def world(monkeypatch):
    async with clusters_with_jobs(monkeypatch) as found:
        yield found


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


async def leave_gap_during_trouble(world, monkeypatch, *, is_copied):
    await remind(world, b"first")
    await copy(world)
    await fire_and_finish(world)
    stall(monkeypatch, "next")
    if is_copied:
        async with world.mirror(stall_s=0.05):
            await pass_cycles(world)


@pytest.mark.parametrize("is_copied", [False, True])
async def test_planned_promotion_of_one_topic_leaves_the_timer_in_the_gap(world, monkeypatch, is_copied):
    await leave_gap_during_trouble(world, monkeypatch, is_copied=is_copied)
    await assert_refused(world, monkeypatch)
    assert not has_begun_to_freeze(world)
    await assert_job_runs_after_a_failover(world)


async def assert_refused(world, monkeypatch):
    """Promote `jobs` with time to copy its messages, but with none to wait for a mirror."""
    check_gaps = FinalMessages.check_gaps

    async def at_once(messages, *arguments):
        with monkeypatch.context() as patch:
            patch.setattr(messages, "_patience_s", 0)
            return await check_gaps(messages, *arguments)

    monkeypatch.setattr(FinalMessages, "check_gaps", at_once)
    with pytest.raises(CorgiError, match="the copy of jobs may lack jobs that the source has deleted") as refusal:
        await world.promote("jobs", catch_up_s=PATIENCE_S)
    assert "--keep-progress" in refusal.value.hint


async def assert_job_runs_after_a_failover(world):
    await world.source.publish("jobs", b"the source is open")
    await world.source_broker.stop()
    await world.promote(force=True)
    assert await delayed_values(world) == [b"first"]


async def test_gap_that_appears_just_before_the_freeze_is_refused(world, monkeypatch):
    freeze = promotion._Promoter._freeze

    async def is_confirmed():
        return await gap_end(world) == 0

    async def freeze_late(*arguments):
        await fire_and_finish(world)
        return await freeze(*arguments)

    await remind(world, b"first")
    async with world.mirror():
        await same(world)
        await eventually(is_confirmed)
    with monkeypatch.context() as patch:
        patch.setattr(promotion._Promoter, "_freeze", freeze_late)
        await assert_refused(world, patch)
    assert has_begun_to_freeze(world)
    await assert_job_runs_after_a_failover(world)


async def test_unknown_gaps_of_an_earlier_mirror_are_refused(world, monkeypatch):
    await remind(world, b"first")
    with monkeypatch.context() as patch:
        patch.setattr(CorgiSource, "deletes_settled", lambda *_: False)  # it records no gaps
        await copy(world)
    assert await gap_end(world) == -1
    await fire_and_finish(world)
    await assert_refused(world, monkeypatch)
    await assert_job_runs_after_a_failover(world)


def has_begun_to_freeze(world):
    return any("freezing the source" in text for text in world.said)


@pytest.mark.parametrize("is_copied", [False, True])
async def test_planned_promotion_of_an_independent_topic_repeats_nothing(world, monkeypatch, is_copied):
    await leave_gap_during_trouble(world, monkeypatch, is_copied=is_copied)
    await world.promote("jobs", catch_up_s=PATIENCE_S, keeps_progress=lambda name: name == "jobs")
    assert timer_count(world) == 0


@pytest.mark.parametrize("is_copied", [False, True])
async def test_planned_promotion_of_one_topic_waits_until_a_mirror_has_the_results(world, monkeypatch, is_copied):
    check_gaps = FinalMessages.check_gaps
    is_waiting = asyncio.Event()

    def noted(*arguments):
        is_waiting.set()
        return check_gaps(*arguments)

    with monkeypatch.context() as patch:
        await leave_gap_during_trouble(world, patch, is_copied=is_copied)
    monkeypatch.setattr(FinalMessages, "check_gaps", noted)
    promoting = asyncio.create_task(world.promote("jobs", catch_up_s=PATIENCE_S))
    await eventually(is_waiting.is_set)
    assert await gap_end(world) == 1
    async with world.mirror():
        await promoting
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


async def set_cleanup(world, policy):
    await world.source.topics.alter("jobs", cleanup=policy, cleanup_groups=["workers"] if policy == "settled" else None)


@pytest.mark.parametrize("is_copied", [False, True])
async def test_gap_outlasts_the_cleanup_policy(world, monkeypatch, is_copied):
    await leave_gap_during_trouble(world, monkeypatch, is_copied=is_copied)
    await set_cleanup(world, "delete")
    for _ in range(2):
        async with world.mirror(stall_s=0.05):
            await pass_cycles(world)
    await assert_refused(world, monkeypatch)
    await assert_job_runs_after_a_failover(world)


async def test_gap_of_a_cleanup_policy_that_no_mirror_has_seen_is_refused(world, monkeypatch):
    await set_cleanup(world, "delete")
    await remind(world, b"first")
    await copy(world)
    await set_cleanup(world, "settled")
    await fire_and_finish(world)
    await assert_refused(world, monkeypatch)
    await assert_job_runs_after_a_failover(world)


async def test_gap_before_a_remaining_job_is_recorded(world, monkeypatch):
    await leave_gap_during_trouble(world, monkeypatch, is_copied=False)
    await world.source.publish("jobs", b"remaining")
    await assert_refused(world, monkeypatch)
    assert await gap_end(world) == 2


async def test_copy_without_job_state_has_no_gaps(world, monkeypatch):
    async def denied(_target, _group, entries):
        return [CorgiError("permission-denied")] * len(entries)

    await world.source.publish("jobs", b"job")
    with monkeypatch.context() as patch:
        patch.setattr(Target, "write_jobs", denied)
        async with world.mirror():
            await same(world)
    assert (await world.promote("jobs")).topics == ["jobs"]
