"""Two years of a node in virtual time, with ever new names, and with clients that return after weeks of silence."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest
from kafka_world import LISTENER, KafkaClient, decoded, encoded
from offset_client import ADD_OFFSETS, INIT, MINUTE, OffsetClient, Transactional, fields_for

import corgi
from corgi.base.limits import KIB
from corgi.broker.kafka.context import KafkaContext, KafkaOptions
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.table import APIS
from corgi.core.state.snapshots.snapshot import Capture
from model.census import Census

pytestmark = [
    pytest.mark.extended,
    pytest.mark.virtual_cluster(
        groups=2, tail_bytes_max=16 * KIB, segment_bytes=64 * KIB, value_bytes_max=16 * KIB, snapshot_segments=1
    ),
]

DAY_S = 86_400
ROUND_DAYS = 7
YEAR = 52  # rounds
SILENT_ROUNDS = 3
RESTART_ROUNDS = 13
OFFSET_EXPIRY_DAYS = 30


def small_history(*_):
    return 4 * KIB


# A hundred rounds stand for a great many, so the limits and the tables that keep their newest entries are small too.
SHRUNK = {
    "core.state.metadata.producer_names.NAMES_MAX": 50,
    "core.state.metadata.topics.DELETED_NAMES_MAX": 10,
    "core.state.metadata.catalog.JOURNAL_MAX": 20,
    "core.state.atomic.transaction_records.IDS_KEPT": 10,
    "core.state.atomic.transaction_records.IDS_MAX": 20,
    "core.log.slots.BLOCK_BITS": 4,
    "core.log.slots.BLOCK_SLOTS": 16,
    "core.log.slots._MASK": 15,
    "core.log.slots._SPARSE": 4,
    "core.state.partitions.index.BLOCK_BATCHES": 16,
    "core.state.partitions.blocks.BLOCK_BATCHES": 16,
    "broker.topics.retention.system_bytes": small_history,
    "lab.sim.checks.log_starts.system_bytes": small_history,
    "broker.service.expiring_cache.ENTRIES_MAX": 10,
}
TIMELINE = {"Timeline._slots", "Timeline._times", "LOG_TIME"}  # at most 1,024 marks, which cannot be shrunk
SLOT_TABLES = ("SlotTable._blocks", "SlotTable._pages")
SHRUNK_WITH_EXPIRY = {"broker.consumers.coordinator.GROUPS_MAX": 30, "core.state.consumers.cursors.CURSORS_MAX": 30}


class Life:
    """The clients of one simulated node. The Kafka clients have a connection for each request."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.mq = cluster.run(self._connect())
        self.returning_mq = cluster.run(self._connect())
        self.kafka = OffsetClient(self._call, lambda: self.wait(0.1))
        self.returning_group = self.kafka.group
        self.returning_producer = self.kafka.producer("returning")
        self.topic = self.kafka.topic
        self.committed = -1
        self._last_slots = []  # after each round
        cluster.run(self._create_topics())

    @property
    def process(self):
        return self.cluster.nodes.process_of(1)

    def wait(self, seconds):
        self.cluster.run(asyncio.sleep(seconds))

    def live_round(self, number):
        self._new_kafka_clients(number)
        self.cluster.run(self._new_sdk_client(number))
        if number % SILENT_ROUNDS == 0:
            self._returning_kafka_clients(number)
            self.cluster.run(self._returning_sdk_client(number))
        if number % RESTART_ROUNDS == 5:
            self.cluster.outage(1.0)
            self.wait(3.0)
        self.wait(1.0)
        self.cluster.leap(ROUND_DAYS * DAY_S)
        self.wait(3.0)
        self._last_slots.append([group.slots.last for group in self.process.node.groups])

    def _call(self, request):
        options = KafkaOptions({LISTENER: {1: ("127.0.0.1", 9091)}})
        client = KafkaClient(SimpleNamespace(context=KafkaContext(self.process.node, options, APIS)))
        key, version = int(request.__api_key__), int(request.__version__)
        self.process.call(client.send, key, version, encoded(request))
        while not client.output:
            self.wait(0.05)
        [(_, body)] = client.answers()
        self.process.call(client.session.lost)
        return decoded(key, version, body)

    async def _connect(self):
        return await corgi.connect(self.cluster.servers)

    async def _create_topics(self):
        await self.mq.topics.alter(self.topic, retention_ms=30 * DAY_S * 1000)
        await self.mq.topics.create("jobs", partitions=2, queues=True, cleanup="settled", cleanup_groups=["workers"])

    def _new_kafka_clients(self, number):
        kafka = self.kafka
        kafka.group = f"pod-{number}"
        member = kafka.join()
        assert kafka.commit(1, member) == "NONE"
        kafka.leave(member)
        kafka.group = f"stream-{number}"
        for checkpoint in range(2):
            producer = kafka.producer(f"checkpoint-{number}-{checkpoint}")
            assert kafka.stage(producer, checkpoint) == "NONE"
            kafka.end(producer)

    def _returning_kafka_clients(self, number):
        """The offset is still there. The producer's ID has expired, so it continues as librdkafka does."""
        kafka = self.kafka
        kafka.group = self.returning_group
        assert kafka.fetch() == self.committed
        producer = self.returning_producer
        added = kafka.ask(ADD_OFFSETS, 3, group_id=kafka.group, **fields_for(producer))
        assert added.error_code == (Code.INVALID_PRODUCER_ID_MAPPING if number else Code.NONE)
        if added.error_code:
            again = kafka.ask(INIT, 4, transaction_timeout=MINUTE, **fields_for(producer))
            assert not again.error_code
            producer = Transactional(producer.name, again.producer_id, again.producer_epoch)
        assert kafka.stage(producer, number) == "NONE"
        kafka.end(producer)
        self.returning_producer = producer
        self.committed = number

    async def _new_sdk_client(self, number):
        async with await corgi.connect(self.cluster.servers, name=f"service-{number}") as mq:
            scratch = f"scratch-{number}"
            await mq.topics.create(scratch, partitions=2, queues=True, results="1d")
            await mq.publish(scratch, b"later", key="key", delay="1h")
            await mq.publish("jobs", b"job", key=f"customer-{number}", dedup_id=f"order-{number}")
            async with mq.atomic(f"import-{number}") as tx:
                for partition in (0, 1):
                    tx.publish(self.topic, b"row", partition=partition)
            await handle_one(mq, "jobs", "workers")
            await handle_one(mq, self.topic, f"reader-{number}")
            await mq.topics.delete(scratch)

    async def _returning_sdk_client(self, number):
        mq = self.returning_mq
        await mq.publish(self.topic, b"plain", partition=0)
        for name in ("", "billing"):
            async with mq.atomic(name) as tx:
                for partition in (0, 1):
                    tx.publish(self.topic, str(number), partition=partition)

    def tables(self):
        """Count the entries. A slot table keeps recent slots until some later snapshot, so only its others count."""
        entries = Census([self.process.node, self.mq, self.returning_mq], skipped=SLOT_TABLES).entries
        for group, last in zip(self.process.node.groups, self._last_slots[-YEAR // 2], strict=True):
            entries["live slots"] += group.slots.live_values + group.slots.missing
            entries["old slots"] += sum(len(run.slots) for run in group.slots.runs(last))
        return entries

    def snapshot_bytes(self):
        sizes = Counter()
        for group in self.process.node.groups:
            capture = Capture(group.machine)
            for kind, parts in capture.sections():
                sizes[kind.name] += sum(map(len, parts))
            capture.end()
        return sizes


async def handle_one(mq, topic, group):
    stop = asyncio.Event()

    async def handle(_):
        stop.set()

    await mq.run(handle, topic, group=group, stop=stop, start="earliest")


def shrink(monkeypatch, constants):
    for constant, value in constants.items():
        monkeypatch.setattr(f"corgi.{constant}", value)


def growth(first, second, *, slack):
    """Return what has grown by more than a tenth and ``slack``."""
    return {name: (first[name], size) for name, size in second.items() if size > 1.1 * first[name] + slack}


def test_memory_and_snapshots_level_off(virtual_cluster, monkeypatch):
    shrink(monkeypatch, SHRUNK | SHRUNK_WITH_EXPIRY)
    life = Life(virtual_cluster)
    virtual_cluster.run(life.mq.nodes.configure(offset_expiry_ms=OFFSET_EXPIRY_DAYS * DAY_S * 1000))
    tables = []
    snapshots = []
    for number in range(2 * YEAR):
        life.live_round(number)
        if number % YEAR == YEAR - 1:
            tables.append(life.tables())
            snapshots.append(life.snapshot_bytes())
    grown = growth(*snapshots, slack=4 * YEAR) | growth(*tables, slack=YEAR // 2)
    assert grown.keys() <= TIMELINE, str(grown)
    assert virtual_cluster.run(life.mq.health())["problems"] == []


def test_offsets_stay_by_default(virtual_cluster, monkeypatch):
    shrink(monkeypatch, SHRUNK)
    life = Life(virtual_cluster)
    life.live_round(0)
    for number in (SILENT_ROUNDS, 2 * SILENT_ROUNDS):
        virtual_cluster.leap(365 * DAY_S)
        life.wait(3.0)
        life.live_round(number)
    life.kafka.group = "pod-0"
    assert life.kafka.fetch() == 1
