"""``mq.jobs.list``."""

import asyncio
import sys

import pytest
from steering_support import G, Worker, fail_over, jobs_in, offsets_in, topic_with

import corgi
from corgi.base.ids import Offset
from corgi.broker.key_index.indexer import Indexer
from corgi.broker.queues.steering import job_lists
from corgi.core.state.queues.retry_table import NO_RETRIES, Try

pytestmark = pytest.mark.long


async def test_each_job_is_listed_in_one_state(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"hang"), ("a", b"prefetched"), ("b", b"fail"), ("c", b"done"))
    timer = await mq.publish(name, b"later", key="d", delay="1h")
    worker = Worker(mq, name)
    await asyncio.sleep(5)
    [running], [ready], [retrying], [delayed] = [
        await jobs_in(mq, name, state) for state in ("running", "ready", "retrying", "delayed")
    ]
    assert (running.id, running.message.value, running.cancelled) == (f"{name}/0@0", b"hang", False)
    assert running.worker
    assert 4_500 < running.running_ms < 5_500
    assert (ready.message.offset, ready.worker, ready.running_ms) == (1, running.worker, None)
    assert (retrying.message.key, retrying.attempts, retrying.worker) == (b"b", 1, "")
    assert 2_600 < retrying.due_ms / 1000 - virtual_cluster.wall() < 4_600
    assert (delayed.id, delayed.due_ms, delayed.message.key) == (timer.id, timer.due, b"d")
    await mq.jobs.cancel(running.id, **G)
    await worker.stop()


@pytest.mark.virtual_cluster(nodes=3)
async def test_running_time_survives_a_failover(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"hang"))
    worker = Worker(mq, name)
    await asyncio.sleep(60)
    await fail_over(virtual_cluster, mq, name)
    await asyncio.sleep(5)
    [job] = await jobs_in(mq, name, "running")
    assert 64_000 < job.running_ms < 66_000
    await mq.jobs.cancel(job.id, **G)
    await worker.stop()


async def test_listing_waits_until_a_new_leader_has_indexed_the_running_jobs(mq, name, virtual_cluster, monkeypatch):
    await topic_with(mq, name, ("a", b"hang"))
    worker = Worker(mq, name)
    await asyncio.sleep(1)
    with monkeypatch.context() as patch:
        patch.setattr(Indexer, "_read", lambda *_: (0, False))
        virtual_cluster.nodes.kill(1)
        virtual_cluster.world.after(0.3, virtual_cluster.nodes.start, 1)
        listings = asyncio.gather(offsets_in(mq, name, "ready"), offsets_in(mq, name, "running"))
        await asyncio.sleep(3)
    assert await listings == [[], [0]]
    await mq.jobs.cancel(f"{name}/0@0", **G)
    await worker.stop()


async def test_listing_waits_only_once_for_a_worker_that_died_with_the_leader(mq, name, virtual_cluster):
    await mq.topics.create(name, queues=True, partitions=4)
    await mq.publish_many(name, [(f"key-{number}", b"hang") for number in range(20)])
    doomed = await corgi.connect(virtual_cluster.servers)
    Worker(doomed, name)
    await asyncio.sleep(2)
    doomed._shell.kill()
    virtual_cluster.nodes.process_of(1).node.services.led_partitions.discard()
    began = virtual_cluster.now
    assert await jobs_in(mq, name, "running") == []
    assert virtual_cluster.now - began < 15


async def test_extending_a_timed_lease_keeps_its_running_time(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"job"))
    [leased] = await mq.leases.receive(name, lease="30s", **G)
    await asyncio.sleep(20)
    await mq.leases.extend(name, leased.receipt, "100s")
    [job] = await jobs_in(mq, name, "running")
    assert (job.attempts, job.running_ms // 1000) == (0, 20)
    assert 90 < job.due_ms / 1000 - virtual_cluster.wall() < 110


async def test_pages_cover_all_partitions_once(mq, name):
    await mq.topics.create(name, queues=True, partitions=3)
    (await mq.publish_many(name, [(f"k{n}", b"%d" % n) for n in range(50)])).raise_first()
    jobs = await jobs_in(mq, name, "ready", limit=7)
    assert sorted(int(job.message.value) for job in jobs) == list(range(50))
    assert await mq.groups.list() == []


async def test_short_pages_continue_past_jobs_in_other_states(mq, name, monkeypatch):
    monkeypatch.setattr(job_lists, "EXAMINED_MAX", 2)
    await topic_with(mq, name, *[(None, b"job")] * 31)
    assert len(await mq.leases.receive(name, limit=30, lease="1h", **G)) == 30
    page = await mq.jobs.list(name, state="ready", **G)
    assert (page.items, page.next) == ([], "0-20")
    assert await offsets_in(mq, name, "ready") == [30]
    assert await offsets_in(mq, name, "running") == list(range(30))


@pytest.mark.parametrize("state", ["ready", "running", "retrying"])
async def test_page_costs_the_same_with_a_million_jobs(mq, name, monkeypatch, state):
    """Count the lines that the leader executes for a page, with every second job in a backoff."""
    await topic_with(mq, name, ("a", b"job"))
    await mq.leases.receive(name, lease="1h", **G)
    page, lines = job_lists.JobLists._page, {}

    def measured(self, work, message):
        settled, end = work.dispatch.settled, work.part.log.end
        for jobs in (1_000, 1_000_000):
            runs = [(first, first + 10, Try(2**50, 1)) for first in range(10, jobs, 20)]
            work.dispatch.settled, work.part.log.end = settled._replace(tries=NO_RETRIES.with_runs(runs)), Offset(jobs)
            lines[jobs] = lines_executed(lambda: page(self, work, message))
        work.dispatch.settled, work.part.log.end = settled, end
        return (), -1

    monkeypatch.setattr(job_lists.JobLists, "_page", measured)
    await mq.jobs.list(name, state=state, **G)
    assert 0 < lines[1_000_000] <= lines[1_000]


def lines_executed(call):
    count, before = 0, sys.gettrace()

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return count


@pytest.mark.parametrize("arguments", [{"state": "gone"}, {"after": "x"}, {"after": "1"}, {"limit": 0}, {"group": ""}])
async def test_invalid_listing_is_refused(mq, name, arguments):
    await topic_with(mq, name, ("a", b"job"))
    with pytest.raises(corgi.CorgiError) as raised:
        await mq.jobs.list(name, **{"state": "ready", **G, **arguments})
    assert raised.value.code == "invalid-argument"
