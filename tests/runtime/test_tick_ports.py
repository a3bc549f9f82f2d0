"""Ticks on real connections of both protocols. The interval is an hour, so only the other rules start a publish."""

import asyncio
import struct
import time
from collections.abc import AsyncIterator

import pytest
from net_world import HOST, Probe

import corgi
from corgi.base.ids import TopicId
from corgi.base.records import encode_batch
from corgi.core.state.partitions.index import PartitionLog
from corgi.server.runtime import ticks
from corgi.testing.embedded import Broker
from corgi.wire import messages as m
from corgi.wire.frame import encode_frame
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

TOPIC = "orders"
PRODUCERS = 5
ROUNDS = 3  # before a test, so that its few publishes hardly change the producers' shares
NO_ANSWER, ALL = 0, -1  # Kafka's acks


class KafkaProducer:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def connect(cls, broker: Broker, _topic: TopicId) -> KafkaProducer:
        return cls(*await asyncio.open_connection(HOST, int(broker.kafka_servers.partition(":")[2])))

    def publish(self, count: int = 1, *, answered: bool = True) -> None:
        batch = _batch()
        body = struct.pack(">hhiih", -1, ALL if answered else NO_ANSWER, 60_000, 1, len(TOPIC)) + TOPIC.encode()
        self.writer.write(count * _kafka_request(0, 3, body + struct.pack(">iii", 1, 0, len(batch)) + batch))

    def poll(self, offset: int) -> None:
        body = struct.pack(">iiiibih", -1, 60_000, 1, 1_024, 0, 1, len(TOPIC)) + TOPIC.encode()
        self.writer.write(_kafka_request(1, 4, body + struct.pack(">iiqi", 1, 0, offset, 1_024)))

    def ask(self) -> None:
        self.writer.write(_kafka_request(18, 0, b""))

    async def take(self, count: int) -> None:
        for _ in range(count):
            await self.reader.readexactly(int.from_bytes(await self.reader.readexactly(4)))


def _batch() -> bytes:
    return encode_batch([(None, b"order", (), round(time.time() * 1000))])


def _kafka_request(key: int, version: int, body: bytes) -> bytes:
    return struct.pack(">ihhih", 10 + len(body), key, version, 1, -1) + body


class NativeProducer:
    def __init__(self, probe: Probe, topic: TopicId) -> None:
        self.writer = probe.writer
        self._probe = probe
        self._topic = topic

    @classmethod
    async def connect(cls, broker: Broker, topic: TopicId) -> NativeProducer:
        return cls(await Probe.connect(int(broker.servers.partition(":")[2])), topic)

    def publish(self, count: int = 1, *, answered: bool = True) -> None:
        batch = _batch()
        request = m.Produce(2 if answered else 0, 60_000, ((self._topic, 0, len(batch)),))
        if not answered:
            self.writer.write(count * (encode_frame(request.TYPE, request, 0, len(batch)) + batch))
            return
        for _ in range(count):
            self._probe.session.request(request, (batch,))
        self.writer.write(b"".join(self._probe.session.outbox.take()))

    def ask(self) -> None:
        self._probe.request(m.Ping())

    async def take(self, count: int) -> None:
        for _ in range(count):
            await self._probe.take()


class BusyNode:
    """A node with PRODUCERS busy producers, of which no publish waits."""

    def __init__(self, broker: Broker, topic: TopicId, producers: list[KafkaProducer | NativeProducer]) -> None:
        self.producers = producers
        self._topic = topic
        self._driver = broker._driver

    @property
    def waiting(self) -> int:
        return len(self._driver.listener.ticks._waiting)

    @property
    def stored(self) -> int:
        return self._log().end

    def dismiss_clients(self) -> None:
        self._driver.kafka.dismiss_clients()
        self._driver.listener.dismiss_all(corgi.CorgiError("closed"))

    def slots_from(self, offset: int) -> set[int]:
        log = self._log()
        return {log.entry(i).slot for i in range(log.find(offset), log.count)}

    def _log(self) -> PartitionLog:
        node = self._driver.node
        return node.groups[node.meta.topics.by_name[TOPIC].group_of(0)].machine.partitions[self._topic, 0]


@pytest.fixture(params=[KafkaProducer, NativeProducer], ids=["kafka", "native"])
async def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[BusyNode]:
    monkeypatch.setattr(ticks, "BUSY_S", 3_600)
    async with asyncio.timeout(PATIENCE_S), Broker(kafka=True) as broker, corgi.connect(broker.servers) as mq:
        await mq.topics.create(TOPIC, partitions=1)
        await mq.publish(TOPIC, b"opens the partition")
        broker._driver.listener.ticks._interval_s = 3_600
        topic = broker._driver.node.meta.topics.by_name[TOPIC].topic
        producers = [await request.param.connect(broker, topic) for _ in range(PRODUCERS)]
        for producer in ROUNDS * producers:
            producer.publish(2)
            producer.ask()
            await producer.take(3)
        assert len(broker._driver.listener.ticks.busy) == PRODUCERS
        yield BusyNode(broker, topic, producers)
        for producer in producers:
            producer.writer.close()


async def test_publishes_of_most_producers_share_one_round(node: BusyNode) -> None:
    stored = node.stored
    first, second, third, *_ = node.producers
    first.publish(2)
    await eventually(lambda: node.waiting == 2)
    second.publish()
    await eventually(lambda: node.waiting == 3)
    third.publish()
    await asyncio.gather(first.take(2), second.take(1), third.take(1))
    assert (node.stored - stored, len(node.slots_from(stored))) == (4, 1)


async def test_other_request_does_not_overtake_a_waiting_publish(node: BusyNode) -> None:
    stored, producer = node.stored, node.producers[0]
    producer.publish()
    await eventually(lambda: node.waiting == 1)
    producer.ask()
    await producer.take(2)
    assert node.stored == stored + 1


@pytest.mark.parametrize("node", [KafkaProducer], indirect=True)
async def test_awaited_publishes_behind_fetches_do_not_wait(node: BusyNode) -> None:
    producer = KafkaProducer(*await asyncio.open_connection(*node.producers[0].writer.get_extra_info("peername")))
    node.producers.append(producer)
    for end in range(node.stored, node.stored + 3):
        producer.poll(end)
        producer.publish()
        await eventually(lambda end=end: node.waiting or node.stored > end)
        assert node.waiting == 0
        await producer.take(2)


@pytest.mark.parametrize("ending", ["close", "malformed frame", "dismissal"])
async def test_waiting_publish_is_stored_although_its_connection_ends(node: BusyNode, ending: str) -> None:
    stored, producer = node.stored, node.producers[0]
    producer.publish(answered=False)
    await eventually(lambda: node.waiting == 1)
    if ending == "close":
        producer.writer.close()
    elif ending == "dismissal":
        node.dismiss_clients()
    else:
        producer.writer.write(b"\xff" * 64)
    await eventually(lambda: node.stored == stored + 1)
