"""A transactional producer for tests of the Kafka API on one node."""

import datetime
from typing import Any

from kafka_world import KafkaNode, fields_of, nested, request

from corgi.base.cluster.command import CommandKind
from corgi.base.ids import TopicId
from corgi.base.records import encode_batch, restamped
from corgi.core.state.commands import encode_feature_level
from corgi.wire.messages import Produce
from one_node import START_MS

INIT, ADD, ADD_OFFSETS, END, COMMIT_OFFSETS = 22, 24, 25, 26, 28


def node_at(level: int) -> KafkaNode:
    kafka = KafkaNode()
    kafka.node.recorded_level = level
    for group in kafka.node.groups:
        kafka.node.apply(group, [kafka.node.command(CommandKind.FEATURE_LEVEL, encode_feature_level(level))])
    return kafka


class Producer:
    """A transactional producer that speaks Kafka's protocol in given versions."""

    def __init__(self, world: KafkaNode, name: str = "payments", version: int = 4, **more: Any) -> None:
        self.world = world
        self.client = world.client()
        self.name = name
        self.begun = self.init(version, **more)
        self.id, self.epoch = self.begun.producer_id, self.begun.producer_epoch
        self.sequences: dict[tuple[int, int], int] = {}

    def init(self, version: int = 4, timeout_ms: int = 5_000, **more: Any) -> Any:
        timeout = datetime.timedelta(milliseconds=timeout_ms)
        fields = {"transactional_id": self.name, "transaction_timeout": timeout, **more}
        return self.client.call(fields_of(request(INIT, version), **fields))

    def add(self, topic: str, *partitions: int, version: int = 3) -> list[int]:
        cls = request(ADD, version)
        topics = (nested(cls, "v3_and_below_topics")(name=topic, partitions=partitions),)
        (found,) = self.client.call(self.of(cls, v3_and_below_topics=topics)).results_by_topic_v3_and_below
        return [int(one.partition_error_code) for one in found.results_by_partition]

    def add_offsets(self, group: str, version: int = 3) -> int:
        return int(self.client.call(self.of(request(ADD_OFFSETS, version), group_id=group)).error_code)

    def move(self, group: str, topic: str, offsets: dict[int, int], version: int = 3) -> list[int]:
        cls = request(COMMIT_OFFSETS, version)
        kind = nested(cls, "topics")
        part = nested(kind, "partitions")
        parts = tuple(
            fields_of(part, partition_index=i, committed_offset=o, committed_leader_epoch=-1, committed_metadata="m")
            for i, o in offsets.items()
        )
        topics = (kind(name=topic, partitions=parts),)
        more = {"generation_id": -1, "member_id": "", "group_instance_id": None}
        found = self.client.call(self.of(cls, group_id=group, topics=topics, **more))
        return [int(one.error_code) for one in found.topics[0].partitions]

    def end(self, *, commit: bool, version: int = 4) -> int:
        return int(self.client.call(self.of(request(END, version), committed=commit)).error_code)

    def of(self, cls: Any, **fields: Any) -> Any:
        return fields_of(
            cls,
            **{f"{prefix}transactional_id": self.name for prefix in ("", "v3_and_below_")},
            **{f"{prefix}producer_id": self.id for prefix in ("", "v3_and_below_")},
            **{f"{prefix}producer_epoch": self.epoch for prefix in ("", "v3_and_below_")},
            **fields,
        )

    def put(self, topic: TopicId, partition: int, value: bytes) -> int:
        sequence = self.sequences.get((topic, partition), 0)
        batch = restamped(
            encode_batch([(None, value, (), START_MS)]), self.id, self.epoch, sequence, transactional=True
        )
        client = self.world.node.client()
        reply = client.call(Produce(2, 1000, ((topic, partition, len(batch)),)), bytes(batch))
        self.sequences[topic, partition] = sequence + 1
        return int(reply.results[0][0])
