"""Stock idempotent producers whose every batch is stored, but reported as timed out at its first attempt."""

import asyncio
from contextlib import ExitStack, closing

import confluent_kafka
import pytest
from aiokafka import AIOKafkaProducer
from foreign import needs, run
from keyed_records import keys_of

from corgi import connect_sync
from corgi.base.errors import TIMEOUT
from corgi.broker.messages.produce import Produces
from corgi.client.blocking.loop_thread import LoopThread
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

COUNT = 100
FOREIGN = [
    ("kafkajs", "none"), ("kafkajs", "gzip"), ("kafka-python", "gzip"), ("java", "lz4"), ("java", "zstd"),
    ("franz-go", "snappy"), ("franz-go", "zstd"), ("sarama", "none"), ("sarama", "gzip"),
]  # fmt: skip


class Doubting:
    """A node that hides the first success of each batch. ``hidden`` has their partitions and sequences."""

    def __init__(self, broker, mq):
        self.servers, self.mq, self.hidden = broker.kafka_servers, mq, set()

    def values(self):
        assert self.hidden, "no batch had to be retried"
        return sorted(message.value for message in self.mq.replay("t"))


@pytest.fixture
def node(tmp_path, monkeypatch):
    answer = Produces._answer

    def doubtfully(produces, request):
        for i, ((_, partition, _), header) in enumerate(zip(request.message.batches, request.headers, strict=True)):
            name = (partition, header.base_sequence)
            if not request.results[i][0] and name not in doubting.hidden:
                doubting.hidden.add(name)
                request.results[i] = (TIMEOUT, -1, -1)
        answer(produces, request)

    with ExitStack() as stack:
        thread = stack.enter_context(closing(LoopThread()))
        broker = Broker(tmp_path / "node", groups=1, kafka=True)
        thread.call(broker.start)
        stack.callback(thread.call, broker.stop)
        doubting = Doubting(broker, stack.enter_context(connect_sync(broker.servers)))
        doubting.mq.topics.create("t", partitions=3)
        monkeypatch.setattr(Produces, "_answer", doubtfully)
        yield doubting


def all_values():
    return sorted(value for _, value in keys_of(COUNT))


@pytest.mark.parametrize(("client", "codec"), [pytest.param(*case, marks=needs(case[0])) for case in FOREIGN])
def test_retries_are_stored_once(node, client, codec):
    run(client, "copy", node.servers, "t", codec, str(COUNT))
    assert node.values() == all_values()


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_retries_of_librdkafka_are_stored_once(node, codec):
    settings = {"enable.idempotence": True, "compression.type": codec, "log_level": 0}
    with confluent_kafka.Producer({"bootstrap.servers": node.servers, **settings}) as producer:
        for key, value in keys_of(COUNT):
            producer.produce("t", value, key)
        assert producer.flush(PATIENCE_S) == 0
    assert node.values() == all_values()


@pytest.mark.parametrize("codec", [None, "gzip"])
def test_retries_of_aiokafka_are_stored_once(node, codec):
    async def publish():
        async with AIOKafkaProducer(
            bootstrap_servers=node.servers, enable_idempotence=True, compression_type=codec
        ) as producer:
            await asyncio.gather(*[await producer.send("t", value, key) for key, value in keys_of(COUNT)])

    asyncio.run(publish())
    assert node.values() == all_values()


def test_retries_of_the_sdk_are_stored_once(node):
    node.mq.publish_many("t", [value for _, value in keys_of(COUNT)])
    assert node.values() == all_values()


@pytest.mark.parametrize("codec", [pytest.param(codec, marks=needs("kafkajs")) for codec in ("none", "gzip")])
@pytest.mark.parametrize("keys", ["keyed", "keyless"])
def test_kafkajs_loses_nothing_when_its_retries_differ(node, codec, keys):
    """Without keys, a retry goes to other partitions, so it is stored again."""
    run("kafkajs", "resend", node.servers, "t", codec, keys)
    stored = node.values()
    sent = [b"%d-%d" % (call, number) for call in range(10) for number in range(4)]
    assert (stored if keys == "keyed" else sorted(set(stored))) == sent
