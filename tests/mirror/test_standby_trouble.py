"""One topic's trouble does not stop the progress of the others, and a forced promotion still loses no follow-up."""

import asyncio
import subprocess
import sys
from functools import partial

import pytest
from mirror_fixture import committed, false_on_error, rows, two_clusters
from standby_support import NEVER, job_state_of, refuse_items, same, stall, take

from corgi import CorgiError
from corgi.base.ids import Offset
from corgi.base.mirroring.job_state import CopiedSchedule, CopiedTimer
from corgi.base.mirroring.mirrors import MirrorEntry
from corgi.client.admin import mirrors as status
from corgi.client.transport.requests import ask_for
from corgi.mirror import jobs
from corgi.mirror.kafka.source import KafkaSource
from corgi.mirror.runner import Mirror
from corgi.mirror.source import NO_LEADER, Leader
from corgi.mirror.target import Target, Write
from corgi.wire.group_messages import Commit, CommitEntry, CommitReply
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

QUEUE = {"partitions": 1, "queues": True, "keyless": True}
SETTLED = {"cleanup": "settled", "cleanup_groups": ["workers"]}
STALL_S = 0.05
TROUBLES = ["stalled", "stopped", "recreated", "not created", "not expanded", "refuses timers", "refuses schedules"]


@pytest.fixture
async def world(monkeypatch):
    """The topic "jobs" has one finished job and two that wait, and the consumer group "g" has read one event."""
    monkeypatch.setattr(status, "EARLY_S", 0)
    monkeypatch.setattr(jobs, "RETRY_S", 0.05)
    monkeypatch.setattr(jobs, "REPORT_S", 0.05)
    async with two_clusters(native=True) as found:
        await found.source.topics.create("jobs", **QUEUE, **SETTLED)
        await found.source.topics.create("next", **QUEUE)
        await found.source.topics.create("events", partitions=1)
        for number in range(3):
            await found.source.publish("jobs", b"job %d" % number)
        await take(found.source, 1)
        await found.fill("events", 2)
        await found.commit("g", 1, "events")
        yield found


async def has_caught_up(world):
    async def is_protected():
        protected = [topic.name for topic in await world.target.mirrors() if topic.protected]
        return len(protected) == len(await world.source.topics.list())

    await same(world)
    await eventually(partial(false_on_error, is_protected))


async def cause(trouble, world, patch):
    """Publish a result that the standby cannot get."""
    source, target = world.source, Target(world.target._shell)

    async def do_nothing(*_):
        return False

    if trouble == "stalled":
        stall(patch, "next")
    elif trouble == "stopped":
        copy = (await target.topics())["next"]
        await target.write([Write(copy.groups[0], MirrorEntry(copy.topic, 0, problem="no", stop=True))])
    elif trouble == "recreated":
        await source.topics.delete("next")
        await source.topics.create("next", **QUEUE)
    elif trouble == "not created":
        patch.setattr(Mirror, "_carry_out", do_nothing)
        await source.topics.create("plain", partitions=1)
    elif trouble == "not expanded":
        patch.setattr(Mirror, "_carry_out", do_nothing)
        await Target(source._shell).alter("events", 2, {})
    else:
        refuse_items(patch, CopiedTimer if trouble == "refuses timers" else CopiedSchedule)
    if trouble == "refuses schedules":
        await source.schedules.put("tick", "next", b"", cron=NEVER)
    else:
        await source.publish("next", b"follow-up", delay="1h" if trouble == "refuses timers" else None)


async def make_progress(world):
    """Settle a job and commit an offset, and wait until the standby has both."""
    await take(world.source, 1)
    await world.commit("g", 2, "events")
    await same(world)
    await world.has_offsets("g", {0: 2})


async def lose_primary(world, **options):
    await world.source_broker.stop()
    return await world.promote(force=True, **options)


async def assert_work_runs_again(world):
    assert await committed(world.target, "g") == {0: 1}
    assert sorted(job.value for job in await take(world.target, 2)) == [b"job 1", b"job 2"]


@pytest.mark.parametrize("trouble", TROUBLES)
async def test_other_topics_continue_and_a_forced_promotion_takes_that_back(world, monkeypatch, trouble):
    async with world.mirror(stall_s=STALL_S):
        await has_caught_up(world)
        await cause(trouble, world, monkeypatch)
        await make_progress(world)
        await world.heard("may have results of other topics")
        state = await world.state("jobs")
        assert (state.state, state.protected) == ("following", False)
        assert "--keep-progress" in " ".join(state.warnings)
    done = await lose_primary(world)
    assert len([text for text in done.warnings if "was taken back" in text]) == 2
    await assert_work_runs_again(world)


@pytest.mark.parametrize("trouble", TROUBLES)
async def test_progress_stays_once_the_trouble_has_ended(world, monkeypatch, trouble):
    async with world.mirror(stall_s=STALL_S):
        await has_caught_up(world)
        with monkeypatch.context() as patch:
            await cause(trouble, world, patch)
            await make_progress(world)
        if trouble in ("stopped", "recreated"):
            await world.target.topics.delete("next")
        await has_caught_up(world)
    done = await lose_primary(world)
    assert not [text for text in done.warnings if "taken back" in text]
    assert await committed(world.target, "g") == {0: 2}
    assert [job.value for job in await take(world.target, 1)] == [b"job 2"]
    assert job_state_of(world.target_broker, "next") != (0, {}, [], {}, [])


@pytest.fixture
async def early(world, monkeypatch):
    """The standby has early progress, and no mirror is running."""
    with monkeypatch.context() as patch:
        async with world.mirror(stall_s=STALL_S):
            await has_caught_up(world)
            await cause("stalled", world, patch)
            await make_progress(world)
    return world


async def test_operator_keeps_the_progress_of_unrelated_topics(early):
    done = await lose_primary(early, keeps_progress="jobs".__eq__)
    assert [text for text in done.warnings if "jobs" in text and "was kept" in text]
    assert await committed(early.target, "g") == {0: 1}
    assert [job.value for job in await take(early.target, 1)] == [b"job 2"]


async def test_command_keeps_the_progress_of_matching_topics(early):
    async def promote(*options):
        command = [sys.executable, "-m", "corgi", "mirror", "promote", "--cluster", early.target_broker.servers]
        command += ["--keep-progress", "ev.*", "--timeout", "0s", "--quiet-for", "1ms", *options]
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=PATIENCE_S)

    assert "lags by" in (await promote()).stderr
    assert (await promote("--force")).returncode == 0
    assert await committed(early.target, "g") == {0: 2}
    assert [job.value for job in await take(early.target, 1)] == [b"job 1"]


@pytest.mark.parametrize("force", [False, True])
async def test_promotion_that_completes_the_copy_keeps_all_progress(early, force):
    await early.promote(force=force, catch_up_s=60)
    assert await rows(early.target, "next")
    assert await committed(early.target, "g") == {0: 2}
    assert [job.value for job in await take(early.target, 1)] == [b"job 2"]


async def test_forced_promotion_from_a_running_source_takes_back_what_it_cannot_complete(early):
    await early.promote(force=True)
    await assert_work_runs_again(early)


@pytest.mark.parametrize("force", [False, True])
async def test_promotion_of_the_other_topics_confirms_nothing(early, force):
    done = await early.promote("jobs|events", force=force)
    assert len([text for text in done.warnings if ("was taken back" if force else "was kept") in text]) == 2
    assert await committed(early.target, "g") == {0: 1 if force else 2}
    assert [job.value for job in await take(early.target, 1)] == [b"job 1" if force else b"job 2"]


async def test_planned_promotion_of_some_topics_keeps_what_it_has_copied(world):
    async with world.mirror():
        await has_caught_up(world)
    await world.commit("g", 2, "events")
    assert (await world.promote("events")).warnings == []
    assert await committed(world.target, "g") == {0: 2}


@pytest.mark.parametrize("is_early", [False, True])
async def test_refused_promotion_confirms_nothing(world, monkeypatch, is_early):
    async with world.mirror(stall_s=STALL_S):
        await has_caught_up(world)
        if is_early:
            await cause("refuses timers", world, monkeypatch)
            await make_progress(world)
    if not is_early:
        await cause("refuses timers", world, monkeypatch)
        await world.commit("g", 2, "events")
    with pytest.raises(CorgiError, match="job state of next"):
        await world.promote()
    await lose_primary(world)
    await assert_work_runs_again(world)


@pytest.mark.parametrize("trouble", ["not created", "not expanded"])
async def test_forced_promotion_confirms_nothing_while_a_copy_is_missing(world, monkeypatch, trouble):
    async with world.mirror(stall_s=STALL_S):
        await has_caught_up(world)
        await cause(trouble, world, monkeypatch)
        await make_progress(world)
    await world.promote(force=True, freeze=True, catch_up_s=60)
    await assert_work_runs_again(world)


async def test_topic_that_has_recovered_follows_while_another_is_in_trouble(world, monkeypatch):
    async with world.mirror(stall_s=STALL_S):
        await has_caught_up(world)
        await cause("stalled", world, monkeypatch)
        with monkeypatch.context() as patch:
            stall(patch, "jobs")
            await world.source.publish("jobs", b"job 3")
            await world.source.queues.pause("jobs", group="workers")
            await world.commit("g", 2, "events")
            await world.has_offsets("g", {0: 2})
            await world.commit("g", 1, "events")  # one more cut, which comes after the pause was due
            await world.has_offsets("g", {0: 1})
        await same(world)


@pytest.mark.parametrize("delay", [None, "1h"])
async def test_forced_promotion_of_some_topics_takes_back_what_it_has_copied(world, delay):
    async with world.mirror():
        await has_caught_up(world)
    await world.source.publish("next", b"follow-up", delay=delay)
    await take(world.source, 1)
    await world.commit("g", 2, "events")
    done = await world.promote("jobs|events", force=True)
    assert len([text for text in done.warnings if "taken back" in text]) == 2
    await assert_work_runs_again(world)


async def test_forced_promotion_of_the_topic_in_trouble_warns_about_the_others(early):
    done = await early.promote("next", force=True)
    assert [text for text in done.warnings if "the progress of events, jobs no longer waits" in text]


async def test_forced_promotion_opens_the_topic_in_trouble_last(world, monkeypatch):
    alter = Target.alter
    opened = []

    async def note_order(target, name, partitions, settings):
        if settings.get("mirror") == "promoted":
            opened.append(name)
        await alter(target, name, partitions, settings)

    await world.source.topics.create("a", **QUEUE)
    async with world.mirror(stall_s=STALL_S):
        await has_caught_up(world)
        await world.source.topics.delete("a")
        await world.source.topics.create("a", **QUEUE)
        await world.stopped("a")
        await make_progress(world)
    monkeypatch.setattr(Target, "alter", note_order)
    await lose_primary(world)
    assert opened == ["events", "jobs", "next", "a"]


async def test_forced_promotion_copies_a_pause_and_names_the_topic_without_a_copy(world):
    async with world.mirror():
        await has_caught_up(world)
    await world.source.topics.create("uncopied", **QUEUE)
    await world.source.queues.pause("jobs", group="workers")
    done = await world.promote(force=True)
    assert "the job state of uncopied could not be copied completely" in done.problems
    assert (await world.target.queues.stats("jobs", group="workers")).paused


async def test_stopped_topic_without_jobs_makes_progress_early(world):
    await world.source.topics.create("plain", partitions=1)
    async with world.mirror(stall_s=STALL_S):
        await has_caught_up(world)
        await world.source.topics.delete("plain")
        await world.source.topics.create("plain", partitions=1)
        await world.source.publish("plain", b"result")
        await make_progress(world)
    await lose_primary(world)
    await assert_work_runs_again(world)


async def test_second_mirror_does_not_copy_an_offset_before_its_delayed_result(world, monkeypatch):
    monkeypatch.setattr(jobs, "TAKEOVER_S", 0.3)
    async with world.mirror(stall_s=STALL_S), world.mirror(stall_s=STALL_S):
        await has_caught_up(world)
        await cause("refuses timers", world, monkeypatch)
        await world.commit("g", 2, "events")
        await world.has_offsets("g", {0: 2})
    await lose_primary(world)
    assert await committed(world.target, "g") == {0: 1}


async def test_mirrors_that_share_a_topic_copy_their_offsets(world):
    async with world.mirror("events|next"):
        await world.has_offsets("g", {0: 1})
        async with world.mirror("jobs|next"):
            await world.commit("g", 2, "events")
            await world.has_offsets("g", {0: 2})


async def test_consumer_that_has_committed_on_the_standby_keeps_its_offset(early):
    await early.source_broker.stop()
    topic = (await Target(early.target._shell).topics())["events"].topic
    entry = CommitEntry(topic, 0, 0, 0, -1, Offset(2), reset=True)
    assert (await ask_for(early.target._shell, Commit("g", "", 10_000, (entry,)), CommitReply)).entries == (0,)
    await early.promote(force=True)
    assert await committed(early.target, "g") == {0: 2}


async def test_new_mirror_confirms_early_progress(early):
    async with early.mirror():
        await has_caught_up(early)
    await lose_primary(early)
    assert await committed(early.target, "g") == {0: 2}
    assert [job.value for job in await take(early.target, 1)] == [b"job 2"]


async def test_excluding_the_topic_confirms_early_progress(early):
    async def is_confirmed():
        return not (await early.state("jobs")).warnings and not (await early.state("events")).warnings

    async with early.mirror("jobs|events"):
        await eventually(is_confirmed)


async def test_standby_keeps_settled_jobs_until_their_results_are_copied(world, monkeypatch):
    async def start_of(mq):
        return (await mq.topics.offsets("jobs", "earliest"))[0]

    async def has_deleted(mq):
        return await start_of(mq) == 2

    async def has_pause():
        return (await world.target.queues.stats("jobs", group="workers")).paused

    async with world.mirror(stall_s=STALL_S):
        await has_caught_up(world)
        with monkeypatch.context() as patch:
            await cause("stalled", world, patch)
            await make_progress(world)
            await eventually(partial(has_deleted, world.source))
            await world.source.queues.pause("jobs", group="workers")
            await eventually(has_pause)
            assert await start_of(world.target) <= 1
        await eventually(partial(has_deleted, world.target))


async def test_timers_and_schedules_of_other_topics_are_followed(world, monkeypatch):
    async with world.mirror(stall_s=STALL_S):
        timer = await world.source.publish("jobs", b"later", delay="1h")
        await has_caught_up(world)
        await cause("stalled", world, monkeypatch)
        await timer.cancel()
        await world.source.schedules.put("tick", "jobs", b"", cron=NEVER)
        await make_progress(world)


@pytest.mark.parametrize("trouble", ["stalled", "no leader", "not created"])
async def test_offsets_from_kafka_continue_and_are_taken_back(monkeypatch, trouble):
    topics = KafkaSource.topics

    async def one_offline(source):
        found = await topics(source)
        return found | {"results": found["results"]._replace(leaders=(Leader(NO_LEADER, -1),))}

    async def refuse(*_):
        raise CorgiError("overloaded")

    async with two_clusters(native=False) as world:
        await world.source.topics.create("t", partitions=1)
        await world.fill("t", 2)
        await world.commit("g", 1)
        async with world.mirror(stall_s=STALL_S):
            await world.has_offsets("g", {0: 1})
            stall(monkeypatch, "results")
            if trouble == "not created":
                monkeypatch.setattr(Target, "create", refuse)
            await world.source.topics.create("results", partitions=1)
            await world.fill("results", 1)
            if trouble == "no leader":
                monkeypatch.setattr(KafkaSource, "topics", one_offline)
            await world.commit("g", 2)
            await world.has_offsets("g", {0: 2})
        await lose_primary(world)
        assert await committed(world.target, "g") == {0: 1}


async def test_one_of_two_mirrors_copies_everything(world, monkeypatch):
    monkeypatch.setattr(jobs, "TAKEOVER_S", 0.5)
    async with world.mirror(stall_s=STALL_S), world.mirror(stall_s=STALL_S):
        for name in "abc":  # each mirror may take over some of these first
            await world.source.topics.create(name, **QUEUE)
        await make_progress(world)
        await has_caught_up(world)


async def test_mirrors_of_different_consumer_groups_both_copy_their_offsets(world, monkeypatch):
    async def is_confirmed():
        target = Target(world.target._shell)
        [copy] = (await target.describe([((await target.topics())["events"], 0)])).values()
        return copy.early_ms < 0

    monkeypatch.setattr(jobs, "TAKEOVER_S", 0.5)
    async with world.mirror(groups="g"), world.mirror(groups="h"):
        for offset in (1, 2):
            for group in "gh":
                await world.commit(group, offset, "events")
                await world.has_offsets(group, {0: offset})
                await eventually(is_confirmed)
