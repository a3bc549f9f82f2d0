"""The one leader of clients that send version 6 of Metadata, on five nodes with three replicas, in virtual time."""

import asyncio
from collections import Counter
from datetime import timedelta
from types import SimpleNamespace

import pytest
from access_world import produce
from fetch_world import Position, fetch_request, partitions_of
from kafka_world import LISTENER, KafkaClient, decoded, encoded, fields_of, nested, request

import corgi
from corgi.base.ids import NodeId
from corgi.base.records import decode_batch, encode_batch, restamped
from corgi.broker.kafka.context import KafkaContext, KafkaOptions
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.table import APIS

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=5, groups=5)]

PARTITIONS = 5
STEP_S = 0.01


class Client:
    """A connection to one node."""

    def __init__(self, cluster, number, client_id="test"):
        self.node = cluster.nodes.process_of(NodeId(number)).node
        addresses = {member: ("127.0.0.1", 9090 + member) for member in cluster.nodes.members}
        self.context = KafkaContext(self.node, KafkaOptions({LISTENER: addresses}), APIS)
        self._client, self._id = KafkaClient(SimpleNamespace(context=self.context)), client_id

    async def call(self, asked):
        key, version = int(asked.__api_key__), int(asked.__version__)
        self._client.send(key, version, encoded(asked), self._id)
        self.node.flush()
        for _ in range(6000):
            await asyncio.sleep(STEP_S)
            for _, body in self._client.answers():
                return decoded(key, version, body)
        raise AssertionError("the request was not answered")

    async def leaders(self, version=6):
        more = {"include_cluster_authorized_operations": False, "include_topic_authorized_operations": False}
        response = await self.call(fields_of(request(3, version), topics=None, allow_auto_topic_creation=False, **more))
        (topic,) = [one for one in response.topics if one.name == "orders"]
        return [int(one.leader_id) for one in topic.partitions]

    async def produce(self, partition, batch, transactional_id=None):
        response = await self.call(produce("orders", bytes(batch), transactional_id, 7, partition))
        (stored,) = response.responses[0].partition_responses
        return Code(stored.error_code).name if stored.error_code else stored.base_offset

    async def fetch(self, offsets, version=11, **fields):
        positions = [(("orders", partition), Position(offset)) for partition, offset in offsets.items()]
        response = await self.call(fetch_request(version, positions, **fields))
        return {partition: answer for (_, partition), answer in partitions_of(response).items()}

    async def offset(self, partition, timestamp, version=3):
        cls = request(2, version)
        topic = nested(cls, "topics")
        part = fields_of(nested(topic, "partitions"), partition_index=partition, timestamp=timestamp)
        topics = (topic(name="orders", partitions=(part,)),)
        (answer,) = (
            (await self.call(fields_of(cls, replica_id=-1, isolation_level=1, topics=topics))).topics[0].partitions
        )
        return Code(answer.error_code).name if answer.error_code else int(answer.offset)

    def hosts(self, partition):
        return self.node.groups[self.context.topic("orders").group_of(partition)].is_serving


async def spread(cluster):
    """Return the SDK, a client of a node that lacks a partition, and that partition."""
    mq = await corgi.connect(cluster.servers)
    await mq.nodes.set_replicas(3)
    await asyncio.sleep(15)
    await mq.topics.create("orders", partitions=PARTITIONS)
    await asyncio.sleep(2)
    clients = [Client(cluster, number) for number in cluster.nodes.members]
    return mq, *next((one, partition) for one in clients for partition in range(PARTITIONS) if not one.hosts(partition))


def values(answer):
    return [record.value for record in decode_batch(answer.records)] if answer.records else []


async def test_each_client_gets_one_leader_from_every_node(virtual_cluster):
    await spread(virtual_cluster)
    chosen = Counter()
    for client_id in map("service-{}".format, range(25)):
        named = [await Client(virtual_cluster, number, client_id).leaders() for number in (1, 4)]
        (leader,) = {*named[0], *named[1]}
        chosen[leader] += 1
    assert set(chosen) == {1, 2, 3, 4, 5}
    for version in (5, 7, 12):
        assert len(set(await Client(virtual_cluster, 1).leaders(version))) > 1


async def test_dead_leader_is_replaced_and_other_clients_stay(virtual_cluster):
    await spread(virtual_cluster)
    names = list(map("service-{}".format, range(10)))
    before = {name: (await Client(virtual_cluster, 1, name).leaders())[0] for name in names}
    dead = next(leader for leader in before.values() if leader != 1)
    virtual_cluster.nodes.kill(dead)
    await asyncio.sleep(1)
    for name in names:
        (leader,) = set(await Client(virtual_cluster, 1, name).leaders())
        assert leader != dead
        assert before[name] in (leader, dead)


async def test_node_writes_reads_and_looks_up_a_partition_that_it_lacks(virtual_cluster):
    _, client, partition = await spread(virtual_cluster)
    now_ms = client.node.wall_ms()
    for number in range(2):
        assert await client.produce(partition, encode_batch([(None, b"%d" % number, (), now_ms + number)])) == number
    for version in (11, 10, 5):
        answer = (await client.fetch({partition: 1}, version, wait_ms=5000))[partition]
        assert (answer.error_code, answer.high_watermark, values(answer)) == (0, 2, [b"1"])
    assert [await client.offset(partition, time) for time in (-2, -1, now_ms + 1, now_ms + 2)] == [0, 2, 1, -1]
    beyond = (await client.fetch({partition: 9}, wait_ms=5000))[partition]
    assert beyond.error_code == Code.OFFSET_OUT_OF_RANGE


async def test_newer_clients_are_still_sent_to_the_leader(virtual_cluster):
    _, client, partition = await spread(virtual_cluster)
    assert (await client.fetch({partition: 0}, 12))[partition].error_code == Code.NOT_LEADER_OR_FOLLOWER
    assert await client.offset(partition, -1, version=4) == "NOT_LEADER_OR_FOLLOWER"


async def test_long_poll_ends_with_a_message_in_any_partition(virtual_cluster):
    mq, client, _ = await spread(virtual_cluster)
    offsets = dict.fromkeys(range(PARTITIONS), 0)
    for partition in range(PARTITIONS):
        polling = asyncio.ensure_future(client.fetch(offsets, wait_ms=20_000))
        await asyncio.sleep(1)
        assert not polling.done()
        await mq.publish("orders", b"news", partition=partition)
        await asyncio.sleep(1)
        assert {number: values(one) for number, one in polling.result().items() if one.records} == {
            partition: [b"news"]
        }
        offsets[partition] = 1


async def test_relayed_read_reports_aborted_transactions(virtual_cluster):
    _, client, partition = await spread(virtual_cluster)
    begun = await client.call(request(22, 1)(transactional_id="id", transaction_timeout=timedelta(minutes=1)))
    producer = {"transactional_id": "id", "producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}
    topics = (nested(request(24, 1), "v3_and_below_topics")(name="orders", partitions=(partition,)),)
    await client.call(request(24, 1)(**{f"v3_and_below_{k}": v for k, v in (producer | {"topics": topics}).items()}))
    batch = encode_batch([(None, b"aborted", (), client.node.wall_ms())])
    batch = restamped(batch, begun.producer_id, begun.producer_epoch, 0, transactional=True)
    assert await client.produce(partition, batch, "id") == 0
    assert await client.offset(partition, -1) == 0
    await client.call(request(26, 1)(**producer, committed=False))
    await asyncio.sleep(1)
    answer = (await client.fetch({partition: 0}, wait_ms=5000, isolation_level=1))[partition]
    assert [one.first_offset for one in answer.aborted_transactions] == [0]
    assert answer.last_stable_offset == 2


async def test_relayed_read_continues_after_its_replica_dies(virtual_cluster):
    mq, client, partition = await spread(virtual_cluster)
    leader = (await client.leaders(7))[partition]
    polling = asyncio.ensure_future(client.fetch({partition: 0}, wait_ms=20_000))
    await asyncio.sleep(1)
    virtual_cluster.nodes.kill(leader)
    await asyncio.sleep(1)
    assert polling.result()[partition].error_code == Code.NOT_LEADER_OR_FOLLOWER
    await mq.publish("orders", b"later", partition=partition)
    assert values((await client.fetch({partition: 0}, wait_ms=5000))[partition]) == [b"later"]
