"""DescribeConfigs reports a topic's settings as they were written, so that a declarative tool sees no difference."""

import dataclasses
from pathlib import Path
from typing import Any

import pytest
from admin_requests import ALTER, INCREMENTAL, TOPIC, alter, create, created, describe, told
from benchmarks.brokers.packages import Packages
from benchmarks.brokers.servers.kafka import Kafka
from confluent_kafka import admin
from kafka_world import KafkaClient, KafkaNode

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.levels import Level
from corgi.broker.kafka.topic_config import Source, TopicKeys
from corgi.broker.kafka.topic_keys import KAFKA_KEYS
from corgi.wire.messages import AlterTopic
from corgi.wire.node_messages import ConfigureCluster
from process_cluster import ProcessCluster
from suites.requirements import CLIENTS
from waiting import PATIENCE_S, eventually_sync

SET, DELETE, APPEND, SUBTRACT = range(4)
DEFAULTS = {entry.key: entry.value for entry in TopicKeys(3).entries_for({})}
FIXED_AT_CREATION = ("corgi.queues", "corgi.durability", "corgi.partitioner")
SPELLINGS = [
    ("cleanup.policy", "delete,compact"),
    ("cleanup.policy", "compact, delete"),
    ("cleanup.policy", "Compact"),
    ("compression.type", "ZSTD"),
    ("follower.replication.throttled.replicas", "0:1," * 500 + "1:1"),
    ("leader.replication.throttled.replicas", "*"),
    ("local.retention.ms", "1000"),
    ("max.message.bytes", "0100000"),
    ("message.downconversion.enable", "true"),
    ("message.format.version", "2.8"),
    ("message.timestamp.type", "createtime"),
    ("message.timestamp.type", "logappendtime"),
    ("min.cleanable.dirty.ratio", "0.50"),
    ("min.cleanable.dirty.ratio", "1.0"),
    ("min.cleanable.dirty.ratio", "1.0E-4"),
    ("min.insync.replicas", "1"),
    ("remote.copy.lag.ms", "5"),
    ("remote.storage.enable", "FALSE"),
    ("remote.storage.enable", "True"),
    ("retention.bytes", "-2"),
    ("retention.bytes", "0"),
    ("retention.ms", "0"),
    ("unclean.leader.election.enable", "False"),
]
CASES = [pytest.param(key, text, id=f"{key}={text[:20]}") for key, text in [*DEFAULTS.items(), *SPELLINGS]]


def new_client(level: Level = levels.NEWEST) -> KafkaClient:
    world = KafkaNode()
    world.node.groups[0].machine.level = level
    world.node.options = dataclasses.replace(world.node.options, object_store="file:///objects")
    return world.client()


def own(client: KafkaClient, name: str = "t") -> dict[str, str]:
    return {key: text for key, (text, source, _) in told(client, TOPIC, name).items() if source == Source.TOPIC}


def declare(client: KafkaClient, configs: dict[str, str], name: str = "t") -> None:
    assert created(client, {"name": name, "configs": configs}) == [(0, None)]


def change(client: KafkaClient, *configs: tuple[Any, ...], api: int = INCREMENTAL) -> None:
    (result,) = client.call(alter(api, 1, TOPIC, "t", *configs)).responses
    assert result.error_code == 0, result.error_message


def change_by_sdk(client: KafkaClient, **settings: str | None) -> None:
    assert client.world.node.client().call(AlterTopic("t", config=settings)).error == 0


@pytest.mark.long
@pytest.mark.parametrize(("key", "text"), CASES)
def test_each_api_keeps_the_text_until_the_key_is_deleted(key: str, text: str) -> None:
    client = new_client()
    declare(client, {key: text})
    assert own(client) == {key: text}
    if key in FIXED_AT_CREATION:
        return
    change(client, (key, DELETE, None))
    assert own(client) == {}
    change(client, (key, SET, text))
    assert own(client) == {key: text}
    change(client, ("segment.jitter.ms", "7"), api=ALTER)
    assert own(client) == {"segment.jitter.ms": "7"}
    change(client, (key, text), api=ALTER)
    assert own(client) == {key: text}


@pytest.mark.parametrize("validate_only", [False, True])
def test_creation_responds_with_all_keys_as_written(validate_only: bool) -> None:
    configs = DEFAULTS | dict(SPELLINGS[:1])
    (result,) = new_client().call(create(7, {"name": "t", "configs": configs}, validate_only=validate_only)).topics
    assert {one.name: one.value for one in result.configs if one.config_source == Source.TOPIC} == configs


def test_spelling_changes_nothing_for_the_sdk() -> None:
    client = new_client()
    declare(client, {"cleanup.policy": "compact,delete"})
    change(client, ("cleanup.policy", SET, "delete,compact"), ("min.insync.replicas", SET, "1"))
    assert own(client) == {"cleanup.policy": "delete,compact", "min.insync.replicas": "1"}
    assert client.world.node.services.administration.topic_info("t").config == {"cleanup": "compact,delete"}


def test_list_operations_keep_the_order() -> None:
    client = new_client()
    declare(client, {})
    change(client, ("cleanup.policy", APPEND, "compact"))
    change(client, ("cleanup.policy", APPEND, "delete"))
    assert own(client) == {"cleanup.policy": "delete,compact"}
    change(client, ("cleanup.policy", SUBTRACT, "delete"))
    assert own(client) == {"cleanup.policy": "compact"}


def test_sdk_replaces_only_the_texts_that_it_outdates() -> None:
    client = new_client()
    declared = {"cleanup.policy": "delete,compact", "retention.ms": "0", "message.timestamp.type": "CreateTime"}
    declare(client, declared)
    change_by_sdk(client, cleanup="compact,delete", retention_ms="5000")
    assert own(client) == declared | {"retention.ms": "5000"}
    change_by_sdk(client, retention_ms="1", timestamp_type=None, cleanup=None)
    assert own(client) == {"retention.ms": "1"}


def test_local_retention_of_the_sdk_replaces_kafkas_texts() -> None:
    client = new_client()
    declare(client, {"remote.storage.enable": "false", "local.retention.ms": "1000"})
    change_by_sdk(client, local_retention_bytes="5000")
    assert own(client) == {"remote.storage.enable": "true", "local.retention.bytes": "5000"}


def test_default_of_the_cluster_is_not_the_topics_own() -> None:
    client = new_client()
    assert client.world.node.client().call(ConfigureCluster({"retention_ms": "5000"})).error == 0
    declare(client, {})
    inherited = ("5000", Source.CLUSTER, False)
    assert told(client, TOPIC, "t")["retention.ms"] == inherited
    change(client, ("retention.ms", SET, "5000"))
    assert own(client) == {"retention.ms": "5000"}
    change(client, ("retention.ms", DELETE, None))
    assert told(client, TOPIC, "t")["retention.ms"] == inherited
    change_by_sdk(client, retention_ms="5000")
    assert own(client) == {"retention.ms": "5000"}


def test_topics_with_equal_settings_keep_their_own_texts() -> None:
    client = new_client()
    declare(client, {"min.insync.replicas": "1"}, "a")
    declare(client, {}, "b")
    first, second = (describe(4, TOPIC, name, ("min.insync.replicas",)) for name in "ab")
    results = client.call(dataclasses.replace(first, resources=first.resources + second.resources)).results
    assert [result.configs[0].value for result in results] == ["1", "2"]


def test_native_client_cannot_set_texts() -> None:
    with pytest.raises(CorgiError, match="kafka_texts"):
        AlterTopic("t", kafka_texts={"retention.ms": "1"}).check()


# Kafka reports a parsed value, so these are the spellings that it keeps too.
CANONICAL = {key: text for key, text in DEFAULTS.items() if key in KAFKA_KEYS and not key.startswith("internal.")} | {
    "cleanup.policy": "delete,compact",
    "min.cleanable.dirty.ratio": "1.0E-4",
    "min.insync.replicas": "1",
    "retention.ms": "0",
}


def reported_by(servers: str) -> dict[str, str]:
    client = admin.AdminClient({"bootstrap.servers": servers, "log_level": 0})
    resource = admin.ConfigResource(admin.ResourceType.TOPIC, "t")
    future = client.describe_configs([resource])[resource]
    entries = {} if future.exception(PATIENCE_S) else future.result()
    return {key: entry.value for key, entry in entries.items() if entry.source == Source.TOPIC}


def declare_in(servers: str) -> None:
    client = admin.AdminClient({"bootstrap.servers": servers, "log_level": 0})
    client.create_topics([admin.NewTopic("t", 1, 3, config=CANONICAL)])["t"].result(PATIENCE_S)


@pytest.mark.long
def test_texts_survive_a_restart(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path / "cluster", nodes=3, groups=1, kafka_port=0) as cluster:
        declare_in(cluster.kafka)
        cluster.kill(1, 2, 3)
        cluster.start_nodes(cluster.nodes)
        eventually_sync(lambda: reported_by(cluster.kafka) == CANONICAL)


@pytest.mark.campaign
@pytest.mark.integration("kafka")
def test_kafka_reports_the_same(tmp_path: Path) -> None:
    kafka = Kafka(tmp_path / "nodes", Packages(CLIENTS), synced=False)
    try:
        kafka.start()
        servers = ",".join(kafka.addresses(kafka.ways[0]))
        declare_in(servers)
        eventually_sync(lambda: reported_by(servers))
        assert reported_by(servers) == CANONICAL
    finally:
        kafka.stop()
