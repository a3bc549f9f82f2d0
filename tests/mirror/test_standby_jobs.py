"""A standby follows the job state of its primary, and continues its work after a promotion."""

import asyncio
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from aiokafka import AIOKafkaProducer
from mirror_fixture import FAST, false_on_error, rows, two_clusters
from standby_support import NEVER, job_state_of, machine_of, same, take

import corgi
from corgi import CorgiError
from corgi.base import levels
from corgi.base.mirroring import job_state, mirrors
from corgi.broker.messages import job_reads
from corgi.broker.paxos_groups.group import Group
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.mirror import jobs
from corgi.mirror.copier import Copier
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.job_feed import JobFeed
from corgi.mirror.opening import open_source
from corgi.mirror.plan import Selection, pattern
from corgi.mirror.target import Target
from corgi.server.job_samples import job_samples
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

SETTLED = {"cleanup": "settled", "cleanup_groups": ["workers"]}


@pytest.fixture
async def world():
    async with two_clusters(native=True) as found:
        await found.target.topics.create("own")  # so that the two clusters have different topic IDs
        await found.source.topics.create("jobs", partitions=1, queues=True, keyless=True, **SETTLED)
        yield found


async def lose_primary(world):
    await world.source_broker.stop()
    return await world.promote(force=True)


async def test_finished_jobs_stay_finished_and_retries_keep_their_attempts(world):
    for number in range(30):
        await world.source.publish("jobs", b"%d" % number)
    async with world.mirror():
        await world.caught_up("jobs")
        await take(world.source, 30, lambda job: job.retry(after="1h") if job.value in (b"0", b"7") else job.ack())
        await same(world)

        async def is_cleaned():
            return len(await rows(world.target, "jobs")) <= 3

        await eventually(partial(false_on_error, is_cleaned))
    done = await lose_primary(world)
    assert "work since then can be repeated" in done.warnings[-1]
    machine, topic = machine_of(world.target_broker)
    waits = [
        one.not_before_ms - machine.elapsed_ms
        for _, one in machine.settled.find(SettledKey("workers", topic, 0)).tries.entries()
    ]
    assert [round(wait / 600_000) for wait in waits] == [6, 6]
    await world.target.publish("jobs", b"new")
    assert [job.value for job in await take(world.target, 1)] == [b"new"]


async def test_attempts_continue(world):
    await world.source.publish("jobs", b"fails")
    await take(world.source, 2, lambda job: job.retry(after=0.01))
    async with world.mirror():
        await same(world)
    await lose_primary(world)
    assert (await take(world.target, 1))[0].attempt == 3


async def test_nothing_fires_on_the_standby_until_it_is_promoted(world):
    await world.source.publish("jobs", b"waits")
    await world.source.publish("jobs", b"delayed", delay=1.0)
    await world.source.schedules.put("tick", "jobs", b"scheduled", cron=NEVER)
    async with world.mirror():
        await same(world)
    await world.source_broker.stop()
    mq, before = world.target, job_state_of(world.target_broker)
    refused = (take(mq, 1), mq.queues.pause("jobs", group="workers"), mq.schedules.delete("tick", "jobs"))
    for call in (*refused, *[one.cancel() for one in (await mq.timers.list("jobs")).next]):
        with pytest.raises(CorgiError) as caught:
            await call
        assert caught.value.code == "topic-mirrored"
    await asyncio.sleep(1.2)
    assert job_state_of(world.target_broker) == before
    await world.promote(force=True)
    assert {job.value for job in await take(mq, 2)} == {b"waits", b"delayed"}


async def test_schedule_fires_only_after_the_promotion(world, monkeypatch):
    await world.source.schedules.put("tick", "jobs", b"scheduled", cron=NEVER)
    real = job_reads.JobReads._copied_schedule
    monkeypatch.setattr(
        job_reads.JobReads, "_copied_schedule", lambda *its: job_state.msgspec.structs.replace(real(*its), next_ms=1)
    )
    async with world.mirror():
        await same(world)
    await asyncio.sleep(0.3)
    assert await rows(world.target, "jobs") == []
    await lose_primary(world)
    assert (await take(world.target, 1))[0].value == b"scheduled"


async def test_freed_deduplication_id_is_free_after_a_promotion(world):
    await world.source.publish("jobs", b"cancelled", dedup_id="order-1", dedup_for="1h", key="k")
    async with world.mirror():
        await same(world)
        assert await world.source.topics.free_dedup_id("jobs", "order-1", key="k")
        await same(world)
    await world.promote(freeze=False)
    assert not (await world.target.publish("jobs", b"replacement", dedup_id="order-1", key="k")).duplicate


async def test_unique_names_survive_until_their_jobs_end(world):
    await world.source.topics.create("tasks", partitions=1, queues=True, keyless=True, results="1h")
    delays = {"waiting": None, "delayed": "1h", "ended": None}
    jobs = {name: await world.source.submit("tasks", b"", unique=name, delay=delay) for name, delay in delays.items()}
    await jobs["ended"].cancel()
    async with world.mirror():
        await same(world, "tasks")
        await world.promote()
    again = {name: await world.target.submit("tasks", b"", unique=name) for name in jobs}
    assert [name for name in jobs if again[name].id == jobs[name].id] == ["waiting", "delayed"]
    for name in jobs:
        assert await again[name].cancel()
        assert not (await world.target.submit("tasks", b"", unique=name)).duplicate


async def test_standby_below_level_12_reports_the_ids_that_it_would_lose(world, monkeypatch):
    standby, level = list(world.target_broker._driver.node.groups), Group.level.fget
    await world.source.publish("jobs", b"once", dedup_id="order-1", dedup_for="1h", key="k")
    async with world.mirror():
        with monkeypatch.context() as patch:
            patch.setattr(Group, "level", property(lambda one: levels.KEYED_IDS - 1 if one in standby else level(one)))
            await eventually(lambda: any("feature level 12 is required" in text for text in world.said))
            assert not job_state_of(world.target_broker)[-1]
        await same(world)
    await world.promote(freeze=False)
    assert (await world.target.publish("jobs", b"twice", dedup_id="order-1", key="k")).duplicate


async def test_deduplication_ids_names_and_pauses_survive(world):
    first = await world.source.publish("jobs", b"once", dedup_id="order-1", dedup_for="1h", key="k")
    named = await world.source.publish("jobs", b"later", delay="1h", timer_id="reminder", key="k")
    unnamed = await world.source.publish("jobs", b"later", delay="1h")
    await world.source.queues.pause("jobs", group="workers")
    async with world.mirror():
        await same(world)
    done = await world.promote(freeze=False)
    assert "schedules and delayed messages of jobs also fire in the source" in done.warnings[0]
    mq = world.target
    again = await mq.publish("jobs", b"twice", dedup_id="order-1", dedup_for="1h", key="k")
    assert (again.duplicate, again.offset) == (True, first.offset)
    assert (await mq.publish("jobs", b"other", delay="1h", timer_id="reminder", key="k")).duplicate
    for timer in (named, unnamed):
        await mq.timers.cancel(timer.id)
    assert not (await mq.timers.list("jobs")).next
    async with mq.receiver("jobs", group="workers") as receiver:
        assert await receiver.receive(1, timeout=0.3) == []
        await mq.queues.resume("jobs", group="workers")
        assert (await receiver.receive(1, timeout=PATIENCE_S))[0].value == b"once"


async def test_writes_that_shared_a_command_survive(world):
    def submit_all(mq):
        return asyncio.gather(
            *[mq.submit("tasks", b"", **{"unique" if n < 40 else "dedup_id": str(n)}) for n in range(60)]
        )

    await world.source.topics.create("tasks", kind="tasks", partitions=1)
    first = await submit_all(world.source)
    await asyncio.gather(*[job.cancel() for job in first[20:30]])
    await asyncio.gather(*[world.source.publish("jobs", str(n), key="k", delay="1h") for n in range(40)])
    async with world.mirror():
        await same(world)
        await same(world, "tasks")
        await world.promote()
    assert [job.duplicate for job in await submit_all(world.target)] == [not 20 <= n < 30 for n in range(60)]
    assert await world.target.timers.fire_all("jobs") == 40
    assert [int(one.value) async for one in world.target.replay("jobs")] == list(range(40))


async def test_changes_while_no_mirror_ran_are_followed(world, monkeypatch):
    monkeypatch.setattr(job_reads, "PAGE_WEIGHT", 3)
    monkeypatch.setattr(job_state, "WEIGHT_MAX", 6)
    source = world.source
    timers = [await source.publish("jobs", b"later", delay=3_600 + number) for number in range(12)]
    named = await source.publish("jobs", b"old", delay="1h", timer_id="reminder")
    await source.schedules.put("gone", "jobs", b"x", cron=NEVER)
    await source.groups.create("gone", "jobs")
    await source.queues.pause("jobs", group="gone")
    await source.publish_many("jobs", [b"job"] * 5)
    await take(source, 3)
    async with world.mirror():
        await same(world)
    for timer in (*timers[::2], named):
        await timer.cancel()
    await source.publish("jobs", b"new", delay="2h", timer_id="reminder")
    await source.schedules.delete("gone", "jobs")
    await source.groups.delete("gone")
    await take(source, 2)
    async with world.mirror():
        await same(world)
        for number in range(5):  # a named timer is replaced at every moment of a cycle
            await named.cancel()
            await source.publish("jobs", b"newer", delay=9_000 + number, timer_id="reminder")
            await asyncio.sleep(FAST.jobs_s / 2)
        await same(world)
        await asyncio.sleep(3 * FAST.jobs_s)
        await same(world)


async def test_settlement_waits_for_the_messages_that_its_handler_published(world, monkeypatch):
    await world.source.topics.create("next", partitions=2)
    await world.source.publish_many("jobs", [b"first", b"second"])
    await take(world.source, 1)
    async with world.mirror():
        await same(world)
        await world.caught_up("next")
        before, released, real = job_state_of(world.target_broker)[1], asyncio.Event(), Copier.write

        async def held(copier, writes):
            await released.wait()
            await real(copier, writes)

        monkeypatch.setattr(Copier, "write", held)
        await world.source.publish("next", b"follow-up", partition=1)
        await take(world.source, 1)
        await asyncio.sleep(10 * FAST.jobs_s)
        assert job_state_of(world.target_broker)[1] == before
        released.set()
        await same(world)
        assert len(await rows(world.target, "next")) == 1


async def test_second_mirror_takes_over_and_the_first_returns(world, monkeypatch):
    monkeypatch.setattr(jobs, "TAKEOVER_S", 0.5)
    monkeypatch.setattr(jobs, "REPORT_S", 0.1)
    monkeypatch.setattr(jobs, "RETRY_S", 0.05)
    await world.source.publish_many("jobs", [b"job"] * 9)
    async with world.mirror():
        await take(world.source, 3)
        await same(world)
        async with world.mirror():
            await take(world.source, 3)
            await same(world)
        await take(world.source, 3)
        await same(world)


async def test_lost_feed_is_started_again(world, monkeypatch):
    await world.source.publish_many("jobs", [b"job"] * 4)
    async with world.mirror():
        await take(world.source, 2)
        await same(world)
        with monkeypatch.context() as patch:
            patch.setattr(job_reads, "FEEDS_MAX", 0)
            await take(world.source, 2)
            await world.source.publish("jobs", b"later", delay="1h")
        await same(world)


async def test_promotion_is_refused_while_jobs_are_settled(world):
    await world.source.publish_many("jobs", [b"job"] * 3)
    await world.copy("jobs")
    with pytest.raises(CorgiError, match="the jobs of jobs are still being worked on"):
        await world.promote(meanwhile=lambda: take(world.source, 1))
    assert (await world.promote()).problems == []
    assert [job.offset for job in await take(world.target, 2)] == [1, 2]


async def test_only_selected_groups_are_copied(world):
    for group in ("workers", "other"):
        await world.source.groups.create(group, "jobs")
        await world.source.queues.pause("jobs", group=group)
    async with world.mirror(groups="workers"):
        await world.caught_up("jobs")
    await world.promote()
    assert list(job_state_of(world.target_broker)[1]) == ["workers"]


@pytest.mark.parametrize("groups", ["workers", pattern([], ["analytics"])])
async def test_unselected_group_consumes_the_standby(world, groups):
    async def analyse(count):
        jobs = await world.target.leases.receive("events", group="analytics", limit=count, wait=PATIENCE_S)
        verdicts = [corgi.Verdict(job.receipt, "ack") for job in jobs]
        assert await world.target.leases.settle("events", verdicts) == [None] * count
        return [job.message.value for job in jobs]

    mq = world.target
    await world.source.topics.create("events", partitions=1, queues=True, keyless=True)
    await world.source.publish("events", b"first")
    await world.source.publish("events", b"delayed", delay="1h")
    await take(world.source, 1, topic="events")
    async with world.mirror(groups=groups):
        await world.caught_up("events")
        assert await analyse(1) == [b"first"]
    await world.source.publish("events", b"second")
    async with world.mirror(groups=groups):  # a takeover keeps the progress
        await world.caught_up("events")
        assert await analyse(1) == [b"second"]
    assert await mq.queues.purge_all("events", group="analytics") == 0
    assert (await mq.timers.list("events")).total == 1
    await mq.groups.delete("analytics")


async def test_selected_group_is_only_readable_on_the_standby(world):
    await world.source.publish("jobs", b"done")
    await world.source.publish("jobs", b"waits")
    await take(world.source, 1)
    async with world.mirror(groups="workers|unused"):
        await same(world)
    mq, before = world.target, job_state_of(world.target_broker)
    assert (await mq.queues.stats("jobs", group="workers")).ready == 1
    for call in (
        mq.leases.receive("jobs", group="workers"),
        mq.leases.receive("jobs", group="unused"),
        mq.groups.create("unused", "jobs"),
        mq.queues.purge_all("jobs", group="workers"),
        mq.groups.reset("workers", "jobs", "earliest"),
        mq.groups.delete("workers"),
    ):
        with pytest.raises(CorgiError, match=r"--exclude-groups.*topic-mirrored"):
            await call
    assert job_state_of(world.target_broker) == before


async def settle(mq, group, verdict="ack", topic="events"):
    """Settle the next jobs, and return their values."""
    leased = await mq.leases.receive(topic, group=group, wait=PATIENCE_S)
    verdicts = [corgi.Verdict(job.receipt, verdict) for job in leased]
    assert await mq.leases.settle(topic, verdicts) == [None] * len(leased)
    return [job.message.value for job in leased]


async def is_protected(world, topic="events"):
    return await false_on_error(partial(_is_protected, world, topic))


async def _is_protected(world, topic):
    return (await world.state(topic)).protected


@pytest.fixture
async def events(world):
    await world.source.topics.create("events", partitions=1, queues=True, keyless=True)
    await world.source.publish("events", b"first")


@pytest.mark.usefixtures("events")
@pytest.mark.parametrize("copied_jobs", [False, True], ids=["mirror without job state", "mirror with job state"])
async def test_own_group_keeps_working_when_the_mirror_selects_it(world, monkeypatch, copied_jobs):
    with monkeypatch.context() as patch:
        if not copied_jobs:
            patch.setattr(jobs.JobCopier, "run", lambda *_: asyncio.sleep(0))
        async with world.mirror(groups="other"):
            await eventually(partial(false_on_error, partial(rows, world.target, "events")))
            if copied_jobs:
                await eventually(partial(is_protected, world))
            assert await settle(world.target, "analytics") == [b"first"]
    await world.source.publish("events", b"second")
    async with world.mirror():
        await world.caught_up("events")
        await eventually(partial(is_protected, world))
        assert "analytics" in " ".join((await world.state("events")).notes)
        config = (await world.target.topics.describe("events")).config
        assert mirrors.lists_group(config, mirrors.OWN_GROUPS, "analytics")
        assert await settle(world.target, "analytics") == [b"second"]
    assert (await world.target.queues.stats("events", group="analytics")).ready == 0


@pytest.mark.usefixtures("events")
async def test_own_group_is_left_alone_until_it_is_deleted(world, monkeypatch):
    async def is_left_alone():
        return [one.state for one in (await world.state("events")).groups] == ["left-alone"]

    async def has_no_jobs_left():
        return (await world.target.queues.stats("events", group="workers")).ready == 0

    monkeypatch.setattr(jobs, "TAKEOVER_S", 0.1)
    async with world.mirror(groups="other"):
        await eventually(partial(is_protected, world))
        await settle(world.target, "workers")
    await settle(world.source, "workers")
    await world.source.publish("events", b"second")
    await settle(world.source, "workers")
    async with world.mirror():
        await world.caught_up("events")
        await eventually(is_left_alone)
        assert not await is_protected(world)
        assert not await has_no_jobs_left()
        await eventually(partial(false_on_error, partial(delete_group, world.target, "workers")))
        await eventually(partial(is_protected, world))
        await eventually(partial(false_on_error, has_no_jobs_left))


async def delete_group(mq, name):
    await mq.groups.delete(name)
    return True


@pytest.mark.usefixtures("events")
async def test_unselected_group_of_the_primary_runs_only_if_it_is_excluded(world):
    await settle(world.source, "workers")
    async with world.mirror(groups="other"):
        await world.caught_up("events")
        with pytest.raises(CorgiError, match="topic-mirrored"):
            await settle(world.target, "workers")
    await world.source.publish("events", b"second")
    async with world.mirror(groups=pattern(["other"], ["workers"])):
        await world.caught_up("events")
        assert b"first" in await settle(world.target, "workers")


@pytest.mark.usefixtures("events")
@pytest.mark.parametrize("was_selected", [False, True])
async def test_unselected_group_waits_while_the_primarys_groups_are_unknown(world, monkeypatch, was_selected):
    async def fail(_):
        raise CorgiError("timeout")

    await settle(world.source, "workers")
    if was_selected:
        async with world.mirror(groups="workers"):
            await world.caught_up("events")
    monkeypatch.setattr(CorgiSource, "group_kinds", fail)
    await world.source.publish("events", b"second")
    async with world.mirror(groups=pattern(["other"], ["analytics"])):
        await world.caught_up("events")
        with pytest.raises(CorgiError, match="topic-mirrored"):
            await settle(world.target, "workers")
        assert b"first" in await settle(world.target, "analytics")


@pytest.mark.usefixtures("events")
async def test_moved_group_rejects_once_its_dead_letter_topic_is_promoted(world):
    letters = "events.dead.billing"
    await settle(world.source, "billing", "reject")
    async with world.mirror():
        await eventually(partial(is_protected, world, letters))
        await eventually(partial(is_protected, world))
    await world.source.publish("events", b"second")
    async with world.mirror(groups=pattern([], ["billing"])):
        await world.caught_up("events")
        await settle(world.target, "billing")
        state = await world.state(letters)
        assert f"corgi mirror promote --topics {letters}" in " ".join(state.warnings)
        assert not state.protected
        await world.promote(letters)
        await world.source.publish("events", b"poison")
        assert await settle(world.target, "billing", "reject") == [b"poison"]


async def test_quick_workers_do_not_stop_the_copy(world):
    await world.source.publish("jobs", b"first")
    await world.copy("jobs")
    await world.source.publish_many("jobs", [b"quick"] * 5)
    await take(world.source, 6)

    async def is_trimmed():
        return (await world.source.topics.offsets("jobs", "earliest"))[0] == 6

    await eventually(is_trimmed)
    await world.source.publish("jobs", b"waiting")
    await world.copy("jobs")
    await lose_primary(world)
    assert [job.value for job in await take(world.target, 1)] == [b"waiting"]


async def test_deleted_source_topic_keeps_the_job_state_of_its_copy(world):
    await world.source.publish_many("jobs", [b"job"] * 3)
    await take(world.source, 2)
    await world.copy("jobs")
    target = Target(world.target._shell)
    async with open_source(world.address, world.login) as source:
        pairs = [((await source.topics())["jobs"], (await target.topics())["jobs"])]
        before = job_state_of(world.target_broker)
        await world.source.topics.delete("jobs")
        copier = jobs.JobCopier(source.jobs, target, Selection(), world.said.append)
        for _ in range(3):
            await copier.cycle(jobs.Selected(pairs), FAST)
    assert job_state_of(world.target_broker) == before


async def test_unknown_paxos_group_is_refused(world):
    with pytest.raises(CorgiError, match="no Paxos group"):
        await anext(JobFeed(world.source._shell, 999).read([(1000, 0)], (), confirm=False))


async def test_postponed_job_stays_postponed(world):
    await world.source.publish("jobs", b"job")
    await take(world.source, 1, lambda job: job.retry(0))
    await take(world.source, 1, lambda job: job.postpone("1h"))
    async with world.mirror():
        await same(world)
    assert (await world.promote()).problems == []
    [job] = (await world.target.jobs.list("jobs", group="workers", state="waiting")).items
    assert job.attempts == 1


@pytest.mark.parametrize("settings", [{}, {"timestamp_type": "LogAppendTime"}])
async def test_delayed_messages_of_every_kind_arrive_unchanged(world, settings):
    await world.source.topics.create("later", partitions=1, delays=True, max_batch_bytes=6_000_000, **settings)
    due = datetime.now(UTC) + timedelta(hours=1)
    header = [("corgi-deliver-at", b"%d" % (due.timestamp() * 1000))]
    servers = world.source_broker.kafka_servers
    async with AIOKafkaProducer(bootstrap_servers=servers, enable_idempotence=True, compression_type="gzip") as kafka:
        await asyncio.gather(*[await kafka.send("later", b"kafka %d" % n, key=b"k", headers=header) for n in range(3)])
    async with corgi.connect(world.source_broker.servers, compression="zstd") as packing:
        await packing.publish("later", b"packed" * 1_000, key="k", deliver_at=due, headers={"a": b"1"})
    await world.source.publish("later", bytes(5_000_000), key="k", deliver_at=due)
    await world.copy("later")
    assert (await world.promote("later")).problems == []
    one, other = [await pending_timers(mq, "later") for mq in (world.source, world.target)]
    assert len(one) >= 3, "the messages of one Kafka batch share a timer"
    assert one == other


async def pending_timers(mq, topic):
    info = (await Target(mq._shell).topics())[topic]
    pages = JobFeed(mq._shell, info.groups[0]).read([(info.topic, 0)], [(info.topic, 0)], confirm=True)
    return [item async for page in pages for _, _, item in page.changes]


async def test_dead_letters_purges_and_resets_are_followed(world):
    await world.source.topics.create("kept", partitions=1, queues=True)
    for topic in ("jobs", "kept"):
        await world.source.publish_many(topic, [("k", b"job")] * 4)
    async with world.mirror():
        await take(world.source, 1, lambda job: job.reject("broken"))
        await take(world.source, 4, topic="kept")
        await world.caught_up("kept")
        await world.source.queues.purge("jobs", "k", group="workers")
        await world.source.groups.reset("workers", "kept", to="earliest")
        await same(world)
        await world.caught_up("jobs.dead.workers")
    assert (await world.promote()).problems == []
    assert [job.offset for job in await take(world.target, 4, topic="kept")] == [0, 1, 2, 3]
    assert (await world.target.groups.describe("workers")).lag == 0
    assert len(await rows(world.target, "jobs.dead.workers")) == 1


async def test_standby_does_not_copy_the_numbers_of_resets(world):
    await world.source.topics.create("kept", partitions=1, queues=True)
    await world.source.publish_many("kept", [("k", b"job")] * 2)
    await take(world.source, 2, topic="kept")
    for _ in range(5):  # so that the last number is above those that the standby will use
        await world.source.groups.reset("workers", "kept", to=1)
    async with world.mirror():
        await world.caught_up("kept")
    assert (await world.promote()).problems == []
    await world.target.groups.reset("workers", "kept", to=0)
    assert [job.offset for job in await take(world.target, 2, topic="kept")] == [0, 1]


async def test_rejection_waits_for_the_dead_letter_topic_that_it_creates(world):
    await world.source.publish_many("jobs", [b"first", b"broken"])
    await take(world.source, 1)
    async with world.mirror(topics_s=3_600):
        await same(world)
        await take(world.source, 1, lambda job: job.reject("broken"))
        await eventually(lambda: job_state_of(world.target_broker)[1]["workers"][0] == [])
        assert len(await rows(world.target, "jobs.dead.workers")) == 1


async def test_status_lists_the_consumer_groups_of_queues(world):
    async def listed(*names):
        return [one.name for one in (await world.state("jobs")).groups] == list(names)

    await world.source.queues.pause("jobs", group="workers")
    async with world.mirror():
        await eventually(partial(false_on_error, partial(listed, "workers")))
        await world.source.groups.delete("workers")
        await eventually(listed)


async def test_a_standby_has_job_metrics_only_after_its_promotion(world):
    def jobs_in_metrics(broker):
        return sum(one.value for one in job_samples(broker._driver.node) if one and one.name == "jobs")

    await world.source.publish("jobs", b"job")
    async with world.mirror():
        await world.caught_up("jobs")
        assert (jobs_in_metrics(world.source_broker), jobs_in_metrics(world.target_broker)) == (1, 0)
    await lose_primary(world)
    await eventually(lambda: jobs_in_metrics(world.target_broker) == 1)
