"""The table of Kafka's topic keys, and the honoured keys as Kafka's protocol shows them.

kafka_4_4_topic_defaults.json has the names and defaults that LogConfig.configKeys() returns in Kafka 4.4.0.
"""

import json
from pathlib import Path

import pytest

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.levels import Level
from corgi.base.topics.topic_settings import KAFKA_HINTS, ParsedSettings
from corgi.broker.kafka.topic_config import TopicKeys
from corgi.broker.kafka.topic_keys import APPLIED, INT64, KAFKA_KEYS, Treatment
from corgi.core.state.metadata.settings import check_compatible, check_level, check_settings

DEFAULTS = json.loads((Path(__file__).parent / "kafka_4_4_topic_defaults.json").read_text(encoding="utf-8"))
KEYS = TopicKeys(3)
TIERING = {"local.retention.ms", "local.retention.bytes", "remote.log.copy.disable"}


def test_the_table_has_exactly_the_keys_of_kafka() -> None:
    assert KAFKA_KEYS.keys() == DEFAULTS.keys()
    assert {KAFKA_KEYS[key].treatment for key in KAFKA_HINTS - TIERING - {"segment.ms"}} == {Treatment.HARMLESS}


@pytest.mark.parametrize("key", DEFAULTS)
def test_no_default_of_kafka_is_refused(key: str) -> None:
    verdict = KEYS.classify(key, DEFAULTS[key])
    assert verdict.treatment is not Treatment.REFUSED, verdict.reason
    check_settings(verdict.settings)


def test_a_reported_configuration_can_be_sent_back() -> None:
    check_level(KEYS.settings({entry.key: entry.value for entry in KEYS.entries_for({})}), levels.SERVED)


@pytest.mark.parametrize(
    ("key", "value", "stored"),
    [
        ("message.timestamp.type", "LogAppendTime", "LogAppendTime"),
        ("message.timestamp.type", "createtime", None),
        ("message.timestamp.after.max.ms", "3600000", "3600000"),
        ("message.timestamp.before.max.ms", INT64, None),
        ("max.compaction.lag.ms", "86400000", "86400000"),
        ("max.message.bytes", "10485760", "10485760"),
        ("min.cleanable.dirty.ratio", "1.0E-4", "0.0001"),
        ("min.cleanable.dirty.ratio", "0.009999999776482582", "0.01"),
        ("min.cleanable.dirty.ratio", "1.0", "1"),
        ("min.cleanable.dirty.ratio", "0.0", "0"),
        ("retention.ms", "0", "1"),
        ("retention.bytes", "-2", "-1"),
    ],
)
def test_honoured_values_become_settings(key: str, value: str, stored: str | None) -> None:
    verdict = KEYS.classify(key, value)
    assert (verdict.treatment, verdict.settings) == (Treatment.HONOURED, {APPLIED[key].setting: stored})


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("max.message.bytes", "16777217"),
        ("max.compaction.lag.ms", "0"),
        ("max.decompressed.message.bytes", "1000"),
        ("min.cleanable.dirty.ratio", "nan"),
        ("min.cleanable.dirty.ratio", "10"),
        ("min.insync.replicas", "3"),
        ("remote.storage.enable", "perhaps"),
        ("local.retention.ms", "soon"),
        ("unclean.leader.election.enable", "true"),
        ("confluent.value.schema.validation", "true"),
    ],
)
def test_refused_values_have_a_reason_that_names_the_key(key: str, value: str) -> None:
    verdict = KEYS.classify(key, value)
    assert (verdict.treatment, verdict.settings) == (Treatment.REFUSED, {})
    assert key in verdict.reason


def test_a_long_throttle_list_is_harmless() -> None:
    assert KEYS.classify("leader.replication.throttled.replicas", "0:1," * 500).treatment is Treatment.HARMLESS


@pytest.mark.parametrize(
    "config",
    [
        {"timestamp_type": "LogAppendTime"},
        {"timestamp_before_max_ms": "1"},
        {"timestamp_after_max_ms": "1"},
        {"max_compaction_lag_ms": "1"},
        {"max_batch_bytes": "8388609"},
    ],
    ids=str,
)
def test_new_settings_need_level_4(config: dict[str, str]) -> None:
    check_level(config, Level(4))
    with pytest.raises(CorgiError, match="feature level 4"):
        check_level(config, Level(3))


def test_the_maximum_compaction_lag_is_not_below_the_minimum() -> None:
    check_compatible({"min_compaction_lag_ms": "5", "max_compaction_lag_ms": "5"})
    with pytest.raises(CorgiError, match="must not be below"):
        check_compatible({"min_compaction_lag_ms": "6", "max_compaction_lag_ms": "5"})


def test_local_retention_applies_only_with_remote_storage() -> None:
    def limits(wanted: dict[str, str], **own: str) -> tuple[int, int]:
        changed = own | KEYS.settings(wanted)
        return ParsedSettings.of({key: value for key, value in changed.items() if value is not None}).local_retention

    enabled = {"remote.storage.enable": "True", "local.retention.ms": "5", "local.retention.bytes": "-2"}
    assert limits(enabled) == (5, -1)
    assert limits({"local.retention.ms": "5"}) == (-1, -1)
    assert limits(enabled | {"remote.log.copy.disable": "true"}) == (-1, -1)
    assert limits({"remote.storage.enable": "false"}, local_retention_ms="5") == (-1, -1)


def test_own_local_retention_is_reported_with_the_keys_of_kafka() -> None:
    reported = {entry.key: entry.value for entry in KEYS.entries_for({"local_retention_bytes": "7"})}
    assert (reported["remote.storage.enable"], reported["local.retention.bytes"]) == ("true", "7")


def test_request_for_a_higher_batch_limit_gets_the_highest() -> None:
    assert KEYS.settings({"max.message.bytes": "20971520"}) == {"max_batch_bytes": "16777216"}
