"""Kafka's broker keys: their values in Corgi, and the translation of those that are cluster settings."""

from collections.abc import Mapping

from corgi.base.errors import CorgiError
from corgi.base.limits import BATCH_BYTES_DEFAULT, PARTITIONS_MAX, PRODUCER_IDLE_S
from corgi.broker.kafka.topic_config import ConfigEntry, Source
from corgi.broker.kafka.topic_keys import APPLIED, Kind
from corgi.core.state.metadata.cluster_settings import (
    CLUSTER_SETTINGS,
    OFFSET_EXPIRY,
    check_cluster_settings,
    effective,
)
lazy from corgi.broker.kafka.context import KafkaContext

CLUSTER_KEYS = {setting.kafka_key: name for name, setting in CLUSTER_SETTINGS.items() if setting.kafka_key}
_NODE_KEYS = {
    "auto.create.topics.enable": "kafka_create_topics",
    "num.partitions": "kafka_partitions",
    "broker.rack": "label",
}
_TOPIC_KEYS = {applied.broker_key: key for key, applied in APPLIED.items() if applied.broker_key}


def cluster_changes(broker: str, wanted: Mapping[str, str | None]) -> dict[str, str | None]:
    """Translate a change of broker keys to cluster settings. Raises CorgiError "invalid-argument" with the remedy."""
    for key in sorted(wanted, key=CLUSTER_KEYS.__contains__):
        if broker or key not in CLUSTER_KEYS:
            raise CorgiError("invalid-argument", _remedy(key))
    if broker:
        raise CorgiError("invalid-argument", "the keys of a single node are read-only")
    changes = {CLUSTER_KEYS[key]: value for key, value in wanted.items()}
    check_cluster_settings(changes)
    return changes


def _remedy(key: str) -> str:
    if key in CLUSTER_KEYS:
        command = f"corgi cluster settings {CLUSTER_KEYS[key]}=VALUE"
        return f"{key} applies to all nodes: set it with --entity-default, or run: {command}"
    if key == "offsets.retention.minutes":
        return f"to let offsets expire, run: corgi cluster settings {OFFSET_EXPIRY}=MILLISECONDS"
    if key in _NODE_KEYS:
        return f"to change {key}, set {_NODE_KEYS[key]} in the node's configuration file and restart the node"
    if key in _TOPIC_KEYS:
        return f"{key} has no cluster-wide default: set {_TOPIC_KEYS[key]} on each topic"
    return f"{key[:100]} cannot be changed in Corgi; the broker keys that can are {', '.join(CLUSTER_KEYS)}"


def cluster_entries(context: KafkaContext, *, of_node: bool = False) -> list[ConfigEntry]:
    """Return the cluster settings that an operator has set, or with ``of_node`` all of them, as read-only."""
    stored = context.node.meta.nodes.view.settings
    return [
        ConfigEntry(
            one.kafka_key, effective(stored)[name], of_node, Source.CLUSTER if name in stored else Source.DEFAULT,
            Kind.LONG, one.what,
        )
        for name, one in CLUSTER_SETTINGS.items()
        if one.kafka_key and (of_node or name in stored)
    ]  # fmt: skip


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
        ("log.cleaner.enable", "true", Kind.BOOLEAN, "compaction is configured per topic"),
        ("log.retention.hours", "-1", Kind.INT, "see log.retention.ms"),
        ("max.partitions.per.topic", str(PARTITIONS_MAX), Kind.INT, "the partition limit of a topic"),
        ("producer.id.expiration.ms", _ms(PRODUCER_IDLE_S), Kind.INT, "when an idle producer id expires"),
        ("message.max.bytes", str(BATCH_BYTES_DEFAULT), Kind.INT, "the default batch size limit"),
    )
    found = {
        key: ConfigEntry(key, value, True, Source.STATIC_BROKER, kind, what) for key, value, kind, what in configured
    }
    found |= {key: ConfigEntry(key, value, True, Source.DEFAULT, kind, what) for key, value, kind, what in always}
    found |= {entry.key: entry for entry in cluster_entries(context, of_node=True)}
    for applied in APPLIED.values():
        key = applied.broker_key
        if key:
            found.setdefault(key, ConfigEntry(key, applied.default, True, Source.DEFAULT, applied.kind, applied.what))
    return sorted(found.values(), key=lambda one: one.key)
