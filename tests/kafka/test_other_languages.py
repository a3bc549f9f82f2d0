"""Unmodified Kafka clients in other languages against three nodes."""

import pytest
from foreign import CLIENTS, Member, each, follow, needs, run
from group_support import PARTITIONS, coordinator_of, publish
from keyed_records import COUNT, by_key, keys_of, read_by_confluent

from process_cluster import ProcessCluster

pytestmark = pytest.mark.long

CODECS = [
    ("kafkajs", "none"), ("kafkajs", "gzip"), ("kafka-python", "none"), ("kafka-python", "gzip"),
    ("sarama", "none"), ("sarama", "zstd"),
    *[(client, codec) for client in ("java", "franz-go") for codec in ("none", "gzip", "snappy", "lz4", "zstd")],
]  # fmt: skip  # other codecs would need more packages
PLACES = {"kafkajs"}  # it reports only the offset of a batch's first record


@pytest.mark.parametrize(("client", "codec"), [pytest.param(*case, marks=needs(case[0])) for case in CODECS])
def test_client_publishes_and_reads(cluster: ProcessCluster, topic: str, client: str, codec: str) -> None:
    told = run(client, "copy", cluster.kafka, topic, codec, str(COUNT))
    places = {tuple(place) for place in told["places"]}
    assert len(places) == (len(told["places"]) if client in PLACES else COUNT)
    assert by_key([(key.encode(), value.encode()) for key, value in told["read"]]) == by_key(keys_of())
    assert by_key(read_by_confluent(cluster.kafka, topic, PARTITIONS)) == by_key(keys_of())


@pytest.mark.parametrize("client", each(CLIENTS))
def test_transactions_are_atomic(cluster: ProcessCluster, topic: str, client: str) -> None:
    told = run(client, "transact", cluster.kafka, topic, f"group-{topic}", "4")
    committed = sorted([f"{number}-{partition}" for number in (0, 2) for partition in range(PARTITIONS)] + ["heir"])
    assert sorted(told["read"]) == committed
    assert told["offset"] == 2, "the offset of an aborted transaction is ignored"
    assert told["fenced"]


@pytest.mark.parametrize("client", each([client for client in CLIENTS if client != "kafka-python"]))
def test_client_administers_topics(cluster: ProcessCluster, topic: str, client: str) -> None:
    assert run(client, "administer", cluster.kafka, topic) == {
        "nodes": 3,
        "refused": "TOPIC_ALREADY_EXISTS",
        "partitions": 4,
        "retention": ["60000", "120000"],
        "offsets": [2, 5],
        "group": ["Empty", True, False],
        "exists": False,
    }


@pytest.mark.parametrize("client", each(["kafkajs"]))
def test_consumer_continues_after_retention_and_a_reset(cluster: ProcessCluster, topic: str, client: str) -> None:
    assert run(client, "recover", cluster.kafka, topic, f"group-{topic}") == {"firsts": [5, 5], "resets": [-1, -2]}


@pytest.mark.parametrize("client", each(CLIENTS))
def test_members_share_a_topic_and_survive_a_coordinator_failover(
    cluster: ProcessCluster, topic: str, client: str
) -> None:
    publish(cluster.kafka, topic, range(30))
    with Member(client, cluster.kafka, topic, topic) as one:
        follow([one], lambda: len(one.held) == PARTITIONS and len(one.read) == 30)
        with Member(client, cluster.kafka, topic, topic) as two:
            both = [one, two]
            follow(both, lambda: sorted([len(one.held), len(two.held)]) == [1, 2])
            node = coordinator_of(cluster, topic)
            cluster.kill(node)
            try:
                publish(cluster.kafka, topic, range(30, 60))
                follow(both, lambda: len({*one.read, *two.read}) == 60)
            finally:
                cluster.start_nodes([cluster.node(node)])
            two.leave()
            follow([one], lambda: len(one.held) == PARTITIONS)
        publish(cluster.kafka, topic, range(60, 90))
        follow(both, lambda: len({*one.read, *two.read}) == 90)
        one.leave()
    assert len(one.read) + len(two.read) < 180, "committed records are not read repeatedly"
