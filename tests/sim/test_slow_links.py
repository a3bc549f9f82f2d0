"""The SDK against nodes whose links carry 1 MB/s: catching up, stop checks, forwarding and backpressure."""

import asyncio
from math import inf

import pytest

import corgi
from corgi.broker.node.probes import unready_reasons, unsafe_to_stop_reasons
from corgi.lab.sim.network import Defect
from waiting import eventually

pytestmark = pytest.mark.long

MB = 1_000_000
VALUE = bytes(100_000)


def limit(cluster, *nodes):
    for node in nodes:
        for other in set(cluster.nodes.members) - {node}:
            cluster.nodes.network.defects[node, other] = Defect(bytes_per_s=MB, delay_s=0.02)
            cluster.nodes.network.defects[other, node] = Defect(bytes_per_s=MB, delay_s=0.02)


def node_of(cluster, number):
    return cluster.nodes.process_of(number).node


def counted(cluster, name):
    return sum(node_of(cluster, number).counters.get(name, 0) for number in cluster.nodes.up())


async def publish(mq, count, partitions=4):
    messages = [corgi.Message(value=VALUE, partition=number % partitions) for number in range(count)]
    (await mq.publish_many("bulk", messages)).raise_first()


async def miss(cluster, mq, count):
    """Stop node 3, and publish without it. Return the bytes that links have delivered so far."""
    await mq.topics.create("bulk", partitions=4)
    cluster.nodes.kill(3)
    await publish(mq, count)
    await asyncio.sleep(0.5)
    limit(cluster, 3)
    return cluster.nodes.network.delivered_bytes


@pytest.mark.virtual_cluster(nodes=3, segment_bytes=16 * MB)
async def test_restarted_node_gets_its_backlog_once_and_blocks_the_next_stop(virtual_cluster):
    cluster = virtual_cluster
    async with corgi.connect(cluster.servers) as mq:
        before = await miss(cluster, mq, 120)
        cluster.nodes.start(3)
        for _ in range(100):
            await asyncio.sleep(0.02)
            assert unsafe_to_stop_reasons(node_of(cluster, 2))
            assert unready_reasons(node_of(cluster, 3))
        assert "node 3 is catching up" in (await mq.nodes.safe_to_stop(2)).reasons[0]
        report = await mq.health()
        assert "node-lagging" in [finding["code"] for finding in report["findings"]]
        assert 7 * MB < report["nodes"][2]["lag_bytes"] < 12.1 * MB
        assert 3 < report["nodes"][2]["lag_s"] < 20
        await eventually(cluster.nodes.replicas_equal)
        assert cluster.nodes.network.delivered_bytes - before < 1.05 * 120 * len(VALUE)
        await eventually(lambda: not unsafe_to_stop_reasons(node_of(cluster, 2)))
        assert await mq.nodes.safe_to_stop(2)


@pytest.mark.virtual_cluster(nodes=3, segment_bytes=16 * MB)
@pytest.mark.parametrize("ending", ["kill", "stop"])
async def test_lagging_node_is_not_the_next_leader(virtual_cluster, ending):
    cluster = virtual_cluster
    async with corgi.connect(cluster.servers) as mq:
        await miss(cluster, mq, 160)
        cluster.nodes.start(3)
        await asyncio.sleep(2.5)
        getattr(cluster.nodes, ending)(2)
        began = cluster.now
        await asyncio.gather(*[mq.publish("bulk", b"small", partition=number) for number in range(4)])
        assert cluster.now - began < 3
        assert not any(group.replica.leading for group in node_of(cluster, 3).groups)


@pytest.mark.virtual_cluster(nodes=3, far_slots=4, snapshot_segments=1)
async def test_snapshot_and_backfill_cross_a_slow_link_once(virtual_cluster):
    cluster = virtual_cluster
    async with corgi.connect(cluster.servers) as mq:
        await miss(cluster, mq, 0)
        for _ in range(100):
            await publish(mq, 1)
        await asyncio.sleep(2)
        before = cluster.nodes.network.delivered_bytes
        cluster.nodes.start(3)
        await eventually(lambda: not unready_reasons(node_of(cluster, 3)))
        assert counted(cluster, "snapshot_installs")
        assert counted(cluster, "repaired_bytes") > MB
        assert cluster.nodes.network.delivered_bytes - before < 1.1 * 100 * len(VALUE)


@pytest.mark.virtual_cluster(nodes=3)
async def test_forwards_are_sent_once(virtual_cluster):
    cluster = virtual_cluster
    async with corgi.connect(cluster.servers) as mq:
        await mq.topics.create("bulk", partitions=1)
        [partition] = (await mq.topics.describe("bulk")).partitions
    cluster._connections.unreachable.update(set(cluster.nodes.members) - {partition.leader % 3 + 1})
    async with corgi.connect(cluster.servers) as mq:
        limit(cluster, 1, 2, 3)
        before = cluster.nodes.network.delivered_bytes
        await publish(mq, 60, partitions=1)
        await eventually(cluster.nodes.replicas_equal)
    assert counted(cluster, "forwarded")
    assert counted(cluster, "resubmitted") == counted(cluster, "retransmits") == 0
    assert cluster.nodes.network.delivered_bytes - before < 1.05 * 3 * 60 * len(VALUE)


@pytest.mark.virtual_cluster(nodes=3)
async def test_refused_publishers_keep_their_order_through_a_failover(virtual_cluster):
    cluster = virtual_cluster

    async def publish_numbers(name):
        async with corgi.connect(cluster.servers, publish_timeout="100s") as mq:
            messages = [corgi.Message(key=name, value=bytes([number]) + VALUE) for number in range(25)]
            (await mq.publish_many("bulk", messages)).raise_first()

    async with corgi.connect(cluster.servers) as mq:
        await mq.topics.create("bulk", partitions=1)
        [partition] = (await mq.topics.describe("bulk")).partitions
        limit(cluster, 1, 2, 3)
        publishers = asyncio.gather(*[publish_numbers(name) for name in "abcdef"])
        await eventually(lambda: counted(cluster, "backpressure_batches") > 10)
        cluster.nodes.kill(partition.leader)
        await publishers
        stored = [(message.key, message.value[0]) async for message in mq.replay("bulk")]
    assert sorted(stored, key=lambda one: one[0]) == [(bytes([name]), n) for name in b"abcdef" for n in range(25)]


@pytest.mark.virtual_cluster(nodes=1)
async def test_refused_publisher_repeats_one_batch_and_not_its_window(virtual_cluster):
    node = node_of(virtual_cluster, 1)
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("bulk", partitions=1)
        for group in node.groups:
            group.backlog.limited_until = inf
            group.backlog.admits = lambda *_: False
        publishing = asyncio.create_task(publish(mq, 30, partitions=1))
        await asyncio.sleep(5)
        produces = node.services.produces.counters
        batches, refusals = produces.batches, node.counters["backpressure_batches"]
        await asyncio.sleep(5)
        assert produces.batches - batches == node.counters["backpressure_batches"] - refusals > 0
        for group in node.groups:
            group.backlog.limited_until = 0.0
            del group.backlog.admits
        await publishing
        assert (await mq.topics.describe("bulk")).partitions[0].end == 30


@pytest.mark.virtual_cluster(nodes=3, segment_bytes=16 * MB)
@pytest.mark.parametrize("cut_s", [0.1, 3])
async def test_node_that_was_cut_off_blocks_the_next_stop(virtual_cluster, cut_s):
    cluster = virtual_cluster
    async with corgi.connect(cluster.servers) as mq:
        await mq.topics.create("bulk", partitions=4)
        await publish(mq, 20)
        cluster.cut_off(3)
        await publish(mq, 60)
        await asyncio.sleep(cut_s)
        limit(cluster, 3)
        cluster.heal()
        for _ in range(100):
            await asyncio.sleep(0.02)
            assert unsafe_to_stop_reasons(node_of(cluster, 2))
            assert not unready_reasons(node_of(cluster, 1))
        await eventually(lambda: not unsafe_to_stop_reasons(node_of(cluster, 2)))


@pytest.mark.virtual_cluster(nodes=3, segment_bytes=16 * MB, flight_bytes_max=64 * 1024)
async def test_follower_that_keeps_up_is_not_judged_by_an_idle_link(virtual_cluster):
    """The link between the followers never leaves its initial rate, which is 64 times lower here than usual."""
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("bulk", partitions=1)
        publishes = []
        for _ in range(100):
            publishes.append(asyncio.create_task(publish(mq, 1, partitions=1)))
            await asyncio.sleep(0.015)
            assert not any(unready_reasons(node_of(virtual_cluster, number)) for number in (1, 2, 3))
        await asyncio.gather(*publishes)


@pytest.mark.virtual_cluster(nodes=3, far_slots=4, snapshot_segments=1, tail_bytes_max=64 * 1024)
async def test_backfill_leaves_a_peer_whose_disk_hangs(virtual_cluster):
    cluster = virtual_cluster
    async with corgi.connect(cluster.servers) as mq:
        await miss(cluster, mq, 0)
        for _ in range(50):
            await publish(mq, 1)
        await asyncio.sleep(2)
        cluster.nodes.start(3)
        node = node_of(cluster, 3)
        asking = node.storage.repairs._asking
        for _ in range(1000):
            await asyncio.sleep(0.005)
            if asking:
                break
        cluster.nodes.computers[next(iter(asking.values())).asked].disk.stuck_until = cluster.now + 60
        await asyncio.gather(*[mq.publish("bulk", b"small", partition=number) for number in range(4)])
        await asyncio.sleep(20)
        assert not node.recovery.backfill.lacking()


@pytest.mark.virtual_cluster(nodes=4, founders=3)
async def test_node_without_replicas_keeps_its_slow_links_if_it_has_no_better_one(virtual_cluster):
    cluster = virtual_cluster
    async with corgi.connect(cluster.servers) as mq:
        await mq.topics.create("bulk", partitions=1)
    cluster._connections.unreachable.update({1, 2, 3})
    async with corgi.connect(cluster.servers) as mq:
        limit(cluster, 4)
        await publish(mq, 50, partitions=1)
    assert counted(cluster, "forwarded")
    assert counted(cluster, "resubmitted") == 0


@pytest.mark.virtual_cluster(nodes=3)
async def test_overloading_publisher_still_gets_acknowledgements(virtual_cluster):
    cluster = virtual_cluster
    async with corgi.connect(cluster.servers, publish_timeout="6s") as mq:
        await mq.topics.create("bulk", partitions=1)
        limit(cluster, 1, 2, 3)
        publishes = []
        for _ in range(24 * 40):
            publishes.append(asyncio.ensure_future(mq.publish("bulk", VALUE[:60_000])))
            await asyncio.sleep(1 / 40)
        outcomes = await asyncio.gather(*publishes, return_exceptions=True)
        stored = sum(partition.end for partition in (await mq.topics.describe("bulk")).partitions)
    acknowledged = sum(not isinstance(outcome, corgi.CorgiError) for outcome in outcomes)
    assert len(outcomes) > stored >= acknowledged > 0.8 * stored


@pytest.mark.virtual_cluster(nodes=3, chunking_bytes=MB // 2, chunking_after_s=1.0)
async def test_chunks_take_a_small_share_of_a_slow_link(virtual_cluster):
    cluster = virtual_cluster
    async with corgi.connect(cluster.servers) as mq:
        await mq.topics.create("bulk", partitions=1)
        for _ in range(100):
            await mq.publish("bulk", VALUE[:40_000])
        limit(cluster, 1, 2, 3)
        await asyncio.sleep(15)
    assert 0 < counted(cluster, "chunk_bytes") < 0.1 * 15 * MB


@pytest.mark.virtual_cluster(nodes=3, segment_bytes=16 * MB)
async def test_status_reports_overload_of_all_links_while_it_lasts(virtual_cluster):
    async def codes():
        return [finding["code"] for finding in (await watcher.health())["findings"]]

    cluster = virtual_cluster
    async with corgi.connect(cluster.servers, publish_timeout="120s") as mq, corgi.connect(cluster.servers) as watcher:
        await mq.topics.create("bulk", partitions=4)
        limit(cluster, 1, 2, 3)
        publishing = asyncio.create_task(publish(mq, 300))
        await eventually(lambda: counted(cluster, "backpressure_batches"))
        assert "publishing-throttled" in await codes()
        await publishing
        await asyncio.sleep(20)
        assert not await codes()
