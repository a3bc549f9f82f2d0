"""No attempt sees the context variables of another, or is hit by the cancellation of another's task."""

import asyncio
import weakref
from contextvars import ContextVar
from itertools import product

import pytest

import corgi

account = ContextVar("account", default="unset")
JOBS = 12
WAYS = {
    "queue": {},
    "stream": {},
    "pattern": {"results": False},
    "batches": {"batch": 1},
    "results": {"results": True},
    "timeout": {"handler_timeout": "1h"},
    "exactly_once": {"semantics": "exactly_once"},
    "at_most_once": {"semantics": "at_most_once", "results": False},
}


def cases(queue_cases, other_case):
    """Combine the usual worker with each of ``queue_cases``, and every other way to run a handler with one case."""
    others = [pytest.param(way, *other_case, marks=pytest.mark.long) for way in WAYS if way != "queue"]
    return [("queue", *case) for case in queue_cases] + others


async def run_jobs(mq, way, handler, **options):
    settings = {} if way == "stream" else {"kind": "jobs", "results": "1d"}
    await mq.topics.create("jobs", partitions=1, **settings)
    await mq.publish_many("jobs", [(f"customer-{number}", b"") for number in range(JOBS)])
    run = mq.run_batches if way == "batches" else mq.run
    topic = "job*" if way == "pattern" else "jobs"
    return await run(handler, topic, group="workers", concurrency=1, until_idle=True, **WAYS[way], **options)


@pytest.mark.parametrize(("way", "waits"), cases([[False], [True]], [True]))
async def test_each_attempt_starts_with_the_context_of_the_caller(mq, way, waits):
    before, after = [], []

    async def handle(_):
        before.append(account.get())
        account.set(len(before))
        if waits:
            await asyncio.sleep(0.001)
        after.append(account.get())

    account.set("the caller's")
    await run_jobs(mq, way, handle)
    assert before == ["the caller's"] * JOBS
    assert after == list(range(1, JOBS + 1))


async def test_decoder_and_failure_log_share_the_context_of_their_attempt(mq, caplog):
    decoded, logged = [], []

    def decode(message):
        decoded.append(account.get())
        account.set(message.offset)
        return message

    async def handle(message):
        if message.offset % 2:
            await asyncio.sleep(0.001)
        raise ValueError

    def note(record):
        if record.exc_info:
            logged.append(account.get())
        return True

    caplog.handler.addFilter(note)
    try:
        await run_jobs(mq, "queue", handle, decode=decode, attempts=1)
    finally:
        caplog.handler.removeFilter(note)
    assert decoded == ["unset"] * JOBS
    assert logged
    assert "unset" not in logged


def strong_reference(task):
    return lambda: task


KEEPING = list(product(["without a wait", "before a wait", "after a wait"], [strong_reference, weakref.ref]))


@pytest.mark.long
@pytest.mark.parametrize(("way", "when", "keep"), cases(KEEPING, ["after a wait", strong_reference]))
async def test_late_cancellation_hits_no_other_attempt(mq, way, when, keep):
    kept, finished = [], []

    async def handle(message):
        if len(finished) % 2:
            if (earlier := kept.pop()()) is not None:
                earlier.cancel()
            await asyncio.sleep(0.001)
        else:
            if when == "after a wait":
                await asyncio.sleep(0.001)
            kept.append(keep(asyncio.current_task()))
            if when == "before a wait":
                await asyncio.sleep(0.001)
        finished.append(message)

    totals = await run_jobs(mq, way, handle)
    assert (totals.handled, totals.failed) == (JOBS, 0)


@pytest.mark.long
@pytest.mark.parametrize("attempts", [1, 5])
@pytest.mark.parametrize("output", ["colocated", "elsewhere"])
@pytest.mark.parametrize("kind", ["jobs", "events"])
async def test_late_cancellation_does_not_interrupt_a_commit(mq, kind, output, attempts):
    runs = []

    async def handle(message, tx):
        loop = asyncio.get_running_loop()
        loop.call_later(message.offset * 0.0005, asyncio.current_task().cancel)
        runs.append(message.offset)
        for partition in range(2 if output == "elsewhere" else 1):
            tx.publish("out", b"", partition=partition)

    await mq.topics.create("in", partitions=1, **({"kind": "jobs"} if kind == "jobs" else {}))
    placement = {"partitions": 2} if output == "elsewhere" else {"partitions": 1, "colocate_with": "in"}
    await mq.topics.create("out", **placement)
    await mq.publish_many("in", [(f"customer-{number}", b"") for number in range(JOBS)])
    options = {"semantics": "exactly_once", "attempts": attempts, "concurrency": 1}
    totals = await mq.run(handle, "in", group="g", start="earliest", until_idle=True, **options)
    assert (sorted(runs), totals.failed, totals.dead) == (list(range(JOBS)), 0, 0)
    assert len([one async for one in mq.replay("out")]) == JOBS * (2 if output == "elsewhere" else 1)


@pytest.mark.parametrize(("way", "ending"), cases([["returns"], ["waits"], ["raises"]], ["waits"]))
async def test_each_attempt_has_a_task_of_its_own(mq, way, ending):
    tasks = []

    async def handle(_):
        tasks.append(asyncio.current_task())
        if ending == "waits":
            await asyncio.sleep(0.001)
        elif ending == "raises":
            raise ValueError

    await run_jobs(mq, way, handle, attempts=1)
    assert len(set(tasks)) == JOBS
    assert all(task.done() for task in tasks)


@pytest.mark.long
def test_threads_of_the_blocking_client_start_with_the_context_of_the_caller(servers):
    seen = []

    def handle(message):
        seen.append(account.get())
        account.set(message.offset)

    token = account.set("the caller's")
    try:
        with corgi.connect_sync(servers) as mq:
            mq.topics.create("thread-contexts", kind="jobs")
            mq.publish_many("thread-contexts", [b""] * JOBS)
            mq.run(handle, "thread-contexts", group="workers", concurrency=1, until_idle=True)
    finally:
        account.reset(token)
    assert seen == ["the caller's"] * JOBS
