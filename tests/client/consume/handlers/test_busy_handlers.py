"""Handlers that the runner gives up, and handlers that compute."""

import asyncio
from collections import Counter
from unittest.mock import Mock

import pytest

import corgi
from corgi.client.consume.handlers.event_loop import BlockingMonitor
from corgi.client.consume.handlers.supervision import SupervisedRun
from waiting import eventually


async def start(mq, method, *, acknowledges=False, **options):
    """Start a run whose handler never ends. Return it with the handler's message."""
    await mq.topics.create("jobs", queues=True, partitions=1)
    await mq.publish("jobs", b"", key="k")
    received = asyncio.Queue()

    async def handle(jobs):
        job = jobs[0] if method == "run_batches" else jobs
        if acknowledges:
            job.ack()
        received.put_nowait(job)
        await asyncio.Event().wait()

    run = asyncio.create_task(getattr(mq, method)(handle, "jobs", group="g", rebalance_timeout="5s", **options))
    return run, await received.get()


@pytest.mark.parametrize("method", ["run", "run_batches"])
async def test_message_is_marked_only_when_the_grace_period_ends(mq, method):
    stop = asyncio.Event()
    run, job = await start(mq, method, stop=stop)
    stop.set()
    await asyncio.sleep(4)
    assert (job.cancelled, job.abandoned) == (False, False)
    assert (await run).handled == 0
    assert (job.cancelled, job.abandoned) == (False, True)


async def test_stop_of_the_worker_command_is_no_cancellation(mq, monkeypatch):
    monkeypatch.setattr(SupervisedRun, "supervision", Mock(reports_jobs=False, is_stopping=False))
    stop = asyncio.Event()
    run, job = await start(mq, "run", stop=stop)
    stop.set()
    await run
    assert (job.cancelled, job.abandoned) == (False, True)


@pytest.mark.parametrize("method", ["run", "run_batches"])
@pytest.mark.parametrize("cause", ["timeout", "operator"])
async def test_abandoned_tells_a_timeout_from_a_cancellation(mq, method, cause):
    stop = asyncio.Event()
    run, job = await start(mq, method, stop=stop, handler_timeout="3s", attempts=1)
    if cause == "operator":
        await mq.jobs.cancel(f"jobs/{job.partition}@{job.offset}", group="g")
    await eventually(lambda: job.cancelled or job.abandoned)
    stop.set()
    assert (await run).failed == (cause == "timeout")
    assert (job.cancelled, job.abandoned) == (cause == "operator", cause == "timeout")


@pytest.mark.parametrize(
    ("method", "options"),
    [("run", {"semantics": "at_most_once"}), ("run", {"acknowledges": True}), ("run_batches", {"acknowledges": True})],
)
async def test_message_that_will_not_run_again_is_not_marked(mq, method, options):
    stop = asyncio.Event()
    run, job = await start(mq, method, stop=stop, **options)
    stop.set()
    await run
    assert (job.cancelled, job.abandoned) == (False, False)


def test_only_consecutive_long_steps_count_as_computing():
    monitor = BlockingMonitor(10, lambda: now)
    seen = []
    for now in (1.0, 2.0, 2.11):  # noqa: B007 - the clock reads it
        monitor.blocked([], 0.1)
        seen.append(monitor.computes)
    now = 2.3
    assert [*seen, monitor.computes] == [False, False, True, False]


async def test_workers_that_compute_share_a_burst(virtual_cluster, mq):
    await mq.topics.create("jobs", queues=True, partitions=1)
    stop, handled = asyncio.Event(), Counter()

    async def work(name):
        def compute(_):
            virtual_cluster.stall(0.1)
            handled[name] += 1

        async with corgi.connect(virtual_cluster.servers) as own:
            await own.run(compute, "jobs", group="g", stop=stop)

    workers = asyncio.gather(work("first"), work("second"))
    await asyncio.sleep(1)
    await mq.publish_many("jobs", [(b"%d" % number, b"") for number in range(30)])
    await eventually(lambda: handled.total() == 30)
    stop.set()
    await workers
    assert min(handled["first"], handled["second"]) >= 5
