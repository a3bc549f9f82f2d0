"""Every ending of a submitted job wakes its caller, without a worker."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from ending_steps import ENDINGS, acknowledge, cancel, cancel_itself, delete, purge, reject, trim

import corgi
from corgi.base.jobs.job_results import Ending
from corgi.broker.queues.endings import Endings
from corgi.broker.queues.lookup import Lookup
from corgi.broker.service.job_reader import JobReader
from results_support import GROUP, TOPIC, connected, error_of, failure_of, stored, upper, waiting_for_failure, working

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("either_level")]

SETTLED = {"cleanup": "settled", "cleanup_groups": [GROUP]}


@pytest.mark.parametrize("delay", [None, "100ms"])
@pytest.mark.parametrize(("end", "state"), ENDINGS)
async def test_ending_wakes_the_caller(virtual_cluster, end, state, delay):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x", delay=delay)
    caller = await waiting_for_failure(job)
    await end(mq, job)
    failure = await caller
    assert (failure.code, failure.id, failure.state) == ("job-failed", job.id, state)
    assert str(failure).count("does not match") == (state == "filtered")
    assert not await job.cancel()


@pytest.mark.parametrize(("end", "state"), ENDINGS)
async def test_ending_outlives_the_message(virtual_cluster, end, state):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await end(mq, job)
    if end is not delete:
        await trim(mq, job)
    assert (await mq.job(job.id).status()).state == state


@pytest.mark.parametrize("timer_id", [None, "name"])
@pytest.mark.parametrize(
    ("end", "state"),
    [(cancel, "cancelled"), (cancel_itself, "cancelled"), (purge, "cancelled"), (delete, "deleted")],
)
async def test_ending_of_a_timer_wakes_the_caller(virtual_cluster, end, state, timer_id):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x", delay="1h", timer_id=timer_id)
    caller = await waiting_for_failure(job)
    await end(mq, job)
    assert (await caller).state == state


async def test_replaced_job_is_cancelled_at_once(virtual_cluster):
    mq = await connected(virtual_cluster)
    old = await mq.submit(TOPIC, b"old", delay="1h", timer_id="name")
    caller = await waiting_for_failure(old)
    new = await mq.submit(TOPIC, b"new", delay="2s", timer_id="name", replace=True)
    assert (await asyncio.wait_for(caller, 1)).state == "cancelled"
    assert (await mq.submit(TOPIC, b"duplicate", delay="1h", timer_id="name")).id == new.id
    async with working(mq, upper):
        assert await mq.job(new.id).result() == b"NEW"
    assert (await old.status()).state == "cancelled"


async def test_job_that_was_run_early_has_its_ending(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x", delay="1h")
    await mq.jobs.run_now(job.id, group=GROUP)
    await acknowledge(mq, job)
    assert (await job.status()).state == "no_result"


@pytest.mark.parametrize("limit", [{"queue_age_ms": 2_000}, {"queue_messages_max": 1}])
async def test_queue_limit_applies_before_the_first_worker(virtual_cluster, limit):
    mq = await connected(virtual_cluster, partitions=2, **limit)
    jobs = [await mq.submit(TOPIC, b"x", key="key", partition=1) for _ in range(2)]
    assert (await failure_of(jobs[0], "8s")).state == "expired"


async def test_exactly_once_consumer_gives_no_result(virtual_cluster):
    mq = await connected(virtual_cluster)
    await mq.topics.create("copies", colocate_with=TOPIC)
    job = await mq.submit(TOPIC, b"x")
    async with working(mq, lambda message: ("copies", message.value), results=False, semantics="exactly_once"):
        assert (await failure_of(job)).state == "no_result"


async def test_deleted_result_has_expired(virtual_cluster):
    mq = await connected(virtual_cluster)
    async with working(mq, upper):
        job = await mq.submit(TOPIC, b"x")
        await job.result()
        await mq.topics.trim("jobs.results", await mq.topics.offsets("jobs.results"))
        await mq.request(TOPIC, b"later")
    assert (await job.status()).state == "result_expired"


@pytest.mark.parametrize("is_trimmed", [False, True])
async def test_error_needs_the_token(virtual_cluster, is_trimmed):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await mq.publish(TOPIC, b"not submitted")
    await reject(mq, job)
    if is_trimmed:
        await trim(mq, job)
    assert (await job.status()).error == "Rejected: no such image"
    assert await mq.job(f"{TOPIC}/0@0~{'1' * 24}").status() == corgi.JobStatus("not_found")
    assert (await mq.job(f"{TOPIC}/0@1~{'1' * 24}").status()).error == ""


async def test_deferred_check_of_timers_wakes_the_caller(virtual_cluster, monkeypatch):
    monkeypatch.setattr("corgi.broker.queues.outcomes.watch.TIMER_CHECK_S", 1.0)
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x", delay="1h")
    caller = await waiting_for_failure(job)
    await mq.submit(TOPIC, b"starts the pause", delay="1h")
    await job.cancel()
    await asyncio.sleep(0.5)
    assert not caller.done()
    assert (await asyncio.wait_for(caller, 1)).state == "cancelled"


async def test_delayed_job_without_message_or_result_has_ended(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x", delay="100ms")
    await asyncio.sleep(1)
    await acknowledge(mq, job)
    await trim(mq, job)
    assert (await failure_of(job, "1s")).state == "result_expired"


async def purge_before_rejection(mq, job):
    async def handle(message):
        await mq.queues.purge(TOPIC, "key", group=GROUP)
        message.reject("too late")

    async with working(mq, handle):
        await asyncio.sleep(1)


async def outlive(mq, job):
    await mq.topics.alter(TOPIC, queue_age_ms=1_000)
    await asyncio.sleep(4)


@pytest.mark.parametrize("delay", [None, "100ms"])
@pytest.mark.parametrize(
    ("end", "state"),
    [
        (cancel, "cancelled"),
        (purge, "purged"),
        (outlive, "expired"),
        (reject, "dead"),
        (purge_before_rejection, "purged"),
    ],
)
async def test_cause_outlives_the_history(virtual_cluster, monkeypatch, end, state, delay):
    monkeypatch.setattr("corgi.broker.trace.submitted_jobs._ending_of", lambda *_: Ending("result_expired"))
    mq = await connected(virtual_cluster, partitions=2)
    job = await mq.submit(TOPIC, b"x", key="key", delay=delay)
    await asyncio.sleep(0.5)
    await end(mq, job)
    await trim(mq, job)
    assert (await job.status()).state == state


async def test_other_consumer_group_stores_no_cause(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await mq.groups.create("auditors", TOPIC)
    await mq.jobs.cancel(job.id, group="auditors")
    assert await stored(mq, "jobs.results") == []


async def test_dead_job_has_its_error(virtual_cluster):
    def broken(message):
        raise ValueError("no such image")

    mq = await connected(virtual_cluster, **SETTLED)
    async with working(mq, broken, attempts=2):
        failure = await failure_of(await mq.submit(TOPIC, b"x"))
    assert (failure.state, failure.error) == ("dead", "ValueError: no such image")
    assert "ValueError: no such image" in str(failure)


async def test_error_is_kept_without_the_history(virtual_cluster):
    """The history cannot be searched for a delayed job whose message is deleted."""
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x", delay="100ms")
    async with working(mq, lambda message: message.reject("no such image")):
        await asyncio.sleep(1)
    await trim(mq, job)
    assert await job.status() == corgi.JobStatus("dead", "Rejected: no such image")


async def test_job_whose_message_is_unreadable_is_not_cancelled(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    find = Lookup.find

    def find_damaged(lookup, *arguments, **options):
        damaged = Lookup(lookup._host, lambda *_: corgi.CorgiError("record-damaged"), lookup._opened)
        return find(damaged, *arguments, **options)

    monkeypatch.setattr(Lookup, "find", find_damaged)
    with pytest.raises(corgi.CorgiError, match="record-damaged"):
        await job.cancel()


async def test_trace_of_a_dead_job_names_only_its_letter(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await reject(mq, job)
    assert len(await stored(mq, "jobs.results")) == 1
    assert "jobs.results" not in repr(await mq.trace(TOPIC, at=(0, 0)))


async def test_retried_dead_letter_gets_a_result(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await reject(mq, job)
    await mq.dead_letters(TOPIC, group=GROUP).retry()
    assert not (await job.status()).ended
    async with working(mq, upper):
        assert await job.result() == b"X"


@pytest.mark.parametrize("delay", [None, "1s"])
async def test_job_expires_without_a_worker(virtual_cluster, delay):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"old", key="key", expires="2s", delay=delay)
    began = virtual_cluster.now
    assert (await failure_of(mq.job(job.id))).state == "expired"
    assert 1.9 < virtual_cluster.now - began < 3
    async with working(mq, upper) as worker:
        assert await mq.request(TOPIC, b"new", key="key") == b"NEW"
    assert worker.result().handled == 1


async def test_job_that_runs_past_its_expiry_time_succeeds(virtual_cluster):
    async def slow(message):
        await asyncio.sleep(3)
        return b"done"

    mq = await connected(virtual_cluster)
    async with working(mq, slow):
        assert await (await mq.submit(TOPIC, b"", expires="1s")).result() == b"done"


async def test_cancelled_job_stays_cancelled_when_its_handler_returns(virtual_cluster):
    async def stubborn(message):
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            return b"too late"

    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"")
    async with working(mq, stubborn):
        await asyncio.sleep(1)
        assert await job.cancel()
        await asyncio.sleep(1)
    assert (await failure_of(job)).state == "cancelled"


async def test_old_outcomes_have_expired(virtual_cluster):
    mq = await connected(virtual_cluster, results="5s")
    cancelled = await mq.submit(TOPIC, b"x")
    await cancelled.cancel()
    async with working(mq, upper):
        succeeded = await mq.submit(TOPIC, b"x")
        assert await succeeded.result() == b"X"
    await asyncio.sleep(40)
    for job in (succeeded, cancelled):
        failure = await failure_of(job, "1s")
        assert (failure.code, failure.state) == ("result-expired", "result_expired")


async def test_job_of_an_earlier_topic_is_deleted(virtual_cluster):
    mq = await connected(virtual_cluster)
    old = [await mq.submit(TOPIC, b"old") for _ in range(3)]
    await mq.topics.delete(TOPIC)
    assert await mq.topics.list() == []
    await mq.topics.create(TOPIC, queues=True, keyless=True, results="1h")
    async with working(mq, upper):
        await mq.request(TOPIC, b"finished")
    new = await mq.submit(TOPIC, b"waiting")
    assert [(await failure_of(mq.job(job.id), "1s")).state for job in old] == ["deleted"] * 3
    assert not await old[1].cancel()
    assert (await new.status()).state == "ready"


@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("fault", ["kill", "cut_off"])
async def test_callers_outlast_a_failover(virtual_cluster, fault):
    mq = await connected(virtual_cluster)
    jobs = [await mq.submit(TOPIC, b"x", delay=delay) for delay in (None, "2s", None)]
    callers = [asyncio.create_task(job.result()) for job in jobs[:2]]
    cancelled = asyncio.create_task(failure_of(jobs[2]))
    await asyncio.sleep(0.2)
    leader = (await mq.topics.describe(TOPIC)).partitions[0].leader
    (virtual_cluster.nodes.kill if fault == "kill" else virtual_cluster.cut_off)(leader)
    assert await jobs[2].cancel()
    async with working(mq, upper):
        assert await asyncio.gather(*callers) == [b"X", b"X"]
    assert (await cancelled).state == "cancelled"


@pytest.mark.virtual_cluster(nodes=3)
async def test_deposed_leader_does_not_hide_a_result(virtual_cluster):
    mq = await connected(virtual_cluster)
    caller = asyncio.create_task((await mq.submit(TOPIC, b"x")).result("30s"))
    await asyncio.sleep(0.2)
    leader = (await mq.topics.describe(TOPIC)).partitions[0].leader
    for other in virtual_cluster.nodes.members:
        virtual_cluster.nodes.network.block(leader, other)
        virtual_cluster.nodes.network.block(other, leader)
    async with working(mq, upper):
        assert await caller == b"X"


async def test_closing_the_client_ends_its_waits(virtual_cluster):
    mq = await connected(virtual_cluster)
    caller = asyncio.create_task(error_of((await mq.submit(TOPIC, b"x")).result(None)))
    await asyncio.sleep(0.2)
    await mq.close()
    assert (await caller).code == "closed"


async def test_request_says_that_no_worker_is_attached(virtual_cluster):
    mq = await connected(virtual_cluster)
    began = virtual_cluster.now
    assert (await error_of(mq.request(TOPIC, b"x", timeout="1m"))).code == "no-worker"
    assert virtual_cluster.now - began < 1
    await mq.close()
    other = await corgi.connect(virtual_cluster.servers)
    assert (await other.queues.stats(TOPIC, group=GROUP)).ready == 0


@pytest.mark.parametrize("way", ["timeout", "cancellation", "crash"])
async def test_abandoned_request_is_not_run(virtual_cluster, way):
    started = []

    async def slow(message):
        started.append(message.value)
        await asyncio.sleep(3)

    mq = await connected(virtual_cluster)
    caller = await corgi.connect(virtual_cluster.servers)
    async with working(mq, slow, concurrency=1):
        busy = await mq.submit(TOPIC, b"busy")
        request = asyncio.create_task(caller.request(TOPIC, b"x", timeout="1m" if way == "cancellation" else "2s"))
        await asyncio.sleep(1)
        if way == "timeout":
            assert (await error_of(request)).code == "timeout"
        elif way == "cancellation":
            request.cancel()
        else:
            await caller._shell.close()
            await error_of(request)
        await busy.result()
        await asyncio.sleep(1)
        assert (await mq.queues.stats(TOPIC, group=GROUP)).ready == 0
    assert started == [b"busy"]


async def test_request_keeps_its_timeout_in_an_outage(virtual_cluster):
    await connected(virtual_cluster)
    caller = await corgi.connect(virtual_cluster.servers)
    virtual_cluster.cut_off(1)
    began = virtual_cluster.now
    assert (await error_of(caller.request(TOPIC, b"x", timeout="1s"))).code == "timeout"
    assert virtual_cluster.now - began < 1.1


@pytest.mark.parametrize("letters", [False, True])
async def test_request_times_out_if_the_node_expires_it_first(virtual_cluster, monkeypatch, letters):
    mq = await connected(virtual_cluster, queue_dead_letters=letters)
    async with working(mq, upper):
        await asyncio.sleep(1)
        await mq.queues.pause(TOPIC, group=GROUP)
        wall = mq._shell.wall
        monkeypatch.setattr(mq._shell, "wall", lambda: wall() - 1)
        assert (await error_of(mq.request(TOPIC, b"x", timeout="3s"))).code == "timeout"


async def test_request_raises_the_error_of_its_handler(virtual_cluster):
    mq = await connected(virtual_cluster)
    async with working(mq, lambda message: message.reject("unknown item")):
        failure = await error_of(mq.request(TOPIC, b"x"))
    assert (failure.state, failure.error) == ("dead", "Rejected: unknown item")


async def test_purge_of_jobs_that_are_slow_to_read_does_not_time_out(virtual_cluster, monkeypatch):
    load = JobReader._load

    async def load_slowly(reader, offset):
        await reader._host.services.sleeps.sleep(1)
        await load(reader, offset)

    mq = await connected(virtual_cluster, partitions=1)
    jobs = [await mq.submit(TOPIC, b"x") for _ in range(45)]
    monkeypatch.setattr(JobReader, "_load", load_slowly)
    await mq.queues.purge_all(TOPIC, group=GROUP)
    assert {(await job.status()).state for job in jobs} == {"purged"}


async def test_failed_expiry_is_forgotten_with_its_partition(virtual_cluster, monkeypatch):
    monkeypatch.setattr(Endings, "_write", AsyncMock(side_effect=corgi.CorgiError("not-leader")))
    mq = await connected(virtual_cluster, partitions=1)
    job = await mq.submit(TOPIC, b"x", expires="100ms")
    await error_of(job.result("2s"))
    expiry = virtual_cluster.nodes.process_of(1).node.services.expiry
    assert expiry._writing
    await mq.topics.delete(TOPIC)
    await asyncio.sleep(2)
    assert (expiry._writing, expiry._failed) == (set(), [])
