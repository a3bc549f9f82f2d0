"""The last error and traceback of a job that waits for a retry."""

import asyncio

import pytest
from steering_support import G, Worker, fail_over, jobs_in, topic_with

import corgi


def raised(text):
    try:
        raise KeyError(text)
    except KeyError as error:
        return error


@pytest.mark.virtual_cluster(nodes=3)
async def test_retrying_job_shows_its_failure_after_a_failover(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"fail"), ("a", b"next"))
    worker = Worker(mq, name)
    await asyncio.sleep(2)
    await worker.stop()
    await fail_over(virtual_cluster, mq, name)
    [job] = await jobs_in(mq, name, "retrying")
    assert job.error == "ValueError: the first attempt fails"
    assert "in _handle" in job.traceback
    assert [(job.error, job.traceback) for job in await jobs_in(mq, name, "ready")] == [("", "")]


async def test_only_the_last_failure_of_the_group_is_shown(mq, name):
    await topic_with(mq, name, ("a", b"job"))
    for group, reason in (("g", raised("first")), ("g", "second"), ("other", raised("foreign"))):
        async with mq.receiver(name, group=group) as receiver:
            [received] = await receiver.receive()
            await received.retry(0, reason=reason)
    [job] = await jobs_in(mq, name, "retrying")
    assert (job.error, job.traceback) == ("second", "")


async def test_timed_leases_keep_their_tracebacks(mq, name):
    await topic_with(mq, name, *[(None, b"job")] * 3)
    leased = await mq.leases.receive(name, limit=3, lease="1h", **G)
    verdicts = [corgi.Verdict(job.receipt, "retry", "1h", raised(f"job {job.message.offset}")) for job in leased]
    assert await mq.leases.settle(name, verdicts) == [None] * 3
    tracebacks = [job.traceback.splitlines()[-1] for job in await jobs_in(mq, name, "retrying")]
    assert tracebacks == [f"KeyError: 'job {offset}'" for offset in range(3)]


async def test_tracebacks_that_exceed_one_request_are_all_kept(mq, name):
    count = 200
    await topic_with(mq, name, *[(None, b"job")] * count)
    async with mq.receiver(name, prefetch=count, **G) as receiver:
        jobs = []
        while len(jobs) < count:
            jobs += await receiver.receive(count)
        errors = [raised(job.offset) for job in jobs]
        for error in errors:
            error.add_note(("x" * 99 + "\n") * 80)
        await asyncio.gather(*[job.retry("1h", reason=error) for job, error in zip(jobs, errors, strict=True)])
    listed = await jobs_in(mq, name, "retrying", limit=1_000)
    assert [f"KeyError: {job.message.offset}\n" in job.traceback for job in listed] == [True] * count
