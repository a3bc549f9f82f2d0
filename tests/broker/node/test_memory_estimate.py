"""The estimate of a node's memory counts the tables that fill slowly, so that they do not look like a leak."""

import asyncio

import pytest

import corgi
from corgi.base.ids import LeaderEpoch, Offset
from corgi.broker.key_index.memtable import SORT_AFTER_SCANS, Memtable
from corgi.broker.node.memory_use import PRODUCER_NAME_BYTES, estimate, no_sizes
from corgi.core.state.metadata.producer_names import key_of


def node_of(cluster):
    return cluster.nodes.process_of(1).node


def sizes_of(cluster):
    sizes = no_sizes()
    list(estimate(node_of(cluster), sizes))
    return sizes


@pytest.mark.long
@pytest.mark.virtual_cluster(chunking_bytes=4_000, chunking_batches_min=8)
async def test_directories_that_retention_has_read_count_as_a_cache(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("events", partitions=1, retention_ms=120_000)
    for _ in range(150):
        await mq.publish("events", bytes(100))
        await asyncio.sleep(1)
    boundaries = node_of(virtual_cluster).services.boundaries
    assert boundaries.cached_bytes > 0
    before = sizes_of(virtual_cluster)["value_caches"]
    cached, boundaries.cached_bytes = boundaries.cached_bytes, 0
    assert before - sizes_of(virtual_cluster)["value_caches"] == cached


async def test_names_of_departed_producers_count(virtual_cluster):
    before = sizes_of(virtual_cluster)["producer_names"]
    names = node_of(virtual_cluster).groups[0].machine.producer_names
    names.put((key_of(1_000_000 + number, 0), "web") for number in range(10))
    assert sizes_of(virtual_cluster)["producer_names"] - before == 10 * PRODUCER_NAME_BYTES


def test_directory_of_a_memtable_counts():
    memtable = Memtable(Offset(0), LeaderEpoch(0))
    memtable.add(range(1_000), range(1_000))
    assert memtable.memory_bytes == 16_000
    memtable.by_offset()  # this loads numpy, without which no directory is built
    for _ in range(SORT_AFTER_SCANS + 2):
        memtable.find(-1, 0, 1)
    assert memtable.memory_bytes == 24_000
