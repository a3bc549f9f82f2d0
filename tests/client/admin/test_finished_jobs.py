"""``mq.jobs.finished``."""

import asyncio

import pytest
from steering_support import G, Worker, fail_over, jobs_in, topic_with

import corgi
from corgi._internal import finish_running, keep_running
from corgi.broker.trace import finished, search, service
from corgi.client.admin import finished_jobs
from corgi.client.trace.traces import Traces
from waiting import eventually

pytestmark = pytest.mark.long


async def double(message):
    if message.value == b"bad":
        raise ValueError("no such order")
    return message.value * 2


async def run_all(mq, topic):
    await mq.run(double, topic, results=True, attempts=1, until_idle=True, **G)


async def pages_of(mq, topic, state=None, limit=50):
    pages = [await mq.jobs.finished(topic, state=state, limit=limit, **G)]
    while pages[-1].next is not None:
        pages.append(await mq.jobs.finished(topic, state=state, limit=limit, after=pages[-1].next, **G))
    return pages


async def finished_in(mq, topic, state=None, limit=50):
    return [job for page in await pages_of(mq, topic, state, limit) for job in page.items]


async def topic_with_results(mq, topic, partitions=1):
    await mq.topics.create(topic, kind="jobs", partitions=partitions, results="1h", results_group="g")


@pytest.mark.parametrize("nodes", ["current", "0.8.0"])
async def test_each_ending_is_listed_in_its_state(mq, name, virtual_cluster, monkeypatch, nodes):
    if nodes == "0.8.0":
        monkeypatch.setattr(service, "find_finished", lambda *arguments: search.find_messages(*arguments[:3]))
    await topic_with_results(mq, name)
    good, bad, cancelled = [await mq.submit(name, value) for value in (b"ab", b"bad", b"x")]
    await mq.submit(name, b"x", key="purged")
    await mq.submit(name, b"x", expires=1)
    await mq.publish(name, b"published")
    await cancelled.cancel()
    await mq.queues.purge(name, "purged", **G)
    await asyncio.sleep(2)
    await run_all(mq, name)
    ended_ms = virtual_cluster.wall() * 1000
    await mq.submit(name, b"waiting")
    await asyncio.sleep(60)

    jobs = (await finished_in(mq, name))[::-1]
    assert [job.state for job in jobs] == ["succeeded", "dead", "cancelled", "purged", "expired", "succeeded"]
    assert (jobs[0].id, jobs[0].result, jobs[0].error, jobs[0].message.value) == (good.id, b"abab", "", b"ab")
    assert (jobs[1].id, jobs[1].result, jobs[1].error) == (bad.id, None, "ValueError: no such order")
    assert (jobs[5].id, jobs[5].result) == (f"{name}/0@5", None)
    assert all(job.by and ended_ms - 30_000 < job.ended_ms <= ended_ms + 1 for job in jobs)
    for state in ("succeeded", "dead", "cancelled", "purged", "expired", "skipped"):
        assert (await finished_in(mq, name, state))[::-1] == [job for job in jobs if job.state == state]


async def test_jobs_without_results_are_listed_for_their_own_group(mq, name):
    await topic_with(mq, name, ("a", b"fail"), ("b", b"ok"), ("c", b"hang"))
    worker = Worker(mq, name, attempts=1)
    await asyncio.sleep(5)
    assert [(job.message.key, job.state) for job in await finished_in(mq, name)] == [
        (b"b", "succeeded"),
        (b"a", "dead"),
    ]
    assert (await mq.jobs.finished(name, group="other")).items == []
    await mq.jobs.cancel(f"{name}/0@2", **G)
    await worker.stop()
    assert [job.message.key for job in await finished_in(mq, name, "cancelled")] == [b"c"]

    await mq.queues.reopen(name, 0, [0], **G)
    assert await finished_in(mq, name, "dead") == []
    await mq.queues.purge(name, "a", **G)
    assert [job.state for job in await finished_in(mq, name)] == ["cancelled", "succeeded", "purged"]


@pytest.mark.parametrize("has_results", [True, False])
@pytest.mark.parametrize("action", ["retry", "replay"])
async def test_retried_dead_letter_is_listed_once(mq, name, action, has_results):
    attempts = 0

    async def succeed_at_last(message):
        nonlocal attempts
        attempts += 1
        if attempts < 3:
            raise ValueError("not yet")

    if has_results:
        await topic_with_results(mq, name)
        await mq.submit(name, b"x")
    else:
        await topic_with(mq, name, ("a", b"x"))
    for state in ("dead", "dead", "succeeded"):
        await mq.run(succeed_at_last, name, attempts=1, until_idle=True, **G)
        assert [job.state for job in await finished_in(mq, name, limit=1)] == [state]
        assert len(await finished_in(mq, name, "dead")) == (state == "dead")
        await getattr(mq.dead_letters(name, **G), action)()
        assert len(await finished_in(mq, name)) == (state == "succeeded")


async def test_expired_job_with_a_dead_letter_is_dead(mq, name):
    await mq.topics.create(name, kind="jobs", partitions=1, results="1h", results_group="g", queue_dead_letters=True)
    job = await mq.submit(name, b"x", expires=1)
    await asyncio.sleep(2)
    await run_all(mq, name)
    [listed], status = await finished_in(mq, name, "dead"), await job.status()
    assert (listed.state, listed.error, bool(listed.ended_ms)) == (status.state, status.error, True)


@pytest.mark.virtual_cluster(nodes=3)
async def test_pages_merge_the_partitions_across_a_failover(mq, name, virtual_cluster):
    await topic_with_results(mq, name, partitions=4)
    for number in range(30):
        await mq.submit(name, b"%d" % number, key=str(number))
        await asyncio.sleep(0.01)
    await run_all(mq, name)
    await fail_over(virtual_cluster, mq, name)
    assert [job.result for job in await finished_in(mq, name, limit=7)] == [b"%d%d" % (n, n) for n in range(30)][::-1]


async def test_rare_state_is_found_without_tracing_the_other_jobs(mq, name, monkeypatch):
    await topic_with_results(mq, name)
    bad = await mq.submit(name, b"bad")
    await asyncio.gather(*[mq.submit(name, b"x") for _ in range(300)])
    await run_all(mq, name)
    await mq.publish_many(name, [b"waiting"] * 100)
    traced, infos = [], Traces.infos_of
    monkeypatch.setattr(Traces, "infos_of", lambda *arguments: traced.extend(arguments[2]) or infos(*arguments))
    monkeypatch.setattr(finished, "WINDOW", 16)
    monkeypatch.setattr(finished, "WINDOWS_MAX", 2)
    pages = await pages_of(mq, name, "dead")
    assert [[job.id for job in page.items] for page in pages] == [[], [bad.id]]
    assert len(traced) == 1


async def test_page_without_recorded_endings_is_bounded(mq, name):
    await topic_with(mq, name, *[(None, b"x")] * (2 * finished_jobs.ROUNDS_MAX + 1))
    await mq.groups.create("g", name)
    await mq.queues.purge_all(name, **G)
    assert [page.items for page in await pages_of(mq, name, "dead", limit=2)] == [[], []]


async def test_large_results_arrive_in_several_replies(mq, name):
    await topic_with_results(mq, name)
    for number in range(24):
        await mq.submit(name, bytes([number]) * 200_000)
    await run_all(mq, name)
    assert [job.result[-1] for job in await finished_in(mq, name)] == list(range(24))[::-1]


async def test_deleted_jobs_are_not_listed(mq, name):
    await topic_with(mq, name, ("a", b"waiting"), cleanup="settled", cleanup_groups=["g"])
    await mq.publish_many(name, [("b", b"x")] * 20)
    await mq.publish(name, b"the newest batch is not rewritten", key="a")
    await mq.queues.purge(name, "b", **G)

    async def is_empty():
        return await pages_of(mq, name) == [corgi.Page([], None)]

    await eventually(is_empty)


@pytest.mark.parametrize("arguments", [{"state": "ready"}, {"limit": 101}, {"after": "x"}, {"after": "1-2"}])
async def test_invalid_arguments_are_refused(mq, name, arguments):
    await topic_with(mq, name, ("a", b"x"))
    with pytest.raises(corgi.CorgiError) as raised:
        await mq.jobs.finished(name, **G, **arguments)
    assert raised.value.code == "invalid-argument"


async def test_failure_of_an_acknowledged_job_is_listed(mq, name):
    await topic_with(mq, name, *[(None, b"x")] * 5)
    async with mq.receiver(name, **G) as receiver:
        deliveries = aiter(receiver)
        good, dead, failed_later, failed_first, retried = [await anext(deliveries) for _ in range(5)]
        await failed_first.record_failure("KeyError: first")
        await retried.record_failure("KeyError: once")
        await asyncio.sleep(1)
        await retried.retry(0)
        await asyncio.gather(good.ack(), dead.ack(), failed_later.ack(), failed_first.ack())
        await (await anext(deliveries)).ack()
        await dead.record_failure("ValueError: late", dead_letter=True)
        await failed_later.record_failure("KeyError: later")
        await asyncio.sleep(5)
    jobs = await finished_in(mq, name)
    assert [(job.state, job.error) for job in jobs[::-1]] == [
        ("succeeded", ""),
        ("dead", "ValueError: late"),
        ("failed", "KeyError: later"),
        ("failed", "KeyError: first"),
        ("succeeded", ""),
    ]
    for state in ("succeeded", "dead", "failed"):
        assert await finished_in(mq, name, state) == [job for job in jobs if job.state == state]


async def test_acknowledged_job_is_not_listed_while_it_runs(mq, name):
    await topic_with(mq, name, ("a", b"x"))
    async with mq.receiver(name, **G) as receiver:
        message = await anext(aiter(receiver))
        keep_running(message)
        await message.ack()
        await eventually(lambda: jobs_in(mq, name, "running"))
        assert await finished_in(mq, name) == []
        finish_running(message)
        await eventually(lambda: finished_in(mq, name, "succeeded"))
