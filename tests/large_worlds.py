"""Large-scale workloads for a single node. Each workload yields its steps as (name, action) pairs.

``size`` is the number of topics, partitions or consumer groups, or a tenth of the number of producers. A size of 10,000
is ten times a typical cluster.
"""

from collections.abc import Callable, Iterator
from typing import Any

from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId
from corgi.base.levels import NEWEST
from corgi.base.records import encode_batch
from corgi.broker.consumers import protocol as consumer_protocol
from corgi.broker.kafka.apis import (
    describe_configs,
    describe_log_dirs,
    join_group,
    list_groups,
    list_offsets,
    metadata,
    offset_commit,
    offset_fetch,
    sync_group,
)  # fmt: skip
from corgi.broker.kafka.codec import read_body
from corgi.broker.kafka.primitives import Reader
from corgi.core.state.commands import encode_feature_level
from corgi.wire import group_messages as g
from corgi.wire import messages as m
from corgi.wire.size_messages import DescribeSizes
from whole_node import Client, KafkaClient, WholeNode

DAY_S = 86_400.0
PATIENCE_MS = 600_000
UNITS_MAX = 5_000  # per native consumer group
PER_PRODUCE = 500

Steps = Iterator[tuple[str, Callable[[], Any]]]


def topics(node: WholeNode, size: int) -> Steps:
    names = [f"topic-{number}" for number in range(size)]
    kafka = KafkaClient(node)
    wanted = tuple([metadata.Wanted(name=name) for name in names])
    places = tuple([list_offsets.Topic(name, (list_offsets.RequestPartition(0),)) for name in names])
    resources = tuple([describe_configs.Resource(2, name) for name in names[:1000]])
    yield "create them", lambda: node.call_all([m.CreateTopic(name, 1, timeout_ms=PATIENCE_MS) for name in names])
    yield "metadata", lambda: node.call(m.Metadata())
    yield "Kafka's metadata", lambda: kafka.call(3, 12, metadata.Request())
    yield "... by name", lambda: kafka.call(3, 12, metadata.Request(wanted))
    yield "Kafka's offsets", lambda: kafka.call(2, 6, list_offsets.Request(-1, 0, places))
    yield "Kafka's settings, of 1,000", lambda: kafka.call(32, 4, describe_configs.Request(resources, True, True))
    yield "Kafka's sizes", lambda: kafka.call(35, 1, describe_log_dirs.Request(None))
    yield "sizes, of 1,000", lambda: node.call(DescribeSizes(GroupId(0), tuple(node.node.meta.topics.by_id)[:1000]))
    yield "status", lambda: node.call(m.Status())
    yield "delete them", lambda: node.call_all([m.DeleteTopic(name, PATIENCE_MS) for name in names])


def partitions(node: WholeNode, size: int) -> Steps:
    def create() -> None:
        node.call(m.CreateTopic("large", size, {"retention_bytes": "150"}, timeout_ms=PATIENCE_MS))

    def subscribe() -> None:
        for number in range(size):
            node.ask(client, m.Subscribe(number, large, number, 0, 1000))  # type: ignore[arg-type]
        node.run(1.0)

    def take_over() -> None:
        for group in node.node.groups:
            node.node.requests.leader_changed(group)
        node.run(1.0)

    yield "create a topic", create
    large, client = _id(node, "large"), Client()
    yield "publish to each, three times", lambda: [_fill(node, large, size) for _ in range(3)]
    yield "retention", lambda: node.run(30.0)
    yield "snapshots", lambda: _snapshots(node)
    yield "subscribe to each", subscribe
    yield "takeover", take_over
    yield "alter the topic", lambda: node.call(m.AlterTopic("large", 0, {"retention_ms": "1"}, PATIENCE_MS))
    yield "delete the topic", lambda: node.call(m.DeleteTopic("large", PATIENCE_MS))


def groups(node: WholeNode, size: int) -> Steps:
    """Run one native and one Kafka consumer group on all partitions, then one group per partition."""
    units = min(size, UNITS_MAX)
    node.call(m.CreateTopic("units", units, timeout_ms=PATIENCE_MS))
    node.call(m.CreateTopic("large", size, timeout_ms=PATIENCE_MS))
    node.run(1.0)
    units_id, members, kafka = _id(node, "units"), [Client() for _ in range(100)], KafkaClient(node)
    held: dict[int, tuple[int, tuple[Any, ...]]] = {}

    def beat(rounds: int, count: int) -> None:
        for _ in range(rounds):
            for number, client in enumerate(members[:count]):
                epoch, owned = held.get(number, (0, ()))
                reply = node.call(g.GroupHeartbeat("own", f"m{number}", epoch, ("units",), owned=owned), client=client)
                if reply.assignment is not None:
                    told = tuple([(one.topic, one.partition, one.slice, one.owner_epoch) for one in reply.assignment])
                    held[number] = reply.epoch, told
            node.run(1.0)

    def commit() -> None:
        entries = tuple([g.CommitEntry(*unit, -1, 0) for unit in held[0][1]])  # type: ignore[arg-type]
        assert set(node.call(g.Commit("own", "m0", 5000, entries), client=members[0]).entries) == {0}

    yield f"a member of {units} units", lambda: beat(4, 1)
    assert len(held[0][1]) == units
    yield "... commits", commit
    yield "... and a hundred join", lambda: beat(8, 100)
    yield "describe the group", lambda: node.call(g.DescribeGroup("own"))
    reset = tuple([(units_id, number, 0) for number in range(units)])
    yield "reset the group", lambda: node.call(g.ResetGroup("own", reset, PATIENCE_MS, "token"))  # type: ignore[arg-type]
    yield "Kafka's group", lambda: _kafka_group(kafka, size)
    asked = (offset_fetch.Topic("large", tuple(range(size))),)
    yield "... reads checkpoints", lambda: kafka.call(9, 7, offset_fetch.Request("kafka", asked))
    names = [f"group-{number}" for number in range(size)]
    node.call(m.CreateTopic("small", 1))
    yield "a group for each", lambda: node.call_all([g.GroupHeartbeat(name, "m", 0, ("small",)) for name in names])
    yield "... which idle", lambda: node.run(2.0)
    yield "list the groups", lambda: node.call(g.ListGroups())
    yield "Kafka's list", lambda: kafka.call(16, 4, list_groups.Request())
    yield "create a topic", lambda: (node.call(m.CreateTopic("other", 1)), node.run(1.0))


def producers(node: WholeNode, size: int) -> Steps:
    count = 10 * size
    node.call(m.CreateTopic("one", 1))
    topic = _id(node, "one")
    for group in node.node.groups:
        level = encode_feature_level(NEWEST)
        node.node.submit(group.id, CommandKind.FEATURE_LEVEL, level, lambda _: None, timeout_s=5.0)
    log = node.node.groups[node.node.group_of(topic, 0)].machine.partitions[topic, 0]

    def idle() -> None:
        for _ in range(110):
            node.clock.time += DAY_S / 100
            node.run(0.5)
        node.until(lambda: not log.producers)

    yield "they begin", lambda: _fill(node, topic, count, first_producer=1)
    yield "snapshots", lambda: _snapshots(node)
    yield "they are forgotten", idle


WORLDS: dict[str, Callable[[WholeNode, int], Steps]] = {
    "topics": topics, "partitions": partitions, "consumer groups": groups, "producers": producers,
}  # fmt: skip


def _id(node: WholeNode, name: str) -> Any:
    return node.call(m.Metadata((name,))).topics[0].topic


def _fill(node: WholeNode, topic: Any, count: int, first_producer: int = -1) -> None:
    """Produce one batch to each partition or, with ``first_producer``, one batch per producer to partition 0."""
    for first in range(0, count, PER_PRODUCE):
        numbers = range(first, min(first + PER_PRODUCE, count))
        records = [(None, b"x" * 100, (), node.clock.wall_ms())]
        if first_producer < 0:
            batches = [encode_batch(records)] * len(numbers)
        else:
            ids = [first_producer + number for number in numbers]
            batches = [encode_batch(records, producer_id=one, producer_epoch=0, base_sequence=0) for one in ids]
        places = [number if first_producer < 0 else 0 for number in numbers]
        named = tuple([(topic, place, len(batch)) for place, batch in zip(places, batches, strict=True)])
        reply = node.call(m.Produce(2, 5000, named), b"".join(batches))
        assert {result[0] for result in reply.results} == {0}


def _snapshots(node: WholeNode) -> None:
    """Trigger a snapshot of every Paxos group and wait for all of them."""
    before = node.node.counters.get("snapshots", 0)
    node.wal.fill(3)
    node.until(lambda: node.node.counters.get("snapshots", 0) >= before + len(node.node.groups))


def _kafka_group(kafka: KafkaClient, size: int) -> None:
    """Join as a single Kafka member, assign all partitions to that member, and commit."""
    subscription = consumer_protocol.encode_subscription(["large"])
    protocols = (join_group.Protocol("range", subscription),)
    join = join_group.Request("kafka", 10_000, 30_000, "", None, "consumer", protocols)
    joined = read_body(join_group.Response, 3, Reader(memoryview(kafka.call(11, 3, join))), flexible=False)
    mine = consumer_protocol.encode_assignment([("large", number) for number in range(size)])
    assignments = (sync_group.Assignment(joined.member, mine),)
    kafka.call(14, 3, sync_group.Request("kafka", joined.generation, joined.member, None, None, None, assignments))
    places = tuple([offset_commit.RequestPartition(number, 0) for number in range(size)])
    asked = (offset_commit.Topic("large", places),)
    kafka.call(8, 7, offset_commit.Request("kafka", joined.generation, joined.member, None, -1, asked))
