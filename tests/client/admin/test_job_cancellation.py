"""``mq.jobs.cancel``."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from steering_support import G, Worker, fail_over, hang_after_the_write, jobs_in, kinds_of, offsets_in, topic_with

import corgi
from corgi import Cancellation, Verdict
from corgi.integration import PollTerms, poll_leases
from waiting import PATIENCE_S, eventually, eventually_sync

pytestmark = pytest.mark.long


NEW, TRIED, RUNNING = Cancellation(False, False), Cancellation(True, False), Cancellation(True, True)
three_nodes = pytest.mark.virtual_cluster(nodes=3)


async def code_of(call):
    with pytest.raises(corgi.CorgiError) as raised:
        await call
    return raised.value.code


@pytest.mark.parametrize("key", ["a", None])
async def test_waiting_job_is_cancelled_for_one_group(mq, name, key):
    await topic_with(mq, name, (key, b"first"), (key, b"second"))
    await mq.groups.create("g", name)
    assert await mq.jobs.cancel(f"{name}/0@0", **G) == NEW
    assert [one.message.offset for one in await mq.leases.receive(name, limit=5, **G)] == [1]
    assert (await mq.leases.receive(name, group="other"))[0].message.offset == 0
    assert await kinds_of(mq, name, 0) == ["cancelled", "in_flight"]
    assert await code_of(mq.jobs.cancel(f"{name}/0@0", **G)) == "job-over"


async def test_cancelling_a_retrying_job_unblocks_its_key(mq, name):
    await topic_with(mq, name, ("a", b"fail"), ("a", b"next"))
    worker = Worker(mq, name)
    await asyncio.sleep(1)
    assert await mq.jobs.cancel(f"{name}/0@0", **G) == TRIED
    await worker.logs((1, 1))
    await worker.stop()
    assert worker.log == [(0, 1), (1, 1)]


@pytest.mark.parametrize("semantics", ["at_least_once", "exactly_once"])
async def test_key_waits_until_the_cancelled_handler_has_ended(mq, name, semantics):
    await topic_with(mq, name, ("a", b"hang"), ("a", b"prefetched"), ("a", b"next"))
    worker = Worker(mq, name, semantics=semantics)
    await worker.logs((0, 1))
    assert await mq.jobs.cancel(f"{name}/0@1", **G) == NEW
    assert await mq.jobs.cancel(f"{name}/0@0", **G) == RUNNING
    assert worker.log == [(0, 1), (0, "cancelled")]
    rival = Worker(mq, name)
    await asyncio.sleep(30)
    assert (len(worker.log), rival.log) == (2, [])
    assert [job.cancelled for job in await jobs_in(mq, name, "running")] == [True]
    await rival.stop()
    worker.cleaned.set()
    await worker.logs((2, 1))
    totals = await worker.stop()
    assert (len(worker.log), totals.handled, totals.failed) == (3, 1, 0)
    assert await kinds_of(mq, name, 0) == ["cancelled"]
    events = [place.offset async for place, _ in mq.events(name, kinds=["cancelled"], start="earliest", follow=False)]
    assert events == [1, 0]


async def test_other_keyless_jobs_of_the_worker_continue(mq, name):
    await topic_with(mq, name, (None, b"hang"), (None, b"hang"))
    worker = Worker(mq, name)
    await worker.logs((1, 1))
    assert await mq.jobs.cancel(f"{name}/0@1", **G) == RUNNING
    worker.cleaned.set()
    await asyncio.sleep(5)
    assert (worker.log[2:], await offsets_in(mq, name, "running")) == ([(1, "cancelled")], [0])
    await mq.jobs.cancel(f"{name}/0@0", **G)
    await worker.stop()


@three_nodes
async def test_key_stays_blocked_across_a_failover(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"hang"), ("a", b"next"))
    worker = Worker(mq, name)
    await worker.logs((0, 1))
    await mq.jobs.cancel(f"{name}/0@0", **G)
    await fail_over(virtual_cluster, mq, name)
    rival = Worker(mq, name)
    await asyncio.sleep(30)
    assert (worker.log, rival.log) == ([(0, 1), (0, "cancelled")], [])
    await worker.stop()
    await rival.logs((1, 1))
    await rival.stop()


@three_nodes
@pytest.mark.parametrize(("offset", "expected"), [(0, RUNNING), (1, NEW)])
async def test_leader_dies_between_the_write_and_the_reply(mq, name, virtual_cluster, monkeypatch, offset, expected):
    await topic_with(mq, name, ("a", b"hang"), ("a", b"prefetched"))
    worker = Worker(mq, name)
    await worker.logs((0, 1))
    with monkeypatch.context() as patch:
        written = hang_after_the_write(patch)
        call = asyncio.create_task(mq.jobs.cancel(f"{name}/0@{offset}", **G))
        await eventually(lambda: written)
    await fail_over(virtual_cluster, mq, name)
    assert await call == expected
    assert ((0, "cancelled") in worker.log) is expected.running
    if offset:
        await mq.jobs.cancel(f"{name}/0@0", **G)
    await worker.stop()


async def test_silent_worker_learns_of_the_cancellation_when_it_resumes(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"hang"))
    worker = Worker(mq, name, session_timeout="60s")
    await worker.logs((0, 1))

    async def cancel():
        async with corgi.connect(virtual_cluster.servers) as operator:
            return await operator.jobs.cancel(f"{name}/0@0", **G)

    call = virtual_cluster.spawn(cancel())
    virtual_cluster.stall(15)
    assert await call == RUNNING
    await worker.logs((0, "cancelled"))
    await worker.stop()


@three_nodes
@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize("ending", ["ack", "retry", "expiry"])
async def test_timed_lease_blocks_its_key_until_it_ends(mq, name, virtual_cluster, failover, ending):
    await topic_with(mq, name, ("a", b"first"), ("a", b"next"), cleanup="settled", cleanup_groups="g")
    [leased] = await mq.leases.receive(name, lease="100s", **G)
    assert await mq.jobs.cancel(f"{name}/0@0", **G) == RUNNING
    await asyncio.sleep(30)
    if failover:
        await fail_over(virtual_cluster, mq, name)
    assert await code_of(mq.leases.extend(name, leased.receipt, "1h")) == "not-delivered"
    assert await mq.leases.receive(name, wait="20s", **G) == []
    stats = await mq.queues.stats(name, **G)
    assert (stats.ready, stats.retrying) == (1, 0)
    if ending != "expiry":
        assert await mq.leases.settle(name, [Verdict(leased.receipt, ending)]) == [None]
    [following] = await mq.leases.receive(name, wait="60s" if ending == "expiry" else "5s", **G)
    assert (following.message.offset, following.attempt) == (1, 1)
    await mq.leases.settle(name, [Verdict(following.receipt, "ack")])
    assert await mq.leases.receive(name, wait="60s", **G) == []
    assert (await mq.topics.offsets(name, "earliest"))[0] > 0


async def test_refused_sqs_extension_does_not_unblock_the_key(mq, name):
    await topic_with(mq, name, ("a", b"first"), ("a", b"next"))
    [leased] = await poll_leases(mq.leases, name, PollTerms("g", 1, 100.0, 5.0))
    await mq.jobs.cancel(f"{name}/0@0", **G)
    assert await code_of(mq.leases.extend(name, leased.receipt, "1h")) == "not-delivered"
    assert await mq.leases.receive(name, wait="20s", **G) == []


async def test_receiver_and_reader_can_ask(mq, name):
    await topic_with(mq, name, ("a", b"job"), ("a", b"job"), ("a", b"job"))
    async with mq.receiver(name, **G) as receiver:
        [received] = await receiver.receive()
        assert not received.cancelled
        assert await mq.jobs.cancel(f"{name}/0@0", **G) == RUNNING
        assert received.cancelled
        await received.retry()
    async with mq.queue(name, "a", **G) as reader:
        message = await anext(reader)
        assert await mq.jobs.cancel(f"{name}/0@1", **G) == RUNNING
        assert (message.offset, message.cancelled) == (1, True)
        message.retry()
        assert (await anext(reader)).offset == 2


@pytest.mark.parametrize("fails", [False, True])
async def test_batch_continues_without_its_cancelled_job(mq, name, fails):
    await topic_with(mq, name, ("a", b"job"), ("a", b"job"), ("a", b"job"))
    batches, proceed, stop = [], asyncio.Event(), asyncio.Event()

    async def handle(jobs):
        batches.append(jobs)
        await proceed.wait()
        if fails and len(batches) == 1:
            jobs[1].retry()

    run = asyncio.create_task(mq.run_batches(handle, name, stop=stop, several_per_key=True, **G))
    await eventually(lambda: batches)
    assert await mq.jobs.cancel(f"{name}/0@1", **G) == RUNNING
    assert [job.cancelled for job in batches[0]] == [False, True, False]
    proceed.set()
    await asyncio.sleep(5)
    stop.set()
    assert (await run).failed == 0
    assert [(job.offset, job.attempt) for batch in batches[1:] for job in batch] == [(2, 1)] * fails


async def test_batch_is_interrupted_when_all_its_jobs_are_cancelled(mq, name):
    await topic_with(mq, name, ("a", b"job"), ("a", b"job"))
    started, stop = [], asyncio.Event()

    async def handle(jobs):
        started.extend([job.offset for job in jobs])
        await (stop.wait() if jobs[0].offset == 0 else asyncio.sleep(0))

    run = asyncio.create_task(mq.run_batches(handle, name, stop=stop, several_per_key=True, **G))
    await eventually(lambda: started)
    await mq.publish(name, b"job", key="a")
    for offset in (0, 1):
        await mq.jobs.cancel(f"{name}/0@{offset}", **G)
    await eventually(lambda: started == [0, 1, 2])
    stop.set()
    assert (await run).failed == 0


async def test_delayed_job_is_never_published(mq, name):
    await topic_with(mq, name, ("a", b"job"))
    timer = await mq.publish(name, b"later", key="a", delay="10s")
    await mq.groups.create("g", name)
    assert await mq.jobs.cancel(timer.id, **G) == NEW
    await asyncio.sleep(20)
    assert await mq.topics.offsets(name) == {0: 1}


@pytest.mark.parametrize(
    ("job", "code"),
    [("t/0@9", "job-over"), ("t/4@0", "unknown-partition"), ("t/0@-1", "invalid-argument"), (7, "invalid-argument"),
     ("none/0@0", "unknown-topic"), ("plain/0@0", "invalid-argument"), ("t/0/abcd", "timer-over")],
)  # fmt: skip
async def test_unknown_job_is_refused(mq, job, code):
    await topic_with(mq, "t", ("a", b"job"), cleanup="settled", cleanup_groups="g")
    await mq.topics.create("plain")
    assert await code_of(mq.jobs.cancel(job, **G)) == code
    assert await code_of(mq.jobs.run_now(job, **G)) == code
    assert await mq.groups.list() == []


def test_thread_sees_the_cancellation_and_keeps_its_key(servers, name):
    log, stop, proceed = [], threading.Event(), threading.Event()

    def handle(message):
        log.append((message.offset, message.attempt))
        if message.offset == 0:
            eventually_sync(lambda: message.cancelled)
            proceed.wait(PATIENCE_S)
            log.append("ended")
        elif len(log) == 3:
            message.postpone("1h")

    with corgi.connect_sync(servers) as mq, ThreadPoolExecutor() as pool:
        mq.topics.create(name, queues=True, partitions=1)
        mq.publish_many(name, [("a", b"first"), ("a", b"next")])
        run = pool.submit(mq.run, handle, name, concurrency=2, stop=stop, **G)
        try:
            [job] = eventually_sync(lambda: mq.jobs.list(name, state="running", **G).items)
            assert mq.jobs.cancel(job.id, **G) == RUNNING
            proceed.set()
            [job] = eventually_sync(lambda: mq.jobs.list(name, state="waiting", **G).items)
            mq.jobs.run_now(job.id, **G)
            eventually_sync(lambda: len(log) == 4)
            assert mq.jobs.run_all_now(name, **G) == 0
        finally:
            stop.set()
        run.result()
    assert log == [(0, 1), "ended", (1, 1), (1, 1)]
