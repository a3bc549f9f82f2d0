"""The reserve of a full disk renews itself through the spare segment."""

import asyncio

import pytest
from full_cluster import JOB, SETTLED, connect, fill, has_space, nodes, run_worker, until

from corgi.base.limits import KIB
from corgi.broker.storage.rewrite_plan import RewritePlan
from corgi.broker.storage.space_use import SpaceUse
from corgi.core.log.writer import Journal

pytestmark = [
    pytest.mark.long,
    pytest.mark.virtual_cluster(nodes=3, groups=2, segment_bytes=64 * KIB, snapshot_segments=1),
]


def segment(cluster):
    return min(node.wal.segment for node in nodes(cluster))


def rewritten(cluster):
    return sum(node.counters.get("segments_rewritten", 0) for node in nodes(cluster))


async def fill_up(mq, topic="events", value=JOB[:KIB]):
    """Publish until the disks stay full. Rewriting may make space for some more messages at first."""

    async def publish(_):
        await mq.publish(topic, value)
        await asyncio.sleep(0.002 * len(value) / KIB)  # the small segments would fill faster than they are created

    stored = 0
    while count := await fill(publish):
        stored += count
        await asyncio.sleep(10)
    return stored


async def write_dead_records(mq, count):
    """Write commands that store nothing, as leases and settlements do."""
    for _ in range(count):
        await mq.queues.pause("jobs", group="workers")
        await mq.queues.resume("jobs", group="workers")
        await asyncio.sleep(0.05)


async def connect_with_topics(virtual_cluster):
    mq = await connect(virtual_cluster, segments=8)
    await mq.topics.create("events", partitions=1)
    await mq.topics.create("jobs", **SETTLED)
    return mq


@pytest.mark.parametrize("restarts", [False, True], ids=["steady", "restarts"])
async def test_slow_worker_writes_more_than_the_reserve(virtual_cluster, restarts):
    mq = await connect_with_topics(virtual_cluster)
    await asyncio.gather(*[mq.publish("jobs", b"small") for _ in range(600)])
    events = await fill_up(mq)
    first = segment(virtual_cluster)
    handled = set()

    async def handle(job):
        await asyncio.sleep(0.05)
        handled.add(job.offset)

    run_worker(mq.run(handle, "jobs", group="workers", concurrency=1))
    for node in (1, 2, 3) if restarts else ():
        await until(lambda node=node: len(handled) >= 150 * node)
        virtual_cluster.nodes.kill(node, power=True)
        await asyncio.sleep(0.5)
        virtual_cluster.nodes.start(node)
    await until(lambda: len(handled) == 600, limit_s=120)
    assert segment(virtual_cluster) >= first + 2
    assert len([message async for message in mq.replay("events")]) == events


async def test_results_are_stored_after_dead_records_have_filled_a_segment(virtual_cluster):
    mq = await connect_with_topics(virtual_cluster)
    await mq.topics.create("reports", queues=True, keyless=True, partitions=1, results="1h")
    job = await mq.submit("reports", b"first")
    await fill_up(mq)
    first = segment(virtual_cluster)
    while segment(virtual_cluster) < first + 2:
        await write_dead_records(mq, 10)

    async def handle(_):
        return b"done"

    run_worker(mq.run(handle, "reports", group="workers", results=True))
    assert await job.result(timeout="30s") == b"done"


@pytest.mark.parametrize("dead_records", [0, 40, 80])
async def test_deleting_a_tenth_of_every_segment_frees_it(virtual_cluster, dead_records):
    mq = await connect_with_topics(virtual_cluster)
    await mq.topics.create("debug", partitions=1)
    await mq.topics.create("jobs.dead.workers", partitions=1)
    await fill(lambda number: mq.publish("events" if number % 10 else "debug", JOB[:KIB]))
    await fill_up(mq)
    await write_dead_records(mq, dead_records)
    deleted = (await mq.topics.offsets("debug"))[0]
    await mq.topics.delete("debug")
    await asyncio.sleep(20)
    assert await fill_up(mq) >= deleted // 2


@pytest.mark.parametrize("size", [KIB // 2, 3 * KIB, 7 * KIB])
async def test_rewriting_ends_when_nothing_is_dead(virtual_cluster, size):
    mq = await connect_with_topics(virtual_cluster)
    await fill_up(mq, value=(2 * JOB)[:size])
    await asyncio.sleep(10)
    before = rewritten(virtual_cluster)
    await asyncio.sleep(30)
    assert rewritten(virtual_cluster) == before


async def test_disk_without_space_for_a_spare_still_drains(virtual_cluster):
    mq = await connect(virtual_cluster, segments=2)
    await mq.topics.create("jobs", **SETTLED)
    stored = await fill(lambda _: mq.publish("jobs", JOB))
    handled = set()

    async def handle(job):
        handled.add(job.offset)
        if job.offset == 0:
            raise ValueError("a poison message")

    run_worker(mq.run(handle, "jobs", group="workers", attempts=1))
    await until(lambda: len(handled) == stored > 5 and has_space(virtual_cluster))
    await asyncio.sleep(5)
    assert await mq.topics.offsets("jobs.dead.workers") == {0: 1}


async def test_rewriting_of_large_values_ends_on_a_disk_with_little_space(virtual_cluster):
    mq = await connect_with_topics(virtual_cluster)
    await fill_up(mq, value=(4 * JOB)[:13_000])
    for computer in virtual_cluster.nodes.computers.values():
        computer.disk.segments_max += 1
    await asyncio.sleep(10)
    before = rewritten(virtual_cluster)
    await asyncio.sleep(20)
    assert rewritten(virtual_cluster) == before
    assert has_space(virtual_cluster)


async def test_deleting_one_large_value_of_each_segment_frees_it(virtual_cluster):
    mq = await connect(virtual_cluster, segments=12)
    await mq.topics.create("events", partitions=1)
    await mq.topics.create("debug", partitions=1)
    value = (2 * JOB)[:8000]
    await fill(lambda number: mq.publish("events" if number % 7 else "debug", value))
    await fill_up(mq, value=value)
    await mq.topics.delete("debug")
    await asyncio.sleep(20)
    assert await fill_up(mq, value=value) >= 4


async def test_disk_that_filled_without_a_spare_stores_dead_letters(virtual_cluster, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Journal, "segments_lacking", lambda journal, _: max(0, 1 - journal.segments_ahead))
        mq = await connect(virtual_cluster, segments=6)
        await mq.topics.create("jobs", **{**SETTLED, "keyless": False})
        stored = await fill(lambda _: mq.publish("jobs", JOB[:KIB], key="one"))
    for node in (1, 2, 3):
        virtual_cluster.nodes.kill(node)
        virtual_cluster.nodes.start(node)
        await asyncio.sleep(3)
    handled = set()

    async def handle(job):
        handled.add(job.offset)
        if job.offset in (0, 10, 20):
            raise ValueError("a poison message")

    run_worker(mq.run(handle, "jobs", group="workers", attempts=1))
    await until(lambda: len(handled) == stored and has_space(virtual_cluster))


@pytest.mark.virtual_cluster(nodes=3, groups=2, segment_bytes=256 * KIB, snapshot_segments=1)
async def test_due_timers_leave_space_for_results(virtual_cluster):
    mq = await connect_with_topics(virtual_cluster)
    await mq.topics.create("reports", queues=True, keyless=True, partitions=1, results="1h")
    job = await mq.submit("reports", b"first")
    for number in range(40):
        await mq.publish("jobs", JOB, delay=100 + number / 4)
        await asyncio.gather(*[mq.publish("events", JOB) for _ in range(4)])
    await fill_up(mq, value=JOB)
    await asyncio.sleep(120)
    assert 0 < (await mq.topics.offsets("jobs"))[0] < 40

    async def handle(_):
        return b"done"

    run_worker(mq.run(handle, "reports", group="workers", results=True))
    assert await job.result(timeout="30s") == b"done"


@pytest.mark.virtual_cluster(nodes=1, groups=1, segment_bytes=256 * KIB, snapshot_segments=1)
@pytest.mark.parametrize("while_renewing", [False, True], ids=["idle", "renewing"])
async def test_restarts_give_results_no_further_part_of_the_reserve(virtual_cluster, monkeypatch, while_renewing):
    mq = await connect_with_topics(virtual_cluster)
    await mq.topics.create("debug", partitions=1)
    await mq.topics.create("reports", queues=True, keyless=True, partitions=1, results="1h")
    for _ in range(60):
        await mq.submit("reports", b"make one")
    await fill(lambda number: mq.publish("events" if number % 3 else "debug", JOB))
    await fill_up(mq, value=JOB)

    async def handle(_):
        await asyncio.sleep(0.05)  # the small segments would fill faster than they are created
        return 2 * JOB

    run_worker(mq.run(handle, "reports", group="workers", results=True, concurrency=1, attempts=100))
    await asyncio.sleep(20)
    waiting = (await mq.groups.describe("workers")).lag
    with monkeypatch.context() as slow_disk:
        if while_renewing:
            slow_disk.setattr(RewritePlan, "choose", lambda *_: 0)
            first = segment(virtual_cluster)
            while segment(virtual_cluster) == first:
                await write_dead_records(mq, 10)
        for _ in range(3):
            virtual_cluster.outage(0.5)
            await asyncio.sleep(20)
            assert nodes(virtual_cluster)[0].disk_space.admitted < SpaceUse.RESULT
    assert (await mq.groups.describe("workers")).lag == waiting > 0
    await mq.topics.delete("debug")
    await until(lambda: has_space(virtual_cluster))
