"""The read-only broker configuration keys that clients and consoles query, with their values in Corgi."""

from __future__ import annotations

from typing import TYPE_CHECKING

from corgi.base.limits import BATCH_BYTES_DEFAULT, PARTITIONS_MAX, PRODUCER_IDLE_S, TRANSACTION_IDLE_S
from corgi.kafka.topic_config import APPLIED, ConfigEntry, Kind, Source

if TYPE_CHECKING:
    from corgi.kafka.context import KafkaContext


def _ms(seconds: float) -> str:
    return str(int(seconds * 1000))


def broker_entries(context: KafkaContext, listener: str) -> list[ConfigEntry]:
    """Return this node's keys, sorted by name, as seen from a listener."""
    options, nodes = context.options, context.replication()
    own = context.node.options.node
    host, port = context.brokers(listener).get(own, ("", 0))
    configured = (
        ("broker.id", str(own), Kind.INT, "this node's id"),
        ("node.id", str(own), Kind.INT, "this node's id"),
        ("broker.rack", context.node.options.labels.get(own, ""), Kind.STRING, "this node's failure domain"),
        ("advertised.listeners", f"{listener}://{host}:{port}", Kind.LIST, "where clients reach this node"),
        ("auto.create.topics.enable", str(options.create_topics).lower(), Kind.BOOLEAN, "kafka_create_topics"),
        ("num.partitions", str(options.partitions), Kind.INT, "kafka_partitions"),
    )
    always = (
        ("default.replication.factor", str(nodes), Kind.INT, "replicas of a partition"),
        ("min.insync.replicas", str(nodes // 2 + 1), Kind.INT, "disks that store every acknowledged write"),
        ("offsets.topic.replication.factor", str(nodes), Kind.INT, "replicas of a partition"),
        ("transaction.state.log.replication.factor", str(nodes), Kind.INT, "replicas of a partition"),
        ("transaction.state.log.min.isr", str(nodes // 2 + 1), Kind.INT, "a majority"),
        ("unclean.leader.election.enable", "false", Kind.BOOLEAN, "acknowledged records are never discarded"),
        ("delete.topic.enable", "true", Kind.BOOLEAN, "topics can be deleted"),
        ("compression.type", "producer", Kind.STRING, "batches are stored as produced"),
        ("log.message.timestamp.type", "CreateTime", Kind.STRING, "producers set the timestamps"),
        ("log.cleaner.enable", "true", Kind.BOOLEAN, "compaction is configured per topic"),
        ("log.retention.hours", "-1", Kind.INT, "retention is configured per topic"),
        ("max.partitions.per.topic", str(PARTITIONS_MAX), Kind.INT, "the partition limit of a topic"),
        ("producer.id.expiration.ms", _ms(PRODUCER_IDLE_S), Kind.INT, "when an idle producer id expires"),
        ("transactional.id.expiration.ms", _ms(TRANSACTION_IDLE_S), Kind.INT, "when an idle id expires"),
        ("message.max.bytes", str(BATCH_BYTES_DEFAULT), Kind.INT, "the default batch size limit"),
    )
    found = {
        key: ConfigEntry(key, value, True, Source.STATIC_BROKER, kind, what) for key, value, kind, what in configured
    }
    found |= {key: ConfigEntry(key, value, True, Source.DEFAULT, kind, what) for key, value, kind, what in always}
    for applied in APPLIED.values():
        key = applied.broker_key
        if key:
            found.setdefault(key, ConfigEntry(key, applied.default, True, Source.DEFAULT, applied.kind, applied.what))
    return sorted(found.values(), key=lambda one: one.key)
