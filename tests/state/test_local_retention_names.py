"""A topic's local retention has one value, whether Corgi's or Kafka's names change it."""

import itertools

import pytest

from corgi.base.mirroring import mirrors
from corgi.base.topics.topic_settings import KAFKA_HINTS, KAFKA_LOCAL_RETENTION, ParsedSettings
from corgi.broker.kafka.topic_config import TopicKeys, resets_except
from corgi.broker.kafka.topic_keys import APPLIED
from corgi.core.state.metadata.local_retention import changed_settings

KEYS = TopicKeys(3)
BY_KAFKA = {"remote.storage.enable": "true", "local.retention.ms": "1000"}
BY_CORGI = {"local_retention_ms": "1000"}
BY_BOTH = BY_KAFKA | {"local_retention_ms": "7"}  # as release 0.5.0 could store it
WITH_IDLE_HINT = BY_CORGI | {"local.retention.ms": "7"}
TURNED_ON = [BY_KAFKA, BY_CORGI, BY_BOTH, WITH_IDLE_HINT]
CHANGES = [  # each with the limit in ms that it asks for
    ({"local_retention_ms": "5"}, 5),
    (KEYS.settings({"local.retention.ms": "6"}), 6),
    (KEYS.settings({"remote.storage.enable": "true", "local.retention.ms": "8"}), 8),
]


@pytest.mark.parametrize("start", TURNED_ON)
def test_latest_change_wins(start):
    for steps in itertools.product(CHANGES, repeat=3):
        config = start
        for changes, limit in steps:
            config = changed_settings(config, changes)
            assert ParsedSettings.of(config).local_retention == (limit, -1)
            assert not config.keys() >= {"local_retention_ms", "local.retention.ms"}
            assert {one.key: one.value for one in KEYS.entries_for(config)}["local.retention.ms"] == str(limit)


@pytest.mark.parametrize("start", TURNED_ON)
@pytest.mark.parametrize(
    "changes",
    [
        {"local_retention_ms": "-1", "local_retention_bytes": "-1"},
        {"local_retention_ms": None},
        KEYS.settings({"remote.storage.enable": "false"}),
        resets_except({}),
    ],
)
def test_either_name_turns_object_storage_off(start, changes):
    assert not ParsedSettings.of(changed_settings(start, changes)).uses_object_storage


@pytest.mark.parametrize("start", TURNED_ON)
@pytest.mark.parametrize("value", [None, "-2"])
def test_kafka_name_removes_the_limit(start, value):
    assert ParsedSettings.of(changed_settings(start, {"local.retention.ms": value})).local_retention == (-1, -1)


@pytest.mark.parametrize("start", TURNED_ON)
@pytest.mark.parametrize("changes", [{"retention_ms": "9"}, {"remote.storage.enable": "true"}])
def test_other_changes_keep_the_limit_under_one_name(start, changes):
    config = changed_settings(start, changes)
    assert ParsedSettings.of(config).local_retention == (1000, -1)
    assert "7" not in config.values()


def test_kafka_limit_waits_for_remote_storage():
    config = changed_settings(BY_KAFKA, KEYS.settings({"remote.storage.enable": "false"}))
    config = changed_settings(config, {"local.retention.bytes": "5"})
    assert ParsedSettings.of(config).local_retention == (-1, -1)
    assert ParsedSettings.of(changed_settings(config, {"remote.storage.enable": "true"})).local_retention == (1000, 5)


def test_copy_keeps_both_names_of_its_source():
    settings = BY_BOTH | {mirrors.STATE: mirrors.FOLLOWING}
    assert changed_settings({}, settings) == settings


def test_no_other_kafka_key_is_stored_beside_a_corgi_setting():
    stored_as_is = {key for key, row in APPLIED.items() if row.setting in KAFKA_HINTS}
    assert stored_as_is == {*KAFKA_LOCAL_RETENTION, "remote.log.copy.disable"}
