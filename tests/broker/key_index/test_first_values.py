"""``PublishFirst`` stores a message only if its key has none that was acknowledged, whichever node did that."""

import asyncio

import pytest

import corgi
from corgi._internal import publish_first
from corgi.base import errors
from corgi.base.records import encode_batch
from corgi.broker.key_index import memtable
from corgi.broker.key_index.index import UNREADABLE
from corgi.client.publish import first_values
from corgi.client.publish.first_values import VALUE_BYTES_MAX
from corgi.core.paxos.messages import Accepted
from corgi.wire.lookup_messages import PublishFirst
from corgi.wire.messages import Produce
from fake_connection import Connection
from memory_cluster import Cluster

pytestmark = pytest.mark.long


DUPLICATE = errors.BY_CODE["duplicate"].number
INVALID = errors.BY_CODE["invalid-argument"].number


class Results(Cluster):
    """Three nodes with a compacted topic, whose key index is running on the leader."""

    def __init__(self, **config):
        super().__init__(groups=1, rise_after_s=0.0)
        self.run(2.0, 0.05)
        self.topic = self.create_topic("results", config={"cleanup": "compact"} | config)
        self.first(b"starts the index")

    @property
    def follower(self):
        return min(self.nodes.keys() - {self.leader()})

    @property
    def index(self):
        (indexer,) = self.nodes[self.leader()].services.key_indexes.indexers.values()
        return indexer.index

    def first(self, key, value=b"second", **options):
        batch = encode_batch([(key, value, (), self.clock.wall_ms())])
        reply = self.request(PublishFirst(self.topic, 0, len(batch)), batch, step=0.05, **options)
        return None if reply is None else reply.error

    def produce(self, key, value=b"first", **options):
        batch = encode_batch([(key, value, (), self.clock.wall_ms())])
        return self.request(Produce(2, 1000, ((self.topic, 0, len(batch)),)), batch, step=0.05, **options)

    def values(self, key):
        return [record.value for record in self.stored_records("results") if record.key == key]


@pytest.fixture
def cluster():
    return Results()


def test_only_the_first_message_of_a_key_is_stored(cluster):
    assert [cluster.first(b"key", value) for value in (b"a", b"b")] == [errors.OK, DUPLICATE]
    assert cluster.first(b"other") == errors.OK
    assert cluster.values(b"key") == [b"a"]


@pytest.mark.parametrize("value", [b"first", None])
@pytest.mark.parametrize("postings", [2, 1_000])
def test_published_key_is_refused(value, postings, monkeypatch):
    monkeypatch.setattr(memtable, "MEMTABLE_POSTINGS", postings)
    cluster = Results()
    for key in (b"key", b"a", b"b", b"c"):
        cluster.produce(key, value)
    assert bool(cluster.index.runs) == (postings == 2)
    assert (cluster.first(b"key"), cluster.first(b"new")) == (DUPLICATE, errors.OK)


def test_follower_refuses(cluster):
    assert cluster.first(b"key", member=cluster.follower) == errors.UNSETTLED
    assert cluster.values(b"key") == []


def test_leader_refuses_until_a_forwarded_write_is_applied(cluster):
    leader = cluster.leader()
    cluster.filter = lambda _, to, message: not (to == leader and isinstance(message, Accepted))
    cluster.produce(b"key", member=cluster.follower, run_s=0.01)
    assert cluster.first(b"key", run_s=0) == errors.UNSETTLED


def test_leader_refuses_while_a_write_that_timed_out_may_be_applied(cluster):
    leader = cluster.leader()
    cluster.filter = lambda _, to, message: not (to == leader and isinstance(message, Accepted))
    batch = encode_batch([(b"key", b"first", (), cluster.clock.wall_ms())])
    assert cluster.request(PublishFirst(cluster.topic, 0, len(batch), 1), batch).error == errors.TIMEOUT
    assert cluster.first(b"key", run_s=0) == errors.UNSETTLED


def test_new_leader_refuses_until_it_has_applied_the_earlier_writes(cluster, monkeypatch):
    successor = cluster.follower
    group, applies = cluster.nodes[successor].groups[0], cluster.nodes[successor].replication.apply_queue
    assert cluster.nodes[successor].services.key_indexes.for_lookup(0, group.machine.partitions[cluster.topic, 0])
    monkeypatch.setattr(type(applies), "_apply", _except_on(applies, type(applies)._apply))
    cluster.produce(b"key")
    cluster.hand_over(successor)
    assert cluster.first(b"key", member=successor, run_s=0) == errors.UNSETTLED


def _except_on(stalled, apply):
    return lambda queue, *arguments: None if queue is stalled else apply(queue, *arguments)


def test_deposed_leader_stores_nothing(cluster):
    old, client = cluster.leader(), Connection()
    for other in cluster.nodes.keys() - {old}:
        cluster.partition(old, other)
    assert cluster.first(b"key", member=old, client=client, run_s=0) is None
    cluster.run(0.6, 0.02)
    assert cluster.produce(b"key").results[0][0] == errors.OK
    cluster.reconnect(old)
    assert [bool(reply.error) for reply in client.replies] == [True]
    assert cluster.values(b"key") == [b"first"]


@pytest.mark.parametrize(("key", "error"), [(b"key", DUPLICATE), (b"new", errors.OK)])
def test_write_of_the_same_iteration_is_indexed_first(cluster, monkeypatch, key, error):
    node = cluster.nodes[cluster.leader()]
    with monkeypatch.context() as stalled:
        stalled.setattr(type(node.services.delivering.schedule), "run", lambda *_: None)
        cluster.produce(b"key", run_s=0.01)
    assert cluster.index.tail.end < cluster.index.log.end
    assert cluster.first(key) == error


def test_slow_paxos_group_leaves_the_write_to_backpressure(cluster):
    cluster.nodes[cluster.leader()].groups[0].backlog.limited_until = cluster.clock.time + 60
    assert cluster.first(b"key") == errors.UNSETTLED
    assert cluster.values(b"key") == []


def test_key_may_be_in_a_lost_batch(cluster):
    cluster.produce(b"key")
    cluster.index.tail.hashes[-1] = UNREADABLE
    cluster.index.tail.complete = False
    assert cluster.first(b"key") == DUPLICATE


@pytest.mark.parametrize("config", [{"cleanup": "delete"}, {"cleanup": "delete", "queues": "true"}])
def test_other_topics_are_refused(config):
    assert Results(**config).first(b"key") == INVALID


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ([b"new", b"other"], 0),
        ([b"new", b"starts the index"], DUPLICATE),
        ([b"new", b"new"], INVALID),
        ([b"new", *(b"%d" % number for number in range(PublishFirst.MESSAGES_MAX))], INVALID),
    ],
    ids=["new", "old", "repeated", "too many"],
)
def test_several_messages_are_all_stored_or_none(cluster, keys, error):
    batch = encode_batch([(key, b"value", (), cluster.clock.wall_ms()) for key in keys])
    assert cluster.request(PublishFirst(cluster.topic, 0, len(batch)), batch, step=0.05).error == error
    assert cluster.values(b"new") == ([] if error else [b"value"])


def test_rules_of_the_topic_apply():
    cluster = Results(max_batch_bytes="1024")
    assert errors.BY_NUMBER[cluster.first(b"key", bytes(2_000))].code == "record-too-large"
    assert errors.BY_NUMBER[cluster.first(None)].code == "invalid-record"


async def test_client_declines_what_needs_the_usual_path(virtual_cluster):
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("results", cleanup="compact")
        await mq.publish("results", b"", key="old")

        async def first(key, value=b"value", topic="results"):
            return not await publish_first(mq.topics, topic, [(key, value)], ())

        await first(b"starts the index")
        assert await asyncio.gather(*[first(b"%d" % number) for number in range(100)]) == [True] * 100
        assert (await mq.get("results", "99")).value == b"value"
        assert not await first(b"old")
        assert not await first(b"large", bytes(VALUE_BYTES_MAX + 1))
        assert not await first(b"key", topic="absent")


async def test_client_splits_by_partition_and_declines_a_repeated_key(virtual_cluster):
    items = [(b"%d" % number, b"first") for number in range(200)]
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("results", cleanup="compact", partitions=2)
        await asyncio.gather(*[mq.get("results", key) for key, _ in items[:10]])  # starts the indexes
        assert await publish_first(mq.topics, "results", [*items, (b"7", b"second")], ()) == {200}
        assert {(await mq.get("results", key)).value for key, _ in items} == {b"first"}


async def test_client_compresses_with_its_codec(virtual_cluster, monkeypatch):
    async def record_size(shell, request, **options):
        sizes.append(request.length)
        return await ask(shell, request, **options)

    sizes, ask = [], first_values.ask
    monkeypatch.setattr(first_values, "ask", record_size)
    async with corgi.connect(virtual_cluster.servers, compression="gzip") as mq:
        await mq.topics.create("results", cleanup="compact")
        await mq.get("results", "starts the index")
        assert not await publish_first(mq.topics, "results", [(b"key", bytes(10_000))], ())
        assert (await mq.get("results", "key")).value == bytes(10_000)
    assert sizes[0] < 1_000
