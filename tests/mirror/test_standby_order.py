"""A standby never gets progress before the follow-up jobs that depend on it."""

import asyncio
from dataclasses import replace
from functools import partial
from itertools import count
from math import inf

import mirror_fixture
import pytest
from mirror_fixture import committed, false_on_error, two_clusters
from standby_support import NEVER, job_state_of, refuse_items, same, take

from corgi.base.mirroring.job_state import CopiedTimer
from corgi.broker.service.kept_jobs import KeptJobs
from corgi.broker.topics import reclaiming
from corgi.mirror import jobs
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.cuts import CutMessages
from corgi.mirror.partition import Partition
from corgi.mirror.stalls import Stalls
from waiting import eventually

pytestmark = pytest.mark.long

QUEUE = {"partitions": 1, "queues": True, "keyless": True}
SETTLED = {"cleanup": "settled", "cleanup_groups": ["workers"]}


class Troubles:
    """The topics whose messages are not copied, and those for which the mirror has waited."""

    def __init__(self, monkeypatch):
        self.topics = set()
        self.awaited = set()
        self._incomplete_cuts = 0
        fetched, stalled_s, write_after = Partition.fetched, Stalls.stalled_s, jobs.JobCopier._write_after

        def fetched_unless_stalled(partition, *arguments):
            return [] if partition.source.name in self.topics else fetched(partition, *arguments)

        def note_wait(stalls, place, end):
            self.awaited.add(place[0])
            return stalled_s(stalls, place, end)

        async def note_cut(copier, cut, *arguments):
            found = await write_after(copier, cut, *arguments)
            self._incomplete_cuts += bool(cut.lacking)
            return found

        monkeypatch.setattr(Partition, "fetched", fetched_unless_stalled)
        monkeypatch.setattr(Stalls, "stalled_s", note_wait)
        monkeypatch.setattr(jobs.JobCopier, "_write_after", note_cut)

    def begin(self, *topics):
        self.topics.update(topics)
        self.awaited.clear()

    async def cuts_were_incomplete(self, more):
        wanted = self._incomplete_cuts + more
        await eventually(lambda: self._incomplete_cuts >= wanted)


@pytest.fixture
def stalls(monkeypatch):
    return Troubles(monkeypatch)


@pytest.fixture
def no_keeping(monkeypatch):
    """The primary deletes jobs without regard to the mirror, as a new leader or an earlier release does."""
    monkeypatch.setattr(KeptJobs, "keep", lambda *_: None)


@pytest.fixture
async def world(monkeypatch):
    """The topic "jobs" has one finished job and two that wait. Mirrors wait for a stalled topic without end."""
    monkeypatch.setattr(mirror_fixture, "FAST", replace(mirror_fixture.FAST, stall_s=inf))
    monkeypatch.setattr(jobs, "RETRY_S", 0.05)
    monkeypatch.setattr(jobs, "REPORT_S", 0.05)
    async with two_clusters(native=True) as found:
        await found.source.topics.create("jobs", **QUEUE)
        await found.source.publish_many("jobs", [b"job"] * 3)
        await take(found.source, 1)
        yield found


def unsettled(world):
    return job_state_of(world.target_broker)[1]["workers"][0]


async def settle_one(world):
    """Settle a job, and wait until the standby has that."""
    await take(world.source, 1)
    await same(world)


async def has_deleted(world, topic):
    return (await world.source.topics.offsets(topic, "earliest"))[0] > 0


async def finish_second_job(world):
    """Handle a job by publishing a third one, and wait until the primary has deleted it."""
    await world.source.publish("third", b"C")
    await take(world.source, 1, topic="second")
    await eventually(partial(has_deleted, world, "second"))


async def has_offset(world):
    return await false_on_error(partial(committed, world.target, "g"))


@pytest.mark.usefixtures("no_keeping")
@pytest.mark.parametrize("progress", ["settlement", "offset"])
async def test_progress_waits_for_the_follow_up_of_a_deleted_follow_up(world, stalls, progress):
    async def has_progress():
        return unsettled(world) != before or await has_offset(world)

    async def is_decided():
        return "third" in stalls.awaited or await has_progress()

    await world.source.topics.create("second", **QUEUE, **SETTLED)
    await world.source.topics.create("third", **QUEUE)
    async with world.mirror():
        await same(world)
        before = unsettled(world)
        stalls.begin("second", "third")
        await world.source.publish("second", b"B")
        await (take(world.source, 1) if progress == "settlement" else world.commit("g", 1, "jobs"))
        await eventually(lambda: "second" in stalls.awaited)
        await finish_second_job(world)
        stalls.topics.remove("second")
        await eventually(is_decided)
        assert not await has_progress()
        stalls.topics.clear()
        await eventually(has_progress)


async def test_timer_outlasts_its_deleted_message_while_follow_ups_are_missing(world, stalls):
    await world.source.topics.create("second", **QUEUE, **SETTLED)
    await world.source.topics.create("third", **QUEUE)
    await world.source.publish("second", b"B", key="k", delay="1h")
    await world.copy("second")
    await world.source.jobs.run_all_now("second", group="workers")
    await finish_second_job(world)
    await world.source.queues.pause("second", group="workers")
    stalls.begin("third")

    async def has_pause():
        return (await world.target.queues.stats("second", group="workers")).paused

    async def has_no_timer():
        return not (await world.target.timers.list("second")).total

    async with world.mirror(stall_s=0.05):
        await eventually(partial(false_on_error, has_pause))
        assert not await has_no_timer()
        stalls.topics.clear()
        await eventually(has_no_timer)


async def test_named_timer_is_replaced_only_after_its_message_is_copied(world, stalls):
    await world.source.publish("jobs", b"old", key="k", delay="1h", timer_id="reminder")
    await world.copy("jobs")
    await world.source.jobs.run_all_now("jobs", group="workers")
    await eventually(lambda: job_state_of(world.source_broker)[0] == 4)
    await world.source.publish("jobs", b"new", key="k", delay="2h", timer_id="reminder")
    async with world.mirror("jobs"):
        stalls.begin("jobs")
        before = job_state_of(world.target_broker)[2]
        await eventually(lambda: "jobs" in stalls.awaited)
        assert len(before) == 1
        assert job_state_of(world.target_broker)[2] == before
        stalls.topics.clear()
        await same(world)


async def test_settlement_waits_for_a_copy_that_is_created_again(world, stalls):
    async def is_continued():
        return (await world.state("next")).state != "stopped"

    await world.source.topics.create("next", **QUEUE)
    await world.source.topics.create("slow", partitions=1)
    async with world.mirror():
        await same(world)
    before = unsettled(world)
    await world.source.topics.delete("next")
    await world.source.topics.create("next", **QUEUE)
    await world.source.publish("next", b"follow-up")
    await world.source.publish("slow", b"message")
    await take(world.source, 1)
    stalls.begin("next", "slow")
    async with world.mirror():
        await eventually(lambda: "slow" in stalls.awaited)
        await world.target.topics.delete("next")
        await eventually(partial(false_on_error, is_continued))
        stalls.topics.remove("slow")
        await eventually(lambda: "next" in stalls.awaited or unsettled(world) != before)
        assert unsettled(world) == before
        stalls.topics.clear()
        await same(world)


async def test_forced_promotion_withholds_progress_while_jobs_have_no_copy(world):
    await world.commit("g", 1, "jobs")
    async with world.mirror():
        await same(world)
        await world.has_offsets("g", {0: 1})
    before = unsettled(world)
    await world.source.topics.create("next", **QUEUE)
    await world.source.publish("next", b"follow-up")
    await take(world.source, 1)
    await world.commit("g", 2, "jobs")
    await world.promote(force=True)
    assert unsettled(world) == before
    assert await committed(world.target, "g") == {0: 1}


async def test_forced_promotion_withholds_an_offset_whose_delayed_result_is_refused(world, monkeypatch):
    await world.commit("g", 1, "jobs")
    async with world.mirror():
        await same(world)
        await world.has_offsets("g", {0: 1})
    await world.source.publish("jobs", b"result", delay="1h")
    await world.commit("g", 2, "jobs")
    refuse_items(monkeypatch, CopiedTimer)
    await world.promote(force=True)
    assert await committed(world.target, "g") == {0: 1}


async def test_offset_is_copied_although_schedules_change_in_every_slow_cycle(world, monkeypatch):
    wait = CutMessages.wait
    values = count()

    async def lagging(*arguments):
        await world.source.schedules.put("tick", "jobs", b"%d" % next(values), cron=NEVER)
        await asyncio.sleep(0.1)
        return await wait(*arguments)

    async with world.mirror():
        await same(world)
        monkeypatch.setattr(CutMessages, "wait", lagging)
        await world.commit("g", 1, "jobs")
        await world.has_offsets("g", {0: 1})


async def test_progress_is_copied_although_a_topic_is_created_in_every_cycle(world, monkeypatch):
    read_lanes = jobs.JobCopier._read_lanes
    numbers = count()

    async def after_a_new_topic(*arguments, **options):
        await world.source.topics.create(f"other-{next(numbers)}", partitions=1)
        return await read_lanes(*arguments, **options)

    monkeypatch.setattr(jobs.JobCopier, "_read_lanes", after_a_new_topic)
    await world.commit("g", 1, "jobs")
    async with world.mirror("jobs"):
        await same(world)
        await world.has_offsets("g", {0: 1})


@pytest.mark.parametrize("topic", ["jobs", "plain"])
async def test_offset_waits_for_a_delayed_result(world, stalls, monkeypatch, topic):
    await world.source.topics.create("plain", partitions=1, delays=True)
    async with world.mirror():
        await same(world)
        with monkeypatch.context() as patch:
            refuse_items(patch, CopiedTimer)
            await world.source.publish(topic, b"result", delay="1h")
            await world.commit("g", 1, "jobs")
            await stalls.cuts_were_incomplete(3)
            assert not await has_offset(world)
        await world.has_offsets("g", {0: 1})
        assert (await world.target.timers.list(topic)).total == 1


async def test_offset_waits_for_a_delayed_result_that_fires_before_it_is_copied(world, stalls, monkeypatch):
    run = jobs.JobCopier.run
    may_copy_jobs = asyncio.Event()

    async def run_later(copier, *arguments):
        await eventually(lambda: copier._requests._new)
        await world.source.timers.fire_all("next")
        await eventually(lambda: job_state_of(world.source_broker, "next")[0] == 1)
        may_copy_jobs.set()
        await run(copier, *arguments)

    await world.source.topics.create("next", **QUEUE)
    await world.source.publish("next", b"result", key="k", delay="1h")
    await world.commit("g", 1, "jobs")
    monkeypatch.setattr(jobs.JobCopier, "run", run_later)
    stalls.begin("next")
    async with world.mirror():
        await eventually(lambda: may_copy_jobs.is_set() and "next" in stalls.awaited)
        assert not await has_offset(world)
        stalls.topics.clear()
        await world.has_offsets("g", {0: 1})


async def test_primary_keeps_settled_jobs_until_they_are_copied(world, stalls):
    await world.source.topics.create("second", **QUEUE, **SETTLED)
    await world.source.topics.create("third", **QUEUE, **SETTLED)
    async with world.mirror("jobs|second"):
        await settle_one(world)
        stalls.begin("second")
        for topic in ("second", "third"):
            await world.source.publish(topic, b"B", timestamp=1_700_000_000_000)
            await take(world.source, 1, topic=topic)
        await eventually(partial(has_deleted, world, "third"))
        assert not await has_deleted(world, "second")
        stalls.topics.clear()
        await eventually(partial(has_deleted, world, "second"))
    assert not [line for line in world.said if "faster than they are copied" in line]


@pytest.mark.parametrize("end", ["age", "disconnection"])
async def test_primary_does_not_keep_jobs_without_end(world, stalls, monkeypatch, end):
    async def has_aged():
        await world.source.publish("second", b"later")  # only a later command dates the earlier ones
        return await has_deleted(world, "second")

    await world.source.topics.create("second", **QUEUE, **SETTLED)
    async with world.mirror():
        await settle_one(world)
        stalls.begin("second")
        await world.source.publish("second", b"B")
        await take(world.source, 1, topic="second")
        if end == "age":
            monkeypatch.setattr(reclaiming, "KEEP_MS", 1)
            await eventually(has_aged)
    await eventually(partial(has_deleted, world, "second"))


@pytest.mark.usefixtures("no_keeping")
async def test_settlements_continue_while_cleanup_outruns_the_mirror(world, monkeypatch):
    async def everything(_source, partitions):
        return {one.place: 10**9 for one in partitions}

    async def is_heard():
        await world.source.publish("second", b"B")
        await take(world.source, 1, topic="second")
        return any("min_compaction_lag_ms" in line for line in world.said)

    await world.source.topics.create("second", **QUEUE, **SETTLED)
    monkeypatch.setattr(CorgiSource, "cleaned_ends", everything)
    async with world.mirror(stall_s=0):
        await eventually(is_heard)
        await settle_one(world)
