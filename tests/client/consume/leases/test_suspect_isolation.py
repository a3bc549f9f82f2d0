"""Which suspects run alone, and for how long the others wait."""

import asyncio
import contextlib

import pytest

import corgi
from corgi.client.consume.leases import suspects
from corgi.wire.queue_messages import ALONE_FROM_CRASHES

pytestmark = pytest.mark.long
OPTIONS = {"group": "g", "attempts": 10, "backoff": "10ms"}


async def fill(mq, topic, *values):
    await mq.topics.create(topic, queues=True, partitions=1)
    await mq.publish_many(topic, [(value, value) for value in values])


@contextlib.asynccontextmanager
async def crashing_worker(mq, handler, topics, **options):
    """Run a worker with a client of its own during the block, and then kill it."""
    client = await corgi.connect(mq.servers)
    run = asyncio.create_task(client.run(handler, topics, **OPTIONS | options))
    yield
    client._shell.kill()
    run.cancel()
    await asyncio.gather(run, return_exceptions=True)
    await asyncio.sleep(15)  # until the leader has expired the session


async def crash_during(mq, topics, *, failures=0, after_s=1, **options):
    async def handle(message):
        if message.attempt <= failures:
            raise ConnectionError
        await asyncio.Future()

    async with crashing_worker(mq, handle, topics, **options):
        await asyncio.sleep(after_s)


async def most_at_once(mq, topic, duration_s=1, **options):
    running, peak = set(), 0

    async def handle(message):
        nonlocal peak
        running.add(message.offset)
        peak = max(peak, len(running))
        await asyncio.sleep(duration_s)
        running.remove(message.offset)

    await mq.run(handle, topic, until_idle=True, **OPTIONS | options)
    return peak


@pytest.mark.parametrize(("failures", "crashes", "expected"), [(1, 1, 3), (4, 1, 3), (0, 2, 1), (1, 2, 1)])
async def test_only_crashes_make_a_job_run_alone(mq, name, failures, crashes, expected):
    await fill(mq, name, b"a", b"b", b"c")
    for _ in range(crashes):
        await crash_during(mq, name, failures=failures)
    assert await most_at_once(mq, name) == expected


@pytest.mark.parametrize(("crashes", "attempts"), [(2, 10), (2, 1)])
async def test_suspect_starts_although_another_one_waits_for_it(mq, name, crashes, attempts, caplog, monkeypatch):
    monkeypatch.setattr(suspects, "LAST_ISOLATION_S", suspects.ISOLATION_MIN_S)
    await fill(mq, name, b"parent", b"child")
    for _ in range(crashes):
        await crash_during(mq, name, attempts=attempts)
    both, seen = asyncio.Barrier(2), []

    async def handle(message):
        seen.append(message.attempt)
        await both.wait()

    async with asyncio.timeout(2 * (suspects.ISOLATION_MIN_S + suspects.WAIT_S)):
        await mq.run(handle, name, until_idle=True, **OPTIONS | {"attempts": attempts})
    assert seen == [1, 1], "waiting uses no attempt"
    assert "waited for a suspect" in caplog.text


async def test_waiting_suspect_is_counted_as_retrying_and_moves_to_another_worker(mq, name):
    await fill(mq, name, b"a", b"b")
    for after_s in (100, 1):
        await crash_during(mq, name, after_s=after_s)
    handled = []

    async def hang(_):
        await asyncio.Future()

    async with crashing_worker(mq, hang, name):
        await asyncio.sleep(1)
        stats = await mq.queues.stats(name, group="g")
        assert (stats.running, stats.retrying) == (1, 1)
        async with crashing_worker(mq, handled.append, name):
            await asyncio.sleep(3 * suspects.WAIT_S)
    assert [message.attempt for message in handled] == [1]


@pytest.mark.parametrize("batches", [False, True])
async def test_isolated_job_runs_between_the_other_jobs_of_its_client(mq, name, batches):
    other, events = f"{name}-other", []
    await fill(mq, name, b"suspect")
    await fill(mq, other, b"earlier")
    for _ in range(ALONE_FROM_CRASHES):
        await crash_during(mq, name)

    async def handle(received):
        [message] = received if batches else [received]
        events.append(message.value)
        await asyncio.sleep(5)
        events.append(message.value)

    consume = mq.run_batches if batches else mq.run
    run = asyncio.create_task(consume(handle, other, **OPTIONS))
    await asyncio.sleep(1)
    isolated = asyncio.create_task(consume(handle, name, until_idle=True, **OPTIONS))
    await asyncio.sleep(1)
    await mq.publish(other, b"later", key=b"later")
    await isolated
    await asyncio.sleep(6)
    run.cancel()
    await asyncio.gather(run, return_exceptions=True)
    assert events == [b"earlier", b"earlier", b"suspect", b"suspect", b"later", b"later"]


async def test_job_that_waits_for_an_isolated_one_moves_to_another_worker(mq, name):
    other, handled = f"{name}-other", []
    await fill(mq, name, b"suspect")
    await fill(mq, other)
    for _ in range(ALONE_FROM_CRASHES):
        await crash_during(mq, name, after_s=100)

    async def hang(_):
        await asyncio.Future()

    async with crashing_worker(mq, hang, [name, other]):
        await asyncio.sleep(1)
        await mq.publish(other, b"new", key=b"new")
        await asyncio.sleep(1)
        async with crashing_worker(mq, handled.append, other):
            await asyncio.sleep(2 * suspects.WAIT_S)
    assert [(message.value, message.attempt) for message in handled] == [(b"new", 1)]


async def test_slow_poison_message_takes_no_neighbour_along(mq, name):
    await fill(mq, name, b"poison", b"healthy")
    slow_s, starts, crashed = 3 * suspects.ISOLATION_MIN_S, [], asyncio.Event()

    async def handle(message):
        starts.append(message.value)
        await asyncio.sleep(slow_s if message.value == b"poison" else slow_s + 10)
        if message.value == b"poison":
            crashed.set()
            await asyncio.Future()

    for _ in range(ALONE_FROM_CRASHES + 3):
        async with crashing_worker(mq, handle, name, attempts=3):
            await crashed.wait()
        crashed.clear()
    await mq.run(handle, name, until_idle=True, **OPTIONS | {"attempts": 3})
    assert [letter.value async for letter in mq.replay(f"{name}.dead.g")] == [b"poison"]
    assert starts.count(b"poison") == ALONE_FROM_CRASHES + 3


@pytest.mark.parametrize("attempts", [1, 2, 3])
async def test_poison_message_spares_the_last_attempt_of_a_long_job(mq, name, attempts):
    await fill(mq, name, b"healthy", b"poison")
    crashed = asyncio.Event()

    async def handle(message):
        if message.value == b"poison":
            await asyncio.sleep(1)
            crashed.set()
            await asyncio.Future()
        await asyncio.sleep(3 * suspects.ISOLATION_MIN_S)

    for _ in range(ALONE_FROM_CRASHES + attempts):
        async with crashing_worker(mq, handle, name, attempts=attempts):
            await crashed.wait()
        crashed.clear()
    await mq.run(handle, name, until_idle=True, **OPTIONS | {"attempts": attempts})
    assert [letter.value async for letter in mq.replay(f"{name}.dead.g")] == [b"poison"]


async def test_last_attempt_admits_the_job_whose_result_it_awaits(mq, name):
    await mq.topics.create(name, kind="jobs", results="1d", partitions=1, results_group="g")
    parent, child = [await mq.submit(name, value, key=value) for value in (b"parent", b"child")]
    for _ in range(2):
        await crash_during(mq, name, attempts=1, results=True)

    async def handle(message):
        return await child.result(None) if message.value == b"parent" else b"an answer"

    async with asyncio.timeout(suspects.ISOLATION_MIN_S + 2 * suspects.WAIT_S):
        await mq.run(handle, name, until_idle=True, results=True, **OPTIONS | {"attempts": 1})
    assert await parent.result() == b"an answer"
    assert not mq._shell.core.queue_workers.isolation.awaited
