"""Runs of quick jobs give the same results as jobs that are handled one by one."""

import asyncio
import gc
import random
import sys
import weakref
from pathlib import Path

import pytest

import corgi
from corgi.client.consume.leases import queue_source
from corgi.client.consume.leases.prefetch import Prefetch
from corgi.client.consume.leases.queue_source import RUN_MAX, QueueSource
from corgi.client.trace_context import current_trace
from waiting import eventually

pytestmark = pytest.mark.long

CLIENT = str(Path(corgi.__file__).parent / "client")
BEHAVIOURS = ["quick"] * 12 + ["wait", "fail once", "fail", "ack", "reject", "retry once", "cancel itself", "traced"]
TRACE = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


async def fill(mq, topic, values, keys=0, partitions=1):
    await mq.topics.create(topic, kind="events", partitions=partitions)
    for number, value in enumerate(values):
        headers = {"traceparent": TRACE} if value == "traced" else None
        mq.publish_nowait(topic, value, key=str(number % keys) if keys else None, headers=headers)
    await mq.flush()


async def outcome_of(mq, topic, values, keys):
    """Return each key's attempts in order, the totals, and the offsets of the dead letters."""
    attempts, stale = {}, []

    async def handle(message):
        behaviour, is_first = message.value.decode(), message.attempt == 1
        attempts.setdefault(message.key or message.offset, []).append((message.offset, message.attempt))
        assert (current_trace() is not None) == (behaviour == "traced")
        if stale:
            with pytest.raises(corgi.CorgiError, match="not-delivered"):
                stale.pop().reject()
        if behaviour == "quick":
            stale.append(message)
        elif behaviour == "wait":
            await asyncio.sleep(0.001)
        elif behaviour == "fail" or (behaviour == "fail once" and is_first):
            raise ValueError
        elif behaviour in ("ack", "reject") or (behaviour == "retry once" and is_first):
            getattr(message, behaviour.split()[0])()
        elif behaviour == "cancel itself":
            asyncio.current_task().cancel()

    await fill(mq, topic, values, keys)
    totals = await mq.run(handle, topic, group="g", attempts=2, concurrency=4, until_idle=True)
    letters = [int(letter.header("corgi-offset")) async for letter in mq.replay(f"{topic}.dead.g")]
    return attempts, totals[:4], sorted(letters)


@pytest.mark.parametrize("keys", [0, 3, 100])
async def test_runs_agree_with_single_jobs(mq, monkeypatch, keys):
    values = random.Random(keys).choices(BEHAVIOURS, k=300)
    in_runs = await outcome_of(mq, "runs", values, keys)
    monkeypatch.setattr(queue_source, "RUN_MAX", 1)
    assert in_runs == await outcome_of(mq, "singly", values, keys)
    assert in_runs[2] == [offset for offset, value in enumerate(values) if value in ("fail", "reject")]


async def test_partitions_take_turns_after_a_run(mq):
    await mq.topics.create("t", kind="events", partitions=2)
    for partition in range(2):
        await mq.publish_many("t", [corgi.Message(partition=partition, value=b"")] * 1000)
    order = []

    async def handle(message):
        if not order:
            await asyncio.sleep(0.05)  # until both partitions have delivered
        order.append(message.partition)

    await mq.run(handle, "t", group="g", concurrency=200, until_idle=True)
    assert len(set(order[: 4 * RUN_MAX])) == 2


async def test_no_job_of_a_run_starts_after_its_lease_has_lapsed(mq, virtual_cluster):
    await fill(mq, "t", ["quick"] * 50)
    starts = []

    async def handle(message):
        starts.append((message.offset, virtual_cluster.now))
        if len(starts) == 10:
            virtual_cluster.stall(30)

    await mq.run(handle, "t", group="g", concurrency=1, until_idle=True)
    assert starts[10][1] > starts[9][1] + 30 + 1e-6, "the worker first attaches again"
    assert {offset for offset, _ in starts} == set(range(50))


@pytest.mark.parametrize("busy_s", [0, 0.0001])
async def test_free_slots_do_not_each_ask_for_a_job(mq, virtual_cluster, monkeypatch, busy_s):
    await fill(mq, "t", [])
    take, empty_takes, stop = QueueSource.take, [], asyncio.Event()

    def counted_take(source):
        message = take(source)
        empty_takes.append(message is None)
        return message

    async def handle(_):
        virtual_cluster.stall(busy_s)

    monkeypatch.setattr(QueueSource, "take", counted_take)
    run = asyncio.create_task(mq.run(handle, "t", group="g", concurrency=200, stop=stop))
    await asyncio.sleep(1)
    empty_takes.clear()
    for _ in range(5):
        await mq.publish_many("t", [corgi.Message(value=b"")] * 150)
        await asyncio.sleep(1)
    stop.set()
    async with asyncio.timeout(1):
        assert (await run).handled == 750
    assert sum(empty_takes) <= 15


@pytest.mark.parametrize("quick_jobs", [0, 1, RUN_MAX, RUN_MAX + 30])
@pytest.mark.parametrize("keys", [0, 1_000])
@pytest.mark.parametrize("busy_s", [0, 0.004])
async def test_jobs_that_wait_after_quick_ones_run_together(mq, virtual_cluster, quick_jobs, keys, busy_s):
    await fill(mq, "t", [])
    together, stop = asyncio.Barrier(41), asyncio.Event()

    async def handle(message):
        if message.value == b"wait":
            await together.wait()
        elif message.offset % 20 < 3:
            virtual_cluster.stall(busy_s)

    run = asyncio.create_task(mq.run(handle, "t", group="g", concurrency=200, stop=stop))
    values = [b"quick"] * quick_jobs + [b"wait"] * 40
    jobs = [corgi.Message(key=b"%d" % number if keys else None, value=value) for number, value in enumerate(values)]
    for _ in range(2):
        await asyncio.sleep(1)
        await mq.publish_many("t", jobs)
        async with asyncio.timeout(1):
            await together.wait()
    stop.set()
    assert (await run).handled == 2 * len(jobs)


async def test_quick_job_is_acknowledged_before_the_next_starts(mq):
    await fill(mq, "t", ["quick"] * 2 * RUN_MAX)
    started = []

    async def handle(message):
        partition = message.held.messages[0].held
        started.append(partition.started(unreported=False) == [message.offset])

    await mq.run(handle, "t", group="g", concurrency=50, until_idle=True)
    assert started == [True] * 2 * RUN_MAX


async def test_handlers_that_block_after_a_wait_start_one_by_one(mq, virtual_cluster):
    """If they started together, one event loop iteration would last as long as all of them."""
    await fill(mq, "t", ["quick"] * 10)
    running, counts = set(), []

    async def handle(message):
        running.add(message.offset)
        await asyncio.sleep(0)
        counts.append(len(running))
        virtual_cluster.stall(0.02)
        running.remove(message.offset)

    await mq.run(handle, "t", group="g", concurrency=10, until_idle=True)
    assert len(counts) == 10
    assert max(counts) <= 2


async def test_other_work_on_the_loop_does_not_limit_the_concurrency(mq, virtual_cluster):
    await fill(mq, "t", ["quick"] * 200)
    running, counts = set(), []

    async def handle(message):
        running.add(message.offset)
        counts.append(len(running))
        await asyncio.sleep(0.2)
        running.remove(message.offset)

    run = asyncio.create_task(mq.run(handle, "t", group="g", concurrency=64, until_idle=True))
    while not run.done():
        virtual_cluster.stall(0.012)
        await asyncio.sleep(0)
    assert (run.result().handled, max(counts)) == (200, 64)


async def test_task_factory_that_drops_eager_start_ends_the_run(mq):
    await fill(mq, "t", ["quick"] * 10)
    loop, started = asyncio.get_running_loop(), []
    factory = loop.get_task_factory()
    loop.set_task_factory(lambda loop, work, **options: factory(loop, work, **options | {"eager_start": False}))

    async def handle(message):
        started.append(message.offset)
        await asyncio.sleep(1)

    with pytest.raises(corgi.CorgiError, match="ignores eager_start"):
        await mq.run(handle, "t", group="g", concurrency=2, until_idle=True)
    assert len(started) <= 2


@pytest.mark.parametrize(("keys", "calls_max"), [(0, 9.5), (500, 10.3)])
async def test_calls_per_quick_job(mq, keys, calls_max):
    jobs, calls = 4_000, 0

    def count(frame, event, _):
        nonlocal calls
        calls += event == "call" and frame.f_code.co_filename.startswith(f"{CLIENT}/consume")

    async def handle(_):
        pass

    await fill(mq, "t", ["quick"] * jobs, keys)
    before = sys.getprofile()
    sys.setprofile(count)
    try:
        await mq.run(handle, "t", group="g", concurrency=200, until_idle=True)
    finally:
        sys.setprofile(before)
    assert calls / jobs < calls_max


async def test_prefetch_counts_every_start_of_a_run(mq, monkeypatch):
    jobs, counts, started = 3 * RUN_MAX + 7, [], Prefetch.started
    monkeypatch.setattr(Prefetch, "started", lambda self, at, count=1: (counts.append(count), started(self, at, count)))
    stop = asyncio.Event()

    async def handle(_):
        pass

    await fill(mq, "t", ["quick"] * jobs)
    run = asyncio.create_task(mq.run(handle, "t", group="g", concurrency=100, stop=stop))
    await asyncio.sleep(2)
    stop.set()
    assert (await run).handled == sum(counts) == jobs


@pytest.mark.parametrize("keys", [0, 3])
@pytest.mark.parametrize("ending", ["stop", "cancel", "fault", "deletion"])
async def test_ended_run_is_freed(real_mq, ending, keys, caplog):
    """Its tracebacks refer to messages, and those to the consumer. A virtual loop would keep all its tasks."""
    mq, is_waiting, stop, resume = real_mq, asyncio.Event(), asyncio.Event(), asyncio.Event()
    caplog.set_level("CRITICAL", "corgi.client")  # pytest would keep a logged exception
    topic = f"freed-{ending}-{keys}"
    await fill(mq, topic, ["quick"] * 5 + ["fail"] + ["wait"] * 50, keys)

    class Application:
        async def handle(self, message):
            if message.value == b"fail":
                raise ValueError
            if message.value == b"wait":
                is_waiting.set()
                await resume.wait()
                if ending == "fault":
                    raise BaseExceptionGroup("a bare one would stop the event loop", [SystemExit()])

    application = Application()
    application.run = asyncio.create_task(mq.run(application.handle, topic, group="g", concurrency=4, stop=stop))
    await is_waiting.wait()
    if ending == "stop":
        stop.set()
    elif ending == "cancel":
        application.run.cancel()
    elif ending == "deletion":
        await mq.topics.delete(topic)
    resume.set()
    await asyncio.gather(application.run, return_exceptions=True)
    reference = weakref.ref(application)
    del application

    def is_freed():
        gc.collect()
        return reference() is None

    await eventually(is_freed)
