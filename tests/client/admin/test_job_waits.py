"""``mq.jobs.run_now`` ends a job's wait, and ``message.postpone`` begins one."""

import asyncio

import pytest
from steering_support import G, Worker, fail_over, jobs_in, kinds_of, offsets_in, topic_with

import corgi
from corgi.broker.delays import early
from corgi.broker.queues.settlement.settling import Settling
from corgi.broker.queues.steering import backoffs
from corgi.broker.service.tasks import NoClient

pytestmark = pytest.mark.long


three_nodes = pytest.mark.virtual_cluster(nodes=3)


@pytest.mark.parametrize("keys", [("a", "b"), (None, None)])
async def test_run_now_ends_one_backoff_and_keeps_the_attempts(mq, name, keys):
    await topic_with(mq, name, *[(key, b"fail") for key in keys])
    worker = Worker(mq, name)
    await asyncio.sleep(1)
    await mq.jobs.run_now(f"{name}/0@1", **G)
    await asyncio.sleep(1)
    await worker.stop()
    assert worker.log[2:] == [(1, 2)]
    assert await kinds_of(mq, name, 1) == ["failed", "expedited", "done"]


@three_nodes
@pytest.mark.parametrize("failover", ["never", "before", "after"])
async def test_run_all_now_works_in_steps(mq, name, monkeypatch, virtual_cluster, failover):
    monkeypatch.setattr(backoffs, "EXPEDITED_MAX", 3)
    await topic_with(mq, name, *[(f"k{n}" if n % 2 else None, b"fail") for n in range(10)])
    await mq.publish(name, b"later", key="a", delay="1h")
    worker = Worker(mq, name)
    await asyncio.sleep(2)
    await mq.queues.pause(name, **G)
    if failover == "before":
        await fail_over(virtual_cluster, mq, name)
    assert await mq.jobs.run_all_now(name, state="retrying", **G) == 10
    if failover == "after":
        await fail_over(virtual_cluster, mq, name)
    await asyncio.sleep(5)
    assert len(worker.log) == 10
    await mq.queues.resume(name, **G)
    await asyncio.sleep(5)
    await worker.stop()
    assert sorted(worker.log[10:]) == [(offset, 2) for offset in range(10)]


async def test_run_now_leaves_leases_alone(mq, name):
    await topic_with(mq, name, ("a", b"job"))
    await mq.leases.receive(name, lease="1h", **G)
    await mq.jobs.run_now(f"{name}/0@0", **G)
    assert await mq.jobs.run_all_now(name, **G) == 0
    assert await mq.leases.receive(name, wait="5s", **G) == []


@pytest.mark.parametrize("options", [{}, {"timer_id": "reminder"}])
async def test_delayed_job_is_published_once_with_the_current_time(mq, name, virtual_cluster, options):
    await mq.topics.create(name, queues=True, partitions=1)
    timer = await mq.publish(name, b"later", key="a", delay="100s", headers={"h": b"v"}, **options)
    await mq.publish(name, b"other", key="b", delay="1h")
    await mq.groups.create("g", name)
    await mq.jobs.run_now(timer.id, **G)
    [job] = await jobs_in(mq, name, "ready")
    assert (job.message.value, job.message.header("h")) == (b"later", b"v")
    assert job.message.timestamp / 1000 < virtual_cluster.wall() + 10
    await asyncio.sleep(200)
    assert await offsets_in(mq, name, "ready") == [0]


async def test_timer_of_another_topic_is_not_fired(mq):
    await mq.topics.create("mine", queues=True, partitions=1)
    await mq.topics.create("theirs", queues=True, partitions=1, colocate_with="mine")
    await mq.groups.create("g", "mine")
    timer = await mq.publish("theirs", b"later", key="a", delay="1h")
    with pytest.raises(corgi.CorgiError) as raised:
        await mq.jobs.run_now(timer.id.replace("theirs", "mine"), **G)
    assert raised.value.code == "timer-over"
    assert await mq.jobs.run_all_now("mine", **G) == 0


@three_nodes
@pytest.mark.parametrize("failover", [False, True])
async def test_all_delayed_jobs_are_published_once_in_order(mq, name, monkeypatch, virtual_cluster, failover):
    monkeypatch.setattr(early, "FIRED_MAX", 7)
    monkeypatch.setattr(early, "TIMERS_PER_COMMAND", 2)
    await mq.topics.create(name, queues=True, partitions=1)
    await mq.groups.create("g", name)
    await asyncio.gather(*[mq.publish(name, b"%d" % n, key="a", delay=1_000 + 60 * n) for n in reversed(range(40))])
    leader = (await mq.topics.describe(name)).partitions[0].leader
    call = asyncio.create_task(mq.jobs.run_all_now(name, state="delayed", **G))
    if failover:
        while not (await mq.topics.offsets(name))[0]:
            continue
        assert not call.done()
        virtual_cluster.nodes.kill(leader)
    assert await call == 40 or failover
    assert [int(job.message.value) for job in await jobs_in(mq, name, "ready")] == list(range(40))
    assert await jobs_in(mq, name, "delayed") == []


async def run_postponing(mq, topic, cluster, times, *, batches=False):
    """Postpone the first job by a minute, ``times`` times, in its only attempt. Return the starts and the totals."""
    starts, stop = [], asyncio.Event()

    async def handle(message):
        starts.append((message.offset, message.attempt, cluster.now))
        if message.offset == 0 and sum(offset == 0 for offset, _, _ in starts) <= times:
            message.postpone("60s")
        elif message.offset:
            stop.set()

    async def handle_batch(jobs):
        for job in jobs:
            await handle(job)
            if job.verdict is not None:
                return

    run, handler = (mq.run_batches, handle_batch) if batches else (mq.run, handle)
    return starts, await run(handler, topic, attempts=1, stop=stop, **G)


@pytest.mark.parametrize("batches", [False, True])
async def test_postponing_uses_no_attempt_and_keeps_the_order(mq, name, virtual_cluster, batches):
    await topic_with(mq, name, ("a", b"first"), ("a", b"next"))
    starts, totals = await run_postponing(mq, name, virtual_cluster, 3, batches=batches)
    assert [one[:2] for one in starts] == [(0, 1)] * 4 + [(1, 1)]
    assert 180 <= starts[3][2] - starts[0][2] < 183
    assert (totals.handled, totals.failed, totals.dead) == (2, 0, 0)
    assert await kinds_of(mq, name, 0) == ["postponed"] * 3 + ["done"]


async def test_resent_postponement_changes_nothing(mq, name, virtual_cluster, monkeypatch):
    settle, resend = Settling._settle, []

    def recording(self, part, client, message, appends, reply):
        resend.append(lambda: settle(self, part, NoClient(), message, appends, lambda *_, **__: None))
        settle(self, part, client, message, appends, reply)

    monkeypatch.setattr(Settling, "_settle", recording)
    await topic_with(mq, name, ("a", b"first"), ("a", b"next"))
    run = asyncio.create_task(run_postponing(mq, name, virtual_cluster, 1))
    await asyncio.sleep(30)
    [before] = await jobs_in(mq, name, "waiting")
    resend[0]()
    [after] = await jobs_in(mq, name, "waiting")
    assert abs(after.due_ms - before.due_ms) < 1_000
    await run
    assert await kinds_of(mq, name, 0) == ["postponed", "done"]


async def test_reader_postpones_after_a_failure(mq, name):
    await topic_with(mq, name, ("a", b"job"))
    async with mq.queue(name, "a", attempts=2, **G) as reader:
        (await anext(reader)).retry()
        message = await anext(reader)
        for delay in ("31d", "soon", -1):
            with pytest.raises(corgi.CorgiError) as raised:
                message.postpone(delay)
            assert raised.value.code == "invalid-argument"
        message.postpone("10s")
        assert (await anext(reader)).attempt == 2


async def test_receiver_postpones_its_last_attempt(mq, name):
    await topic_with(mq, name, ("a", b"first"), ("a", b"next"))
    async with mq.receiver(name, attempts=1, **G) as receiver:
        [received] = await receiver.receive()
        with pytest.raises(corgi.CorgiError, match="at most 30 days"):
            received.postpone("31d")
        await received.postpone("60s")
        with pytest.raises(corgi.CorgiError) as raised:
            received.ack()
        assert raised.value.code == "not-delivered"
        assert await receiver.receive(timeout="55s") == []
        [again] = await receiver.receive(timeout="10s")
        assert (again.offset, again.attempt) == (0, 1)
        await again.ack()
    assert await kinds_of(mq, name, 0) == ["postponed", "done"]


async def test_receiver_cannot_postpone_a_timed_lease(mq, name):
    await topic_with(mq, name, ("a", b"job"))
    async with mq.receiver(name, **G) as receiver:
        [received] = await receiver.receive()
        await mq.leases.extend(name, received.receipt, "1h")
        await asyncio.sleep(1)
        with pytest.raises(corgi.CorgiError, match="extended"):
            received.postpone("60s")
        await received.ack()


async def test_plain_topic_cannot_postpone(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"job")
    errors, stop = [], asyncio.Event()

    async def handle(message):
        stop.set()
        try:
            message.postpone("1s")
        except corgi.CorgiError as error:
            errors.append(error.message)

    await mq.run(handle, name, start="earliest", stop=stop, **G)
    assert errors == ["only a message of a topic with queues can be postponed"]


async def test_job_in_its_backoff_is_not_traced_as_limited(mq, name):
    await topic_with(mq, name, ("a", b"fail"))
    await mq.queues.configure(name, rate="1000/s", **G)
    assert await kinds_of(mq, name, 0) == ["no_worker"]
    worker = Worker(mq, name, backoff="1m")
    await worker.logs((0, 1))
    await worker.stop()
    assert await kinds_of(mq, name, 0) == ["failed"]
    await asyncio.sleep(120)
    assert await kinds_of(mq, name, 0) == ["failed", "no_worker"]


async def test_job_is_traced_as_limited_only_beside_a_worker(mq, name):
    await topic_with(mq, name, ("a", b"first"), ("b", b"second"))
    await mq.queues.configure(name, concurrency=1, **G)
    async with mq.receiver(name, **G) as receiver:
        [running] = await receiver.receive()
        assert await kinds_of(mq, name, 1 - running.offset) == ["limited"]


async def test_submitted_job_is_traced_with_the_command_for_its_first_worker(mq, name):
    await mq.topics.create(name, kind="tasks", partitions=1)
    [trace] = await mq.trace((await mq.submit(name, b"x")).id)
    assert (trace.events[-1].kind, trace.events[-1].group) == ("no_worker", "workers")
    assert "corgi worker" in trace.events[-1].text
