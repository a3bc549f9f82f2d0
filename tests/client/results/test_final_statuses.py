"""A job's status contradicts neither an earlier status nor what has happened to the job."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import corgi
from corgi.broker.queues import revocations
from corgi.broker.trace.assembly import Assembly
from corgi.client.consume.leases.queue_source import QueueSource
from results_support import GROUP, TOPIC, connected, failure_of, stored, upper, waiting_for_failure, working

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("either_level")]


async def trim(mq):
    await mq.topics.trim(TOPIC, await mq.topics.offsets(TOPIC))


async def skip(mq):
    await mq.groups.reset(GROUP, TOPIC, to="latest")


async def purge(mq):
    await mq.queues.purge_all(TOPIC, group=GROUP)


async def rewind(mq):
    await mq.groups.reset(GROUP, TOPIC, to="earliest")


async def delete_group(mq):
    await mq.groups.delete(GROUP)


async def acknowledge(mq):
    async with working(mq, upper, results=False):
        await asyncio.sleep(1)
    await asyncio.sleep(0.2)


async def state_of(job):
    return (await job.status()).state


@asynccontextmanager
async def prefetched_job(mq, **options):
    """Yield a job that waits in a worker, and check that it has not started after the block."""
    started = []
    may_end = asyncio.Event()

    async def handle(message):
        started.append(message.value)
        await may_end.wait()

    await mq.submit(TOPIC, b"running", key="key")
    job = await mq.submit(TOPIC, b"prefetched", key="key", **options)
    await asyncio.sleep(0.5)
    async with working(mq, handle):
        await asyncio.sleep(1)
        yield job
        may_end.set()
        await asyncio.sleep(2)
    assert started == [b"running"]


async def job_between_paused_jobs(mq):
    await mq.queues.pause(TOPIC, group=GROUP, key="paused")
    _, job, _ = [await mq.submit(TOPIC, b"x", key=key) for key in ("paused", "free", "paused")]
    return job


async def topic_elsewhere(mq):
    home = (await mq.topics.describe(TOPIC)).partitions[0].group
    topics = [await mq.topics.create(f"receipts-{number}") for number in range(8)]
    return next(topic.name for topic in topics if topic.partitions[0].group != home)


async def test_deleted_job_does_not_start(virtual_cluster):
    mq = await connected(virtual_cluster)
    async with prefetched_job(mq) as job:
        await trim(mq)
        await asyncio.sleep(1)
    assert await state_of(job) == "expired"


@pytest.mark.parametrize(("delay", "state"), [(None, "expired"), ("100ms", "result_expired")])
async def test_ending_waits_for_the_worker(virtual_cluster, monkeypatch, delay, state):
    mq = await connected(virtual_cluster)
    async with prefetched_job(mq, delay=delay) as job:
        with monkeypatch.context() as patch:
            patch.setattr(revocations, "_notify", lambda worker: None)
            await trim(mq)
            caller = await waiting_for_failure(job)
            status = asyncio.create_task(state_of(job))
            await asyncio.sleep(1)
            assert not status.done()
        assert (await caller).state == await status == state


async def test_two_callers_wait_for_the_worker(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster)
    other = await corgi.connect(mq.servers)
    async with prefetched_job(mq) as job:
        with monkeypatch.context() as patch:
            patch.setattr(revocations, "_notify", lambda worker: None)
            await trim(mq)
            callers = [await waiting_for_failure(one) for one in (job, other.job(job.id))]
        assert [(await caller).state for caller in callers] == ["expired", "expired"]


@pytest.mark.virtual_cluster(nodes=3)
async def test_new_leader_revokes_a_deleted_job(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster)
    async with prefetched_job(mq) as job:
        with monkeypatch.context() as patch:
            patch.setattr(revocations, "_notify", lambda worker: None)
            await trim(mq)
            virtual_cluster.nodes.kill((await mq.topics.describe(TOPIC)).partitions[0].leader)
        assert (await failure_of(job)).state == "expired"


@pytest.mark.parametrize("has_results", [False, True])
async def test_running_job_stays_expired(virtual_cluster, has_results):
    async def slow(message):
        await asyncio.sleep(5)

    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    async with working(mq, slow, results=has_results):
        await asyncio.sleep(0.1)
        await trim(mq)
        assert await asyncio.wait_for(state_of(job), 1) == "expired"
        await asyncio.sleep(6)
    assert await state_of(job) == "expired"


@pytest.mark.parametrize("sweep", [trim, skip, purge])
@pytest.mark.parametrize("is_ack_lost", [False, True])
async def test_two_phase_commit_gives_no_result(virtual_cluster, monkeypatch, sweep, is_ack_lost):
    if is_ack_lost:
        monkeypatch.setattr(QueueSource, "ack", lambda self, message: None)
    mq = await connected(virtual_cluster)
    receipts = await topic_elsewhere(mq)
    job = await job_between_paused_jobs(mq)
    caller = await waiting_for_failure(job)
    async with working(mq, lambda message: (receipts, b"paid"), results=False, semantics="exactly_once"):
        assert (await caller).state == "no_result"
    await sweep(mq)
    assert await state_of(job) == "no_result"


@pytest.mark.parametrize("reset", [skip, rewind])
async def test_job_deleted_before_the_first_worker_stays_expired(virtual_cluster, reset):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await trim(mq)
    assert await state_of(job) == "expired"
    await acknowledge(mq)
    await reset(mq)
    assert await state_of(job) == "expired"


@pytest.mark.parametrize("reopen", [rewind, delete_group])
@pytest.mark.parametrize(("sweep", "state"), [(trim, "no_result"), (skip, "no_result"), (purge, "purged")])
async def test_second_ending(virtual_cluster, reopen, sweep, state):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await acknowledge(mq)
    await reopen(mq)
    await mq.queues.pause(TOPIC, group=GROUP)
    assert await state_of(job) == "ready"
    await sweep(mq)
    assert await state_of(job) == state


@pytest.mark.parametrize("sweep", [trim, skip, purge])
async def test_forgotten_ending_is_not_guessed(virtual_cluster, inferred_endings, monkeypatch, sweep):
    mq = await connected(virtual_cluster)
    job = await job_between_paused_jobs(mq)
    await acknowledge(mq)
    apply = Assembly._apply

    def lose_acknowledgements(self, batch, record, *, first):
        if getattr(record.body, "cause", 0):
            yield from apply(self, batch, record, first=first)
        else:
            self._missing_before(self._history.end)

    monkeypatch.setattr(Assembly, "_apply", lose_acknowledgements)
    await sweep(mq)
    assert await state_of(job) == "result_expired"


async def test_filter_comes_before_the_expiry_time(virtual_cluster):
    mq = await connected(virtual_cluster)
    await mq.groups.set_filter(GROUP, TOPIC, {"type": ["other"]})
    job = await mq.submit(TOPIC, b"x", delay="1h", expires="1s")
    await asyncio.sleep(2)
    caller = await waiting_for_failure(job)
    await mq.jobs.run_now(job.id, group=GROUP)
    await asyncio.sleep(2)
    assert (await caller).state == await state_of(job) == "filtered"
    assert await stored(mq, "jobs.results") == []


async def test_job_that_was_run_early_has_its_second_ending(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x", delay="10h")
    await mq.jobs.run_now(job.id, group=GROUP)
    await job.cancel()
    await rewind(mq)
    await acknowledge(mq)
    assert await state_of(job) == "no_result"


async def test_delayed_job_is_ready_after_a_reset(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x", delay="100ms")
    async with working(mq, upper):
        await job.result()
    await rewind(mq)
    assert await state_of(job) == "ready"
