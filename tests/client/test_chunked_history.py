"""What clients see of a history is the same before and after its batches are merged into chunks."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime

import pytest

import corgi
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.topics import chunk_pass
from waiting import eventually

pytestmark = pytest.mark.long


CHUNK_BYTES = 3_000
MESSAGES = 150


def nodes(cluster):
    return [process.node for process in map(cluster.nodes.process_of, cluster.nodes.members) if process]


def allow_chunks(cluster):
    cluster.nodes.options = replace(cluster.nodes.options, chunking_bytes=CHUNK_BYTES)
    for node in nodes(cluster):
        node.options = replace(node.options, chunking_bytes=CHUNK_BYTES)


def logs(cluster, topic):
    """Return the topic's only partition on each node."""
    keys = [(node, (node.meta.topics.by_name[topic].topic, 0)) for node in nodes(cluster)]
    return [
        group.machine.partitions[key] for node, key in keys for group in node.groups if key in group.machine.partitions
    ]


async def merged(cluster, *topics):
    """Wait until most of the topics' batches are in chunks."""

    def is_merged(log):
        return (
            sum(entry.records for entry in map(log.entry, range(log.count)) if entry.chunk) > (log.end - log.start) / 2
        )

    allow_chunks(cluster)
    await eventually(lambda: all(is_merged(log) for topic in topics for log in logs(cluster, topic)))
    await asyncio.sleep(3)


async def publish_singly(mq, topic, count=MESSAGES, keys=7, pause_s=0.0):
    for number in range(count):
        await mq.publish(topic, b"%d" % number, key=f"k{number % keys}", headers={"n": b"<%d>" % number})
        await asyncio.sleep(pause_s)


async def stored(mq, topic, start="earliest", **options):
    return [(one.offset, one.key, one.value, one.timestamp) async for one in mq.replay(topic, start, **options)]


async def start_of(mq, topic):
    return (await mq.topics.offsets(topic, "earliest"))[0]


def events(traces):
    return [(trace.message.offset, trace.events) for trace in traces]


@pytest.fixture
def mq(virtual_cluster):
    async def connect():
        return await corgi.connect(virtual_cluster.servers)

    return virtual_cluster.run(connect())


@pytest.mark.virtual_cluster(nodes=3)
async def test_reads_seeks_and_searches_stay_the_same_through_a_failover(mq, virtual_cluster):
    await mq.topics.create("plain", partitions=1)
    await publish_singly(mq, "plain", pause_s=0.004)
    messages = await stored(mq, "plain")
    times = [datetime.fromtimestamp(timestamp / 1000, UTC) for *_, timestamp in messages[::13]]

    async def observe():
        return (
            await stored(mq, "plain"),
            await stored(mq, "plain", {0: 37}),
            [await mq.topics.offsets("plain", time) for time in times],
            [one.offset for one in (await mq.search("plain", key="k3", limit=1000)).items],
            events(await mq.trace("plain", key="k2", since=times[2], until=times[8])),
            events(await mq.trace("plain", header=("n", "<41>"), since=times[0])),
            events(await mq.trace("plain", at=(0, 20))),
        )

    before = await observe()
    assert all(before)
    await merged(virtual_cluster, "plain")
    assert await observe() == before
    for number in virtual_cluster.nodes.members:
        virtual_cluster.nodes.kill(number)
        assert await observe() == before
        virtual_cluster.nodes.start(number)
        await asyncio.sleep(3)


async def test_subscriber_in_the_middle_of_a_conversion_misses_nothing(mq, virtual_cluster):
    await mq.topics.create("plain", partitions=1)
    await publish_singly(mq, "plain")
    received = []
    async for message in mq.subscribe("plain", start="earliest", prefetch_bytes=200):
        received.append(message.offset)
        if message.offset == 20:
            await merged(virtual_cluster, "plain")
        if message.offset == MESSAGES - 1:
            break
    assert received == list(range(MESSAGES))


async def test_traces_keep_the_links_between_messages_and_results(mq, virtual_cluster):
    await mq.topics.create("in", partitions=1)
    await mq.topics.create("out", partitions=1, colocate_with="in")

    async def double(message):
        return [("out", message.value * 2, message.key)]

    worker = asyncio.create_task(mq.run(double, "in", group="g", semantics="exactly_once", start="earliest"))
    await publish_singly(mq, "in", pause_s=0.2)
    await asyncio.sleep(2)
    worker.cancel()
    await asyncio.wait([worker])

    async def observe():
        return [events(await mq.trace(topic, at=(0, offset))) for topic in ("in", "out") for offset in (0, 30, 77)]

    before = await observe()
    assert "made" in repr(before)
    await merged(virtual_cluster, "in", "out")
    assert await observe() == before


async def test_trim_and_retention_cut_inside_a_chunk(mq, virtual_cluster):
    await mq.topics.create("plain", partitions=1)
    await publish_singly(mq, "plain", pause_s=1.0)
    [log] = logs(virtual_cluster, "plain")
    lengths, messages = list(log.lengths(0, log.count)), await stored(mq, "plain")
    await merged(virtual_cluster, "plain")
    await mq.topics.trim("plain", {0: 5})
    assert await stored(mq, "plain") == messages[5:]

    await mq.topics.alter("plain", retention_bytes=sum(lengths[47:]))
    await asyncio.sleep(3)
    assert await stored(mq, "plain") == messages[47:]

    age_ms = int(virtual_cluster.wall() * 1000) - messages[70][-1]
    await mq.topics.alter("plain", retention_ms=age_ms)
    await asyncio.sleep(5.5)
    assert 74 <= await start_of(mq, "plain") <= 76
    assert log.entry(0).chunk


async def test_compaction_rewrites_chunks(mq, virtual_cluster):
    await mq.topics.create("table", partitions=1)
    await publish_singly(mq, "table", keys=100)
    await mq.publish("table", None, key="k60")
    await mq.publish("table", b"last", key="last")
    messages, trace = await stored(mq, "table"), events(await mq.trace("table", at=(0, 70)))
    await merged(virtual_cluster, "table")
    await mq.topics.alter("table", cleanup="compact", delete_retention_ms=2_000)
    expected = [one for one in messages[50:] if one[1] != b"k60"]

    async def is_compacted():
        return await stored(mq, "table") == expected

    await eventually(is_compacted)
    assert events(await mq.trace("table", at=(0, 70))) == trace
    assert (await mq.get("table", "k70")).value == b"70"
    assert await mq.get("table", "k60") is None
    assert await stored(mq, "table", {0: 60}) == [one for one in expected if one[0] > 60]


async def test_queues_are_read_worked_off_and_dead_lettered_from_chunks(mq, virtual_cluster):
    await mq.topics.create("jobs", partitions=1, queues=True)
    await publish_singly(mq, "jobs")
    await merged(virtual_cluster, "jobs")
    virtual_cluster.nodes.kill(1)
    virtual_cluster.nodes.start(1)
    assert [one.offset for one in await mq.history("jobs", "k3")] == list(range(3, MESSAGES, 7))
    assert [one.offset for one in await mq.queues.peek("jobs", "k4", group="g", limit=3)] == [4, 11, 18]
    handled, stop = [], asyncio.Event()

    async def handle(message):
        handled.append((message.key, int(message.value)))
        if len(handled) == MESSAGES:
            stop.set()
        if message.offset == 40:
            raise ValueError

    await mq.run(handle, "jobs", group="g", attempts=1, stop=stop)
    assert sorted(handled, key=lambda one: one[0]) == sorted((b"k%d" % (n % 7), n) for n in range(MESSAGES))
    assert [one[2] for one in await stored(mq, "jobs.dead.g")] == [b"40"]


async def test_settled_jobs_leave_their_chunks(mq, virtual_cluster):
    await mq.topics.create("jobs", partitions=1, queues=True, cleanup="settled", cleanup_groups="g")
    await publish_singly(mq, "jobs")
    await merged(virtual_cluster, "jobs")
    await mq.queues.pause("jobs", group="g", key="k0")

    async def handle(_message):
        pass

    worker = asyncio.create_task(mq.run(handle, "jobs", group="g"))

    async def only_the_paused_queue_is_left():
        return [one[0] for one in await stored(mq, "jobs")][:-1] == list(range(0, MESSAGES - 1, 7))

    await eventually(only_the_paused_queue_is_left)
    await mq.queues.resume("jobs", group="g", key="k0")
    [log] = logs(virtual_cluster, "jobs")
    await eventually(lambda: log.start == MESSAGES)
    worker.cancel()


@pytest.mark.virtual_cluster(
    nodes=3, segment_bytes=32 * 1024, value_bytes_max=4096, tail_bytes_max=4096, rewrite_below=0.6
)
async def test_old_values_are_freed_and_a_wiped_node_copies_only_chunks(mq, virtual_cluster):
    allow_chunks(virtual_cluster)
    await mq.topics.create("plain", partitions=1)
    await publish_singly(mq, "plain", 1500)
    messages = await stored(mq, "plain")
    await merged(virtual_cluster, "plain")
    for node in nodes(virtual_cluster):
        assert sum(group.slots.live_values for group in node.groups) < 150
    virtual_cluster.nodes.kill(3)
    virtual_cluster.nodes.wipe(3)
    virtual_cluster.nodes.start(3)
    await asyncio.sleep(10)
    virtual_cluster.nodes.kill(1)
    assert nodes(virtual_cluster)[-1].values.missing_count == 0
    assert await stored(mq, "plain") == messages


@pytest.mark.virtual_cluster(nodes=3, tail_bytes_max=0)
async def test_damaged_chunk_is_fetched_from_a_peer(mq, virtual_cluster):
    await mq.topics.create("plain", partitions=1)
    await publish_singly(mq, "plain")
    messages = await stored(mq, "plain")
    await merged(virtual_cluster, "plain")
    entry = logs(virtual_cluster, "plain")[0].entry(1)
    number = nodes(virtual_cluster)[0].meta.topics.group_of(logs(virtual_cluster, "plain")[0].topic, 0)
    [leader] = [node for node in nodes(virtual_cluster) if node.groups[number].replica.leading]
    disk = virtual_cluster.nodes.computers[leader.options.node].disk
    segment, at = divmod(leader.groups[number].slots.position(entry.slot) + entry.at + 100, disk.segment_bytes)
    disk.segments[segment][at] ^= 1
    disk.damaged = True
    assert await stored(mq, "plain") == messages
    await eventually(lambda: leader.counters.get("repaired_values"))


@pytest.mark.virtual_cluster(nodes=3)
async def test_nothing_is_merged_while_a_disk_is_full(mq, virtual_cluster, monkeypatch):
    await mq.topics.create("plain", partitions=1)
    await publish_singly(mq, "plain")
    with monkeypatch.context() as patch:
        patch.setattr(DiskSpace, "is_full", lambda _self, node: node == 2)
        allow_chunks(virtual_cluster)
        await asyncio.sleep(5)
        assert [log.count for log in logs(virtual_cluster, "plain")] == [MESSAGES] * 3
    await merged(virtual_cluster, "plain")


async def test_batches_that_cannot_be_copied_stay_and_stop_nothing(mq, virtual_cluster, monkeypatch):
    await mq.topics.create("plain", partitions=1)
    await publish_singly(mq, "plain")
    messages = await stored(mq, "plain")
    [node] = nodes(virtual_cluster)
    with monkeypatch.context() as patch:
        patch.setattr(chunk_pass, "_piece", None)
        patch.setattr(node.scopes, "admit", lambda _: None)  # the simulator fails a run that reports a bug
        allow_chunks(virtual_cluster)
        await eventually(lambda: node.counters.get("chunks_given_up", 0) > 3)
        assert await stored(mq, "plain") == messages
    await merged(virtual_cluster, "plain")
