"""Messages of 10 MiB and LogAppendTime in a real cluster: failover, catch-up, spools, compaction and backups."""

import asyncio
import random
import shutil
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

import confluent_kafka as kafka
import pytest
from backup_support import RestoredCluster, succeeds

import corgi
from corgi.base.limits import MIB
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

T = TypeVar("T")
LIMIT = 10 * MIB
VALUES = [random.Random(seed).randbytes(LIMIT - 200) for seed in range(4)]
LONG_AGO = datetime(2001, 1, 1, tzinfo=UTC)
Row = tuple[int, int, int]  # offset, timestamp, and the index of the value


def run[T](cluster: ProcessCluster, work: Callable[[corgi.Corgi], Awaitable[T]]) -> T:
    async def connected() -> T:
        async with asyncio.timeout(PATIENCE_S), corgi.connect(cluster.native, publish_timeout="60s") as mq:
            return await work(mq)

    return asyncio.run(connected())


async def rows(mq: corgi.Corgi, topic: str = "large") -> list[Row]:
    return [(one.offset, one.timestamp, VALUES.index(one.value or b"")) async for one in mq.replay(topic)]


async def rows_if_exactly(mq: corgi.Corgi, count: int) -> list[Row]:
    found = await rows(mq)
    return found if len(found) == count else []


def kill_when_safe(cluster: ProcessCluster, node: int) -> None:
    run(cluster, lambda mq: eventually(lambda: mq.nodes.safe_to_stop(node)))
    cluster.kill(node)


def publish_with_kafka(cluster: ProcessCluster, value: bytes) -> tuple[int, int]:
    """Return the type and the value of the timestamp that the producer is given."""
    delivered: list[kafka.Message] = []
    producer = kafka.Producer({"bootstrap.servers": cluster.kafka, "message.max.bytes": 2 * LIMIT, "log_level": 0})
    producer.produce("large", value, b"kafka", timestamp=1, on_delivery=lambda _, message: delivered.append(message))
    assert producer.flush(PATIENCE_S) == 0
    assert delivered[0].error() is None
    return delivered[0].timestamp()


def read_with_kafka(cluster: ProcessCluster, since_ms: int) -> Row:
    consumer = kafka.Consumer({"bootstrap.servers": cluster.kafka, "group.id": "g", "log_level": 0})
    try:
        consumer.assign(consumer.offsets_for_times([kafka.TopicPartition("large", 0, since_ms)], 60))
        message = consumer.poll(PATIENCE_S)
        assert message is not None
        assert message.timestamp()[0] == kafka.TIMESTAMP_LOG_APPEND_TIME
        return message.offset() or 0, message.timestamp()[1], VALUES.index(message.value() or b"")
    finally:
        consumer.close()


@pytest.mark.campaign
def test_large_stamped_messages_survive_failover_compaction_and_a_restore(tmp_path: Path) -> None:
    async def compact(mq: corgi.Corgi) -> list[Row]:
        await mq.topics.alter("large", cleanup="compact", max_compaction_lag_ms=1)
        return await eventually(lambda: rows_if_exactly(mq, 3))

    start_ms = int(time.time() * 1000)
    with ProcessCluster(tmp_path / "source", groups=2, kafka_port=0) as cluster:
        run(cluster, lambda mq: mq.topics.create("large", max_batch_bytes=LIMIT, timestamp_type="LogAppendTime"))
        kind, first_ms = publish_with_kafka(cluster, VALUES[0])
        for node in (1, 2, 3):  # one of them leads
            kill_when_safe(cluster, node)
            key = b"a" if node < 3 else b"b"
            run(cluster, lambda mq, n=node, key=key: mq.publish("large", VALUES[n], key=key, timestamp=LONG_AGO))
            if node == 2:
                shutil.rmtree(cluster.node(node).folder)
            cluster.start_nodes([cluster.node(node)])
        stored = run(cluster, rows)
        times = [time_ms for _, time_ms, _ in stored]
        assert [(offset, value) for offset, _, value in stored] == [(i, i) for i in range(4)]
        assert (kind, first_ms) == (kafka.TIMESTAMP_LOG_APPEND_TIME, times[0])
        assert [start_ms, *times] == sorted({start_ms, *times})
        assert read_with_kafka(cluster, times[1] + 1) == stored[2]
        kept = run(cluster, compact)
        assert kept == [stored[0], *stored[2:]]
        run(cluster, lambda mq: mq.nodes.configure(retention_bytes=LIMIT))
        succeeds(tmp_path / "store", "--cluster", cluster.native, "--max-pause", 5000)
    with RestoredCluster(tmp_path / "new", tmp_path / "store", groups=2) as restored:
        run(restored, lambda mq: mq.publish("large", VALUES[1], key="c", timestamp=LONG_AGO))
        assert run(restored, lambda mq: mq.nodes.settings())["retention_bytes"] == LIMIT
        *old, new = run(restored, rows)
        assert (old, new[1] > times[-1]) == (kept, True)


@pytest.mark.campaign
def test_a_large_spooled_message_is_stamped_when_it_is_stored(tmp_path: Path) -> None:
    async def work(mq: corgi.Corgi) -> list[Row]:
        await mq.topics.create("large", max_batch_bytes=LIMIT, timestamp_type="LogAppendTime", availability="available")
        await mq.publish("large", VALUES[0])
        cluster.kill(2, 3)
        await mq.publish("large", VALUES[1], timestamp=LONG_AGO)
        await asyncio.to_thread(cluster.start_nodes, [cluster.node(2)])
        return await eventually(lambda: rows_if_exactly(mq, 2))

    with ProcessCluster(tmp_path, groups=2) as cluster:
        first, second = run(cluster, work)
    assert (first[2], second[2], second[1] >= first[1]) == (0, 1, True)
