"""Kafka's error messages repeat only the beginning of a long argument."""

import pytest
from access_world import put
from kafka_world import KafkaNode

from corgi.base.support.quoting import QUOTED_CHARACTERS_MAX
from corgi.broker.kafka.apis import incremental_alter_configs as alter

TOPIC, BROKER, GROUP = 2, 4, 32
APPEND = 2
LONG = "§§§ " * 750


@pytest.mark.parametrize(
    ("kind", "name", "key", "operation"),
    [
        (TOPIC, LONG, "retention.ms", alter.SET),
        (BROKER, "", LONG, APPEND),
        (GROUP, "billing", LONG, alter.SET),
    ],
    ids=["topic", "broker-key", "group-key"],
)
def test_refused_change_quotes_the_beginning(kind, name, key, operation):
    resource = alter.Resource(kind, name, (alter.Config(key, operation, "1"),))
    [result] = put(KafkaNode().client(), alter, alter.Request((resource,), False)).results
    assert 0 < result.message.count("§") <= QUOTED_CHARACTERS_MAX * 3 // 4
