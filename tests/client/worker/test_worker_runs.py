"""How a process of `corgi worker` stops and observes its runs, in virtual time."""

import asyncio
import logging
from contextlib import suppress

import pytest
from tests.client.consume.runner_variants import MemoryStore
from worker_plans import events, plan

from corgi import CorgiError
from corgi.client.consume.handlers.supervision import SupervisedRun
from corgi.client.consume.handlers.threads import ExitRequest
from corgi.client.worker.messages import MEMORY
from corgi.client.worker.runs import Runs
from waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def supervise(monkeypatch, caplog):
    def install(**options):
        monkeypatch.setattr(SupervisedRun, "supervision", Runs(plan(**options)))
        return SupervisedRun.supervision

    caplog.set_level(logging.INFO, "corgi.worker")
    return install


async def publish(mq, *values):
    await mq.topics.create("jobs", queues=True, partitions=1)
    await mq.publish_many("jobs", [(value, value) for value in values])


async def ignore(_):
    pass


async def test_stop_ends_every_kind_of_run(mq, supervise):
    runs = supervise()
    await publish(mq, b"a")
    await mq.topics.create("plain")
    calls = [
        mq.run(ignore, "jobs", group="plain"),
        mq.run(ignore, "jobs", group="own stop", stop=asyncio.Event()),
        mq.run(ignore, "job*", group="pattern"),
        mq.run(ignore, "absent", group="waiting", wait_for_topic=True),
        mq.run(ignore, "absent", group="idle", wait_for_topic=True, until_idle=True),
        mq.run_batches(ignore, "jobs", group="batches"),
        mq.run_in(MemoryStore({}, ignore, 1), "plain", group="store"),
    ]
    running = asyncio.gather(*calls)
    await asyncio.sleep(2)
    assert len(runs.active) == len(calls)
    runs.stop()
    assert runs.is_draining
    await asyncio.wait_for(running, 5)
    await asyncio.wait_for(mq.run(ignore, "jobs", group="started after the stop"), 5)
    assert not runs.active


@pytest.mark.parametrize(("grace_s", "rebalance_timeout", "handled"), [(20, "1s", 1), (1, "30s", 0)])
async def test_grace_period_replaces_the_rebalance_timeout(mq, supervise, grace_s, rebalance_timeout, handled):
    runs = supervise(grace_s=grace_s)
    await publish(mq, b"a")

    async def handle(_):
        runs.stop()
        await asyncio.sleep(10)

    totals = await mq.run(handle, "jobs", group="g", rebalance_timeout=rebalance_timeout)
    assert (totals.handled, totals.failed) == (handled, 0)


@pytest.mark.parametrize(("method", "options"), [("run", {}), ("run_batches", {"batch": 1})])
async def test_no_job_starts_after_a_stop_that_follows_a_blocking_handler(mq, supervise, monkeypatch, method, options):
    runs = supervise()
    await publish(mq, b"a", b"b", b"c")
    clock, blocked, late_starts = mq._shell.precise_time, [], []
    monkeypatch.setattr(mq._shell, "precise_time", lambda: clock() + sum(blocked))

    def handle(_):
        late_starts.append(runs.is_stopping)
        asyncio.get_running_loop().call_soon(runs.stop)
        blocked.append(0.5)

    await getattr(mq, method)(handle, "jobs", group="g", concurrency=1, **options)
    assert late_starts == [False]


@pytest.mark.parametrize("method", ["run", "run_batches"])
async def test_slow_job_is_logged_once_while_it_runs(mq, supervise, caplog, method):
    runs = supervise(grace_s=0)
    await publish(mq, b"slow")
    started = asyncio.Event()

    async def handle(_):
        started.set()
        await asyncio.Event().wait()

    running = asyncio.create_task(getattr(mq, method)(handle, "jobs", group="g"))
    await started.wait()
    for now in (100, 159, 161, 300):
        runs.log_slow_jobs(now)
    runs.stop()
    await running
    assert [(one["key"], one["seconds"]) for one in events(caplog, "job-slow")] == [("slow", 61)]
    assert not events(caplog, "job-ended")


async def test_each_job_is_logged_with_its_outcome(mq, supervise, caplog):
    runs = supervise(log_jobs=True, grace_s=0)
    await publish(mq, b"done", b"raises", b"retries", b"times out", b"rejected", b"postponed", b"abandoned")

    async def handle(job):
        match job.value:
            case b"raises":
                raise ValueError
            case b"retries":
                job.retry()
            case b"rejected":
                job.reject()
            case b"postponed":
                job.postpone("1h")
            case b"abandoned":
                job.extend("1h")
                await asyncio.Event().wait()
            case b"times out":
                await asyncio.Event().wait()

    running = asyncio.create_task(mq.run(handle, "jobs", group="g", attempts=1, handler_timeout="2s"))
    await eventually(lambda: len(events(caplog, "job-ended")) == 6)
    runs.stop()
    await running
    outcomes = {name: name for name in ("done", "rejected", "postponed", "abandoned")}
    outcomes |= dict.fromkeys(("raises", "retries", "times out"), "failed")
    assert {one["key"]: one["outcome"] for one in events(caplog, "job-ended")} == outcomes


@pytest.mark.parametrize("method", ["run", "run_batches"])
@pytest.mark.parametrize(("cause", "expected"), [("exit", [1, 2]), (MEMORY, [1, 2]), ("stop", [1, 1, 1])])
async def test_job_that_ends_its_process_uses_attempts(mq, supervise, method, cause, expected):
    await mq.topics.create("jobs", queues=True, partitions=1)
    await mq.publish("jobs", b"", key="k")
    attempts = []

    async def handle(jobs):
        attempts.append((jobs[0] if method == "run_batches" else jobs).attempt)
        if cause == "exit":
            raise ExitRequest(LookupError())  # SystemExit would end the test's event loop
        runs.stop(cause)
        await asyncio.Event().wait()

    for _ in range(3):
        runs = supervise(grace_s=1)
        with suppress(LookupError):
            await getattr(mq, method)(handle, "jobs", group="g", attempts=2, until_idle=True)
    assert attempts == expected


async def test_waiting_or_failed_run_is_unready(mq, supervise, caplog):
    runs = supervise()
    await publish(mq, b"a")
    running = [asyncio.create_task(mq.run(ignore, "jobs", group="g"))]
    await eventually(lambda: not runs.unready)
    with pytest.raises(CorgiError):
        await mq.run(ignore, "later", group="g2")
    assert runs.unready == "run-failed"
    assert "unknown-topic" in caplog.text
    running.append(asyncio.create_task(mq.run(ignore, "later", group="g2", wait_for_topic=True)))
    await asyncio.sleep(5)
    assert runs.unready == "waiting-for-topic"
    await mq.topics.create("later")
    await eventually(lambda: not runs.unready)
    runs.stop()
    await asyncio.gather(*running)


async def test_loop_around_a_run_does_not_spin_at_a_stop(mq, supervise, caplog):
    await publish(mq, b"a")
    supervise().stop()
    with suppress(TimeoutError):
        async with asyncio.timeout(5):
            for _ in range(20):
                await mq.run(ignore, "jobs", group="g")
    assert len(events(caplog, "run-started")) <= 5
