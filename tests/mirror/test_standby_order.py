"""A standby never gets progress before the follow-up jobs that depend on it, and unrelated trouble does not stop it."""

import asyncio
from functools import partial
from itertools import count
from math import inf

import pytest
from mirror_fixture import committed, false_on_error, two_clusters
from standby_support import NEVER, job_state_of, same, take

from corgi import CorgiError
from corgi.base.job_state import CopiedSchedule, CopiedTimer
from corgi.mirror import groups, jobs, results
from corgi.mirror.cleanup import CleanupWatch
from corgi.mirror.holds import Holds
from corgi.mirror.job_waits import JobWaits
from corgi.mirror.kafka.source import KafkaSource
from corgi.mirror.partition import Partition
from corgi.mirror.runner import Mirror
from corgi.mirror.source import NO_LEADER, Leader
from corgi.mirror.target import Target
from waiting import eventually

pytestmark = pytest.mark.long

QUEUE = {"partitions": 1, "queues": True, "keyless": True}
SETTLED = {"cleanup": "settled", "cleanup_groups": ["workers"]}


class Stalls:
    """The topics whose messages are not copied, and those for which the mirror has waited."""

    def __init__(self, monkeypatch):
        self.topics = set()
        self.awaited = set()
        self.awaited_by_offsets = set()
        fetched, stalled_s, lags = Partition.fetched, Holds.stalled_s, results._lags

        def fetched_unless_stalled(partition, *arguments):
            return [] if partition.source.name in self.topics else fetched(partition, *arguments)

        def note_wait(holds, place, end):
            self.awaited.add(place[0])
            return stalled_s(holds, place, end)

        async def note_lags(*arguments, **options):
            found = await lags(*arguments, **options)
            self.awaited_by_offsets.update(name for name, _ in found)
            return found

        monkeypatch.setattr(results, "_lags", note_lags)
        monkeypatch.setattr(Partition, "fetched", fetched_unless_stalled)
        monkeypatch.setattr(Holds, "stalled_s", note_wait)

    def begin(self, *topics):
        self.topics.update(topics)
        self.awaited.clear()


@pytest.fixture
def stalls(monkeypatch):
    return Stalls(monkeypatch)


@pytest.fixture
async def world(monkeypatch):
    """The topic "jobs" has one finished job and two that wait."""
    monkeypatch.setattr(jobs, "STALL_S", inf)
    monkeypatch.setattr(jobs, "RETRY_S", 0.05)
    monkeypatch.setattr(jobs, "REPORT_S", 0.05)
    monkeypatch.setattr(results, "STALL_S", inf)
    async with two_clusters(native=True) as found:
        await found.source.topics.create("jobs", **QUEUE)
        await found.source.publish_many("jobs", [b"job"] * 3)
        await take(found.source, 1)
        yield found


def unsettled(world):
    return job_state_of(world.target_broker)[1]["workers"][0]


async def copy_a_pause(world, monkeypatch):
    """Wait for a later change that no other topic holds back."""
    monkeypatch.setattr(jobs, "STALL_S", 0.0)
    await world.source.queues.pause("jobs", group="workers")
    await eventually(lambda: job_state_of(world.target_broker)[1]["workers"][2].paused)


async def finish_second_job(world, topic="second"):
    """Handle a job by publishing a third one, and wait until the primary has deleted it."""

    async def is_deleted():
        return (await world.source.topics.offsets(topic, "earliest"))[0] > 0

    await world.source.publish("third", b"C")
    await take(world.source, 1, topic=topic)
    await eventually(is_deleted)


async def has_offset(world):
    return await false_on_error(partial(committed, world.target, "g"))


async def is_offset_decided(world):
    return any("committed offsets wait" in line for line in world.said) or await has_offset(world)


async def test_settlement_waits_for_the_follow_up_of_a_deleted_follow_up(world, stalls, monkeypatch):
    await world.source.topics.create("second", **QUEUE, **SETTLED)
    await world.source.topics.create("third", **QUEUE)
    async with world.mirror():
        await same(world)
        before = unsettled(world)
        stalls.begin("second", "third")
        await world.source.publish("second", b"B")
        await take(world.source, 1)
        await eventually(lambda: "second" in stalls.awaited)
        await finish_second_job(world)
        stalls.topics.remove("second")
        await eventually(lambda: "third" in stalls.awaited or unsettled(world) != before)
        await copy_a_pause(world, monkeypatch)
        assert unsettled(world) == before
        stalls.topics.clear()
        await same(world)


async def test_offset_waits_for_the_follow_up_of_a_deleted_result(world, stalls, monkeypatch):
    await world.source.topics.create("second", **QUEUE, **SETTLED)
    await world.source.topics.create("third", **QUEUE)
    await world.source.publish("second", b"B")
    await world.commit("g", 1, "jobs")
    monkeypatch.setattr(groups, "JOB_STATE_S", 0.1)
    monkeypatch.setattr(groups, "JOB_CYCLES", 0)
    monkeypatch.setattr(JobWaits, "await_timers", lambda *_: asyncio.sleep(0))  # the stalls block the job copier
    stalls.begin("second", "third")

    async with world.mirror():
        await eventually(lambda: "second" in stalls.awaited_by_offsets)
        await finish_second_job(world)
        stalls.topics.remove("second")
        await eventually(partial(is_offset_decided, world))
        assert not await has_offset(world)
        stalls.topics.clear()
        await world.has_offsets("g", {0: 1})


async def test_timer_outlasts_its_deleted_message_while_follow_ups_are_held(world, stalls, monkeypatch):
    await world.source.topics.create("second", **QUEUE, **SETTLED)
    await world.source.topics.create("third", **QUEUE)
    await world.source.publish("second", b"B", key="k", delay="1h")
    await world.copy("second")
    await world.source.jobs.run_all_now("second", group="workers")
    await finish_second_job(world)
    await world.source.queues.pause("second", group="workers")
    monkeypatch.setattr(jobs, "STALL_S", 0.1)
    stalls.begin("third")

    async def has_pause():
        return (await world.target.queues.stats("second", group="workers")).paused

    async def has_no_timer():
        return not (await world.target.timers.list("second")).total

    async with world.mirror():
        await eventually(partial(false_on_error, has_pause))
        assert not await has_no_timer()
        stalls.topics.clear()
        await eventually(has_no_timer)


async def test_named_timer_is_replaced_only_after_its_message_is_copied(world, stalls, monkeypatch):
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
    wait_for_messages = jobs.JobCopier._wait_for_messages
    values = count()

    async def lagging(*arguments):
        await world.source.schedules.put("tick", "jobs", b"%d" % next(values), cron=NEVER)
        await asyncio.sleep(0.3)
        return await wait_for_messages(*arguments)

    async with world.mirror():
        await same(world)
        monkeypatch.setattr(groups, "JOB_STATE_S", 0.1)
        monkeypatch.setattr(jobs.JobCopier, "_wait_for_messages", lagging)
        await world.source.schedules.put("tick", "jobs", b"first", cron=NEVER)
        await eventually(lambda: "tick" in job_state_of(world.target_broker)[3])
        await world.commit("g", 1, "jobs")
        await world.has_offsets("g", {0: 1})


def refuse_items(patch, kind):
    """Make the standby refuse every entry of job state that has an item of this kind."""
    write_jobs = Target.write_jobs

    async def write(target, group, entry):
        if any(isinstance(item, kind) for item in entry.items):
            return CorgiError("overloaded")
        return (await write_jobs(target, group, [entry]))[0]

    async def refusing(target, group, entries):
        return [await write(target, group, entry) for entry in entries]

    patch.setattr(Target, "write_jobs", refusing)


@pytest.mark.parametrize("topic", ["jobs", "plain"])
async def test_offset_waits_for_a_delayed_result(world, monkeypatch, topic):
    await world.source.topics.create("plain", partitions=1, delays=True)
    async with world.mirror():
        await same(world)
        with monkeypatch.context() as patch:
            patch.setattr(groups, "JOB_STATE_S", 0.1)
            refuse_items(patch, CopiedTimer)
            await world.source.publish(topic, b"result", delay="1h")
            await world.commit("g", 1, "jobs")
            await eventually(partial(is_offset_decided, world))
            assert not await has_offset(world)
        await world.has_offsets("g", {0: 1})
        assert (await world.target.timers.list(topic)).total == 1


async def test_plain_topic_that_refuses_its_timers_is_set_aside(world, monkeypatch):
    await world.source.topics.create("plain", partitions=1, delays=True)
    await world.source.publish("plain", b"result", delay="1h")
    await world.commit("g", 1, "jobs")
    refuse_items(monkeypatch, CopiedTimer)
    async with world.mirror(hold_s=0.2):
        await world.has_offsets("g", {0: 1})


async def test_offset_waits_for_a_delayed_result_that_fires_before_it_is_copied(world, stalls, monkeypatch):
    run = jobs.JobCopier.run
    may_copy_jobs = asyncio.Event()
    awaits_timers = asyncio.Event()

    async def run_later(*arguments):
        await may_copy_jobs.wait()
        await run(*arguments)

    async def is_decided():
        return "next" in stalls.awaited_by_offsets or await has_offset(world)

    await world.source.topics.create("next", **QUEUE)
    await world.source.publish("next", b"result", key="k", delay="1h")
    await world.commit("g", 1, "jobs")
    monkeypatch.setattr(jobs.JobCopier, "confirm_next_reading", lambda _: awaits_timers.set())
    monkeypatch.setattr(jobs.JobCopier, "run", run_later)
    monkeypatch.setattr(jobs, "STALL_S", 0.0)
    stalls.begin("next")
    async with world.mirror():
        await eventually(awaits_timers.is_set)
        await world.source.jobs.run_all_now("next", group="workers")
        await eventually(lambda: job_state_of(world.source_broker, "next")[0] == 1)
        may_copy_jobs.set()
        await eventually(is_decided)
        assert not await has_offset(world)
        stalls.topics.clear()
        await world.has_offsets("g", {0: 1})


async def test_offset_waits_for_a_partition_that_the_copy_lacks(world, monkeypatch):
    async def do_nothing(*_):
        return False

    await world.source.topics.create("plain", partitions=1)
    await world.copy("plain")
    await world.copy("jobs")
    await Target(world.source._shell).alter("plain", 2, {})
    await world.commit("g", 1, "jobs")
    monkeypatch.setattr(groups, "JOB_STATE_S", 0.1)
    async with world.mirror():
        with monkeypatch.context() as patch:
            patch.setattr(Mirror, "_carry_out", do_nothing)
            await world.heard("committed offsets wait")
        await world.has_offsets("g", {0: 1})


async def test_settlement_waits_for_a_schedule(world, monkeypatch):
    await world.source.topics.create("next", **QUEUE)
    async with world.mirror():
        await same(world)
        before = unsettled(world)
        with monkeypatch.context() as patch:
            refuse_items(patch, CopiedSchedule)
            await world.source.schedules.put("tick", "next", b"", cron=NEVER)
            await take(world.source, 1)
            await copy_a_pause(world, monkeypatch)
            assert unsettled(world) == before
        await same(world)
        assert "tick" in job_state_of(world.target_broker, "next")[3]


async def test_pause_is_copied_while_cleanup_outruns_the_mirror(world, monkeypatch):
    async def always(_watch, reached):
        return next((one.place for one in reached if one.topic.name == "second"), None)

    await world.source.topics.create("second", **QUEUE, **SETTLED)
    monkeypatch.setattr(jobs, "GAPS_MAX", 2)
    async with world.mirror():
        await same(world)
        before = unsettled(world)
        with monkeypatch.context() as patch:
            patch.setattr(CleanupWatch, "find_gap", always)
            await take(world.source, 1)
            await copy_a_pause(world, monkeypatch)
            assert unsettled(world) == before
        await world.heard("min_compaction_lag_ms")
        await same(world)


async def test_plain_topic_that_cannot_be_created_is_set_aside(world, monkeypatch):
    create = Target.create

    async def refuse_one(target, name, *arguments):
        if name == "refused":
            raise CorgiError("overloaded")
        await create(target, name, *arguments)

    monkeypatch.setattr(Target, "create", refuse_one)
    await world.source.topics.create("refused", partitions=1)
    await world.fill("refused", 1)
    await world.commit("g", 1, "jobs")
    async with world.mirror(hold_s=0.2):
        await world.has_offsets("g", {0: 1})


async def test_kafka_partition_without_a_leader_is_set_aside(monkeypatch):
    topics = KafkaSource.topics

    async def one_offline(source):
        found = await topics(source)
        return found | {"offline": found["offline"]._replace(leaders=(Leader(NO_LEADER, -1),))}

    async with two_clusters(native=False) as world:
        for name in ("t", "offline"):
            await world.source.topics.create(name, partitions=1)
            await world.fill(name, 1)
        await world.commit("g", 1)
        monkeypatch.setattr(KafkaSource, "topics", one_offline)
        async with world.mirror(hold_s=0.2):
            await world.has_offsets("g", {0: 1})
