"""The feeds through which a mirror reads the job state of a cluster."""

import asyncio
import random

import pytest

import corgi
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import (
    CopiedSchedule,
    CopiedTimer,
    GroupControls,
    KeyedDedupRows,
    Progress,
    Reclaimed,
)
from corgi.base.records import read_batch
from corgi.broker.messages import job_reads
from corgi.client.transport.requests import info_of
from corgi.mirror.job_feed import JobFeed
from waiting import eventually

pytestmark = pytest.mark.long


NEVER = "0 0 29 2 *"


class Reader:
    """A feed of one topic's only partition."""

    def __init__(self, mq, info):
        self.feed = JobFeed(mq._shell, info.groups[0])
        self.group = info.groups[0]
        self.places = [(info.topic, 0)]
        self.pages = []

    def pages_of(self, *, fresh=False, confirm=True):
        return self.feed.read(self.places, self.places if fresh else [], confirm=confirm)

    async def read(self, **options):
        self.pages = [page async for page in self.pages_of(**options)]
        return [item for page in self.pages for _, _, item in page.changes]


async def reader_of(mq, topic="jobs", **settings):
    await mq.topics.create(topic, partitions=1, queues=True, keyless=True, exist_ok=True, **settings)
    return Reader(mq, await info_of(mq._shell, topic))


def values(items):
    return [read_batch(item.batch)[0].value for item in items if isinstance(item, CopiedTimer) and item.batch]


def leader_of(cluster, group):
    nodes = [process.node for process in map(cluster.nodes.process_of, cluster.nodes.members) if process]
    return next(node for node in nodes if node.groups[group].replica.leading)


async def test_feed_returns_each_change_once(mq):
    reader = await reader_of(mq)
    assert await reader.read(fresh=True) == []
    timer = await mq.publish("jobs", b"later", delay="1h", dedup_id="a")
    await mq.schedules.put("tick", "jobs", b"tick", cron=NEVER)
    await mq.groups.create("g", "jobs")
    await mq.queues.pause("jobs", group="g")
    kinds = {type(item) for item in await reader.read()}
    assert kinds >= {CopiedTimer, CopiedSchedule, KeyedDedupRows, GroupControls}
    assert await reader.read() == []
    await timer.cancel()
    await mq.schedules.delete("tick", "jobs")
    await mq.groups.delete("g")
    deletions = [GroupControls("g", None), CopiedTimer(bytes.fromhex(timer.id.rpartition("/")[2]), False)]
    assert await reader.read() == [*deletions, CopiedSchedule("tick")]


async def test_other_topics_of_the_paxos_group_are_left_out(mq):
    reader = await reader_of(mq)
    await mq.topics.create("other", partitions=1, queues=True, keyless=True, colocate_with="jobs")
    await reader.read(fresh=True)
    await mq.publish("other", b"secret", delay="1h", dedup_id="a")
    await mq.schedules.put("tick", "other", b"secret", cron=NEVER)
    await mq.groups.create("g", "other")
    await mq.queues.pause("other", group="g")
    assert await reader.read() == []
    assert await reader.read(fresh=True) == []


async def test_timers_come_in_firing_order_over_several_pages(mq, monkeypatch):
    monkeypatch.setattr(job_reads, "PAGE_WEIGHT", 7)
    reader, chance = await reader_of(mq), random.Random(1)
    hours = [chance.randint(1, 5) for _ in range(60)]
    for number, hour in enumerate(hours):
        await mq.publish("jobs", b"%d" % number, deliver_at=2**41 + hour * 3_600_000)
    expected = [b"%d" % number for number in sorted(range(60), key=hours.__getitem__)]
    assert values(await reader.read(fresh=True)) == expected
    assert len(reader.pages) == 9


async def test_timer_that_fires_between_two_pages_is_within_the_last_end(mq, monkeypatch):
    monkeypatch.setattr(job_reads, "PAGE_WEIGHT", 1)
    reader = await reader_of(mq)
    for delay in (10, 11, 3_600):
        await mq.publish("jobs", b"%d" % delay, delay=delay)
    pages = reader.pages_of(fresh=True)
    first = await anext(pages)
    await asyncio.sleep(20)
    rest = [page async for page in pages]
    assert values(item for page in (first, *rest) for _, _, item in page.changes) == [b"10", b"3600"]
    assert (first.ends, rest[-1].ends) == ((0,), (2,))


async def test_token_is_valid_once_and_for_one_connection(mq, virtual_cluster):
    reader = await reader_of(mq)
    await reader.read(fresh=True)
    token = reader.feed._token
    async with corgi.connect(virtual_cluster.servers) as other:
        stranger = await reader_of(other)
        stranger.feed._token = token
        await stranger.read()
    await reader.read()
    first = reader.pages[0]
    reader.feed._token = token
    await reader.read()
    assert [page.restarted for page in (stranger.pages[0], first, reader.pages[0])] == [True, False, True]


async def test_idle_and_surplus_feeds_are_dropped(mq, monkeypatch):
    monkeypatch.setattr(job_reads, "FEEDS_MAX", 3)
    readers = [await reader_of(mq) for _ in range(4)]
    for reader in (*readers, readers[3], readers[0]):
        await reader.read()
    assert (readers[3].pages[0].restarted, readers[0].pages[0].restarted) == (False, True)
    await asyncio.sleep(job_reads.IDLE_S + 1)
    await readers[0].read()
    assert readers[0].pages[0].restarted


async def test_only_a_confirmed_read_needs_a_barrier(mq, virtual_cluster):
    reader = await reader_of(mq)
    await reader.read(fresh=True)
    await asyncio.sleep(5)
    counters = leader_of(virtual_cluster, reader.group).counters
    before = counters["read_questions"]
    for _ in range(5):
        await reader.read(confirm=False)
    assert counters["read_questions"] == before
    await reader.read(confirm=True)
    assert counters["read_questions"] == before + 1


@pytest.mark.virtual_cluster(nodes=3, tail_bytes_max=2_000)
async def test_new_leader_restarts_the_feed_and_reads_timers_from_its_disk(mq, virtual_cluster):
    reader = await reader_of(mq)
    for number in range(30):
        await mq.publish("jobs", b"%03d" % number + bytes(200), delay=3_600 + number)
    expected = values(await reader.read(fresh=True))
    virtual_cluster.nodes.kill(leader_of(virtual_cluster, reader.group).options.node)
    assert await reader.read() == []
    assert reader.pages[0].restarted
    assert values(await reader.read(fresh=True)) == expected
    assert len(expected) == 30


async def test_deduplication_ids_carry_their_remaining_window(mq):
    reader = await reader_of(mq)
    await mq.publish("jobs", b"short", dedup_id="a", dedup_for="5s")
    receipt = await mq.publish("jobs", b"long", dedup_id="b", dedup_for="100s")
    await asyncio.sleep(30)
    [item] = await reader.read(fresh=True)
    ended, (left_ms, stored_ms, offset) = sorted(row[2:] for row in job_state.DEDUP_ID.iter_unpack(item.rows))
    assert ended[0] <= 0, "an ID that has ended, or was freed, ends on the standby too"
    assert (round(left_ms, -4), stored_ms, offset) == (70_000, receipt.timestamp, 1)


async def test_cleanup_is_reported_after_the_settlements(mq):
    reader = await reader_of(mq, cleanup="settled", cleanup_groups=["g"])
    assert await reader.read(fresh=True) == [Reclaimed(0, 0)]
    for _ in range(3):
        await mq.publish("jobs", b"job")
    async with mq.receiver("jobs", group="g", prefetch=1) as receiver:
        for _ in range(2):
            await (await receiver.receive(1))[0].ack()

    async def is_trimmed():
        return (await mq.topics.offsets("jobs", "earliest"))[0] == 2

    await eventually(is_trimmed)
    items = await reader.read()
    assert Progress("g", 0, 2, None) in items
    assert items[-1] == Reclaimed(0, 2)


async def test_deleted_partition_has_no_end_and_no_deletions(mq):
    reader = await reader_of(mq)
    await mq.groups.create("g", "jobs")
    await mq.queues.pause("jobs", group="g")
    await reader.read(fresh=True)
    await mq.topics.delete("jobs")
    await asyncio.sleep(5)
    assert await reader.read() == []
    assert reader.pages[0].ends == (-1,)


async def test_paxos_group_0_reports_changes_of_topics(mq):
    feed, versions = JobFeed(mq._shell, 0), []
    for name in ("a", "a", "b"):
        await mq.topics.create(name, exist_ok=True)
        versions += [page.topics_version async for page in feed.read([], [], confirm=True)]
    assert versions[0] == versions[1] < versions[2]
