"""Migrate the flights of January 2013 from Kafka to Corgi: python examples/migration/flights.py [--from HOST:PORT]

A producer and a slower consumer group run on the source while `corgi mirror` copies it. The mirror and a Corgi node are
killed on the way. Then the applications stop, the copy is promoted, and the same applications continue on Corgi.
Without --from, a second Corgi node plays Kafka's part.
"""

import argparse
import asyncio
import gzip
import logging
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

import corgi
from corgi.server.local import LocalCluster, LocalOptions

FLIGHTS = Path(__file__).resolve().parents[1] / "data" / "flights-2013-01.csv.gz"
TAIL_NUMBER = 11  # the column that is the key
PARTITIONS = 6
STEP = 500  # flights that are sent together

Places = dict[tuple[int, int], tuple[int, bytes]]  # the timestamp and flight at each partition and offset


class Applications:
    """A Kafka producer and consumer, which know nothing about the migration."""

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self.sent: Places = {}
        self.handled: list[tuple[int, int]] = []

    async def produce(self, servers: str, flights: list[bytes]) -> None:
        async with AIOKafkaProducer(
            bootstrap_servers=servers, enable_idempotence=True, compression_type="gzip"
        ) as kafka:
            for at in range(0, len(flights), STEP):
                some, now_ms = flights[at : at + STEP], int(time.time() * 1000)
                pending = [
                    await kafka.send(self.topic, line, key=line.split(b",")[TAIL_NUMBER], timestamp_ms=now_ms)
                    for line in some
                ]
                for line, stored in zip(some, await asyncio.gather(*pending), strict=True):
                    self.sent[stored.partition, stored.offset] = (now_ms, line)
                await asyncio.sleep(0.1)

    async def consume(self, servers: str, total: int) -> None:
        """Handle and commit flights until ``total`` have been handled."""
        options = {"group_id": self.topic, "auto_offset_reset": "earliest", "enable_auto_commit": False}
        async with AIOKafkaConsumer(self.topic, bootstrap_servers=servers, **options) as kafka:
            while (left := total - len(self.handled)) > 0:
                found = await kafka.getmany(timeout_ms=200, max_records=min(left, STEP))
                self.handled += [(one.partition, one.offset) for some in found.values() for one in some]
                await kafka.commit()

    async def have_sent(self, count: int) -> None:
        while len(self.sent) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def migrate(source: str, cluster: LocalCluster, stack: ExitStack) -> bool:
    flights = gzip.decompress(FLIGHTS.read_bytes()).splitlines()[1:]
    before_cutover, apps = len(flights) * 4 // 5, Applications(f"flights-{uuid.uuid4().hex[:6]}")
    command = [sys.executable, "-m", "corgi", "mirror"]
    options = ["--topics", apps.topic, "--cluster", cluster.native]

    def start_mirror() -> subprocess.Popen[bytes]:
        process = stack.enter_context(subprocess.Popen([*command, "run", "--from", source, *options]))
        stack.callback(process.kill)
        return process

    admin = AIOKafkaAdminClient(bootstrap_servers=source)
    await admin.start()
    nodes = len((await admin.describe_cluster())["brokers"])
    await admin.create_topics([NewTopic(apps.topic, PARTITIONS, min(nodes, 3))])
    await admin.close()

    mirror = start_mirror()
    async with corgi.connect(cluster.native) as mq, asyncio.TaskGroup() as tasks:
        tasks.create_task(apps.produce(source, flights[:before_cutover]))
        tasks.create_task(apps.consume(source, before_cutover // 2))
        while not any(topic.copied for topic in await mq.mirrors()):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        print(f"killing the mirror after {len(apps.sent):,} flights")
        mirror.kill()
        mirror = start_mirror()
        await apps.have_sent(before_cutover * 3 // 4)
        print(f"killing a Corgi node after {len(apps.sent):,} flights")
        cluster.kill(1)

    print(f"cutting over; the consumer group is {len(apps.sent) - len(apps.handled):,} flights behind")
    promote = [*command, "promote", "--quiet-for", "1s", "--timeout", "60s", *options]
    await asyncio.to_thread(subprocess.run, promote, check=True)
    await asyncio.to_thread(mirror.wait)
    await asyncio.to_thread(cluster.start_nodes, [cluster.node(1)])
    await asyncio.gather(
        apps.produce(cluster.kafka, flights[before_cutover:]), apps.consume(cluster.kafka, len(flights))
    )

    async with corgi.connect(cluster.native) as mq:
        stored = {(m.partition, m.offset): (m.timestamp, m.value) async for m in mq.replay(apps.topic)}
    verdicts = {
        f"all {len(flights):,} flights have their partition, offset and timestamp": stored == apps.sent
        and len(stored) == len(flights),
        "the consumer group handled each flight exactly once": sorted(apps.handled) == sorted(stored),
    }
    for claim, holds in verdicts.items():
        print(f"{'ok' if holds else 'FAILED'}: {claim}")
    return all(verdicts.values())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--from", dest="source", help="Kafka's bootstrap servers; the example creates a topic there")
    source = parser.parse_args().source
    logging.getLogger("aiokafka").setLevel(logging.CRITICAL)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corgi-migration-")))
        if source is None:
            source = stack.enter_context(LocalCluster(LocalOptions(folder / "source", nodes=1, kafka_port=0))).kafka
        cluster = stack.enter_context(LocalCluster(LocalOptions(folder / "target", kafka_port=0)))
        return 0 if asyncio.run(migrate(source, cluster, stack)) else 1


if __name__ == "__main__":
    sys.exit(main())
