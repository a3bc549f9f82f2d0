"""The validation of topic settings at each boundary, and their parsed form."""

import dataclasses
import json
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tools import sdk_settings

from corgi.base import levels
from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.cluster.replica_sets import REPLICAS_MAX
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.dead_letters import LARGE_LETTER_BYTES_MAX, LETTER_BYTES_MAX
from corgi.base.limits import (
    BATCH_BYTES_DEFAULT,
    BATCH_BYTES_MAX,
    LARGE_BATCH_BYTES_MAX,
    PARTITIONS_MAX,
    PRIORITIES_MAX,
)
from corgi.base.topics.topic_settings import DEFAULTS, TABLE, ParsedSettings
from corgi.core.state.metadata import settings
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.partitions.index import PartitionLog

INT64_MAX = 2**63 - 1
QUEUES = {"queues": "true"}
SETTLED = {**QUEUES, "cleanup": "settled", "cleanup_groups": "g"}
REDRIVE = {"redrive_topic": "dead", "redrive_attempts": "3"}


def code_of(check, *arguments):
    try:
        check(*arguments)
    except CorgiError as error:
        return error.code
    return ""


def accepts(key, value):
    return not code_of(settings.check_settings, {key: str(value)})


def labels(count):
    return {f"label.{number}": "" for number in range(count)}


@pytest.mark.parametrize(
    ("key", "low", "high", "unlimited"),
    [
        ("retention_ms", 1, INT64_MAX, True),
        ("retention_bytes", 1, INT64_MAX, True),
        ("queue_messages_max", 1, INT64_MAX, True),
        ("queue_age_ms", 1, INT64_MAX, True),
        ("priorities", 1, PRIORITIES_MAX, False),
        ("redrive_attempts", 1, INT64_MAX, False),
        ("replicas", 1, REPLICAS_MAX - 1, False),
        ("delete_retention_ms", 0, INT64_MAX, False),
        ("min_compaction_lag_ms", 0, INT64_MAX, False),
        ("max_compaction_lag_ms", 1, INT64_MAX, False),
        ("timestamp_before_max_ms", 0, INT64_MAX, False),
        ("timestamp_after_max_ms", 0, INT64_MAX, False),
        ("max_batch_bytes", HEADER_BYTES, LARGE_BATCH_BYTES_MAX, False),
    ],
)
def test_number_is_accepted_exactly_in_its_range(key, low, high, unlimited):
    assert [accepts(key, value) for value in (low, high, high + 1, -2)] == [True, True, False, False]
    assert accepts(key, -1) == unlimited
    assert not low or not accepts(key, low - 1)
    assert not any(accepts(key, text) for text in ("", "1.0", "+1", " 1", "--1", "١٢٣", "0" * 19 + "1"))


@pytest.mark.parametrize(
    ("key", "good", "bad"),
    [
        (
            "min_cleanable_dirty_ratio",
            ["0", "1", "1.0", "0.123456"],
            ["1.000001", "0.1234567", "2", ".5", "0.x", "0.٥"],
        ),
        ("cleanup", ["delete", "compact", "compact,delete", "settled"], ["", "Delete"]),
        (
            "cleanup_groups",
            ["g" * 249, ",".join("g" * 64), '["a,b"]'],
            ["", "a,", "g" * 250, ",".join("g" * 65), "[1]"],
        ),
        ("segment.ms", ["x" * 100], ["x" * 101]),
        ("redrive_topic", ["t" * 249, "__t"], ["", "t" * 250, "a b", ".", "..", "__meta"]),
        ("label.anything", ["at all"], []),
        ("unknown", [], ["1"]),
    ],
)
def test_text_is_validated(key, good, bad):
    assert [text for text in (*good, *bad) if accepts(key, text)] == good


def test_label_or_default_does_not_end_the_validation():
    assert code_of(settings.check_settings, {"label.a": "", "queues": None}) == ""
    assert code_of(settings.check_settings, {"label.a": "", "queues": None, "keyless": "yes"}) == "invalid-argument"


def test_partition_count_is_bounded():
    codes = [code_of(settings.check_partition_count, count) for count in (0, 1, PARTITIONS_MAX, PARTITIONS_MAX + 1)]
    assert codes == ["invalid-argument", "", "", "invalid-argument"]


@pytest.mark.parametrize(
    ("good", "change"),
    [
        (QUEUES, {"cleanup": "compact"}),
        (SETTLED, {"queues": "false"}),
        (QUEUES, {"cleanup": "settled"}),
        (QUEUES, {"cleanup_groups": "g"}),
        ({"min_compaction_lag_ms": "5", "max_compaction_lag_ms": "5"}, {"max_compaction_lag_ms": "4"}),
        (labels(128) | QUEUES, {"label.more": ""}),
        (labels(128), {"label.more": ""}),
        (SETTLED, {"redrive_topic": "dead"}),
        (SETTLED, {"redrive_attempts": "3"}),
        (QUEUES, REDRIVE),
        ({"replicas": "1"}, {"durability": "memory"}),
        ({"availability": "available"}, {"durability": "memory"}),
        ({"availability": "available"}, {"delays": "true"}),
        ({"durability": "memory", "delays": "true"}, {"availability": "available"}),
        (QUEUES | {"queue_age_ms": "1"}, {"queues": "false"}),
        (QUEUES | {"keyless": "true"}, {"queues": "false"}),
        (QUEUES | {"priorities": "2"}, {"queues": "false"}),
        ({"priorities": "1"}, {"priorities": "2"}),
        (SETTLED | REDRIVE, {"cleanup": "delete"}),
    ],
)
def test_one_change_makes_settings_conflict(good, change):
    assert code_of(settings.check_compatible, good) == ""
    assert code_of(settings.check_compatible, good | change) == "invalid-argument"


@pytest.mark.parametrize(
    ("key", "value", "level"),
    [
        ("max_batch_bytes", BATCH_BYTES_MAX + 1, levels.LARGE_BATCHES),
        ("max_batch_bytes", LETTER_BYTES_MAX, levels.LARGE_DEAD_LETTERS),
        ("timestamp_type", "CreateTime", levels.APPEND_TIME),
        ("cleanup", "settled", levels.SETTLED_CLEANUP),
        ("cleanup_groups", "g", levels.SETTLED_CLEANUP),
        ("priorities", 2, levels.JOB_QUEUES),
        ("keyless", "true", levels.JOB_QUEUES),
        ("label.a", "", levels.POLLS),
        ("redrive_topic", "dead", levels.POLLS),
        ("mirror", "following", levels.MIRRORS),
        ("segment.ms", 1, 2),
        ("queues", "true", 2),
        ("replicas", 1, 2),
    ],
)
def test_setting_needs_exactly_its_feature_level(key, value, level):
    codes = [code_of(settings.check_level, {key: str(value)}, one) for one in (level - 1, level)]
    assert codes == ["unsupported-version", ""]


RELEASED_KEYS = json.loads(Path(__file__).with_name("released_settings.json").read_text(encoding="utf-8"))


def test_released_level_gains_no_setting():
    """Nodes of that release would refuse a record that newer nodes apply."""
    for level, keys in RELEASED_KEYS.items():
        assert {key for key, row in TABLE.items() if row.level == int(level)} == set(keys)


def test_settings_of_every_released_level_are_recorded():
    assert {int(level) for level in RELEASED_KEYS} >= set(range(levels.FIRST, levels.NEWEST))


def test_first_level_allows_its_own_settings_and_the_removal_of_others():
    config = {"max_batch_bytes": str(BATCH_BYTES_MAX), "cleanup": "compact", "queues": None, "mirror": None}
    assert code_of(settings.check_level, config, levels.FIRST) == ""


@pytest.mark.parametrize("size", [LETTER_BYTES_MAX, LARGE_LETTER_BYTES_MAX])
def test_only_dead_letters_may_have_their_batch_limit(size):
    config = {"max_batch_bytes": str(size)}
    assert accepts("max_batch_bytes", size)
    assert [code_of(settings.check_letter_limit, name, config) for name in ("t.dead.g", "t")] == [
        "",
        "invalid-argument",
    ]


@pytest.mark.parametrize(
    ("attribute", "config", "expected"),
    [
        ("max_batch_bytes", {"max_batch_bytes": str(HEADER_BYTES)}, HEADER_BYTES),
        ("max_batch_bytes", {"max_batch_bytes": str(HEADER_BYTES - 1)}, BATCH_BYTES_DEFAULT),
        ("max_batch_bytes", {"max_batch_bytes": str(LARGE_BATCH_BYTES_MAX)}, LARGE_BATCH_BYTES_MAX),
        ("retention", {"retention_ms": "1", "retention_bytes": "0"}, (1, -1)),
        ("retention", {"retention_bytes": "1", "cleanup": "compact,delete"}, (-1, 1)),
        ("retention", {"retention_ms": "1", "cleanup": "compact"}, (-1, -1)),
        ("queue_limits", {"queue_messages_max": "1", "queue_age_ms": "0"}, (1, -1)),
        ("settling_groups", SETTLED | {"cleanup_groups": "a, b"}, ("a", "b")),
        ("settling_groups", {"cleanup_groups": "a"}, ()),
        ("priorities", {}, 1),
        ("replicas", {}, 0),
        ("delete_retention_ms", {}, 86_400_000),
        ("delete_retention_ms", {"delete_retention_ms": "0"}, 0),
        ("min_compaction_lag_ms", {}, 0),
        ("min_compaction_lag_ms", {"min_compaction_lag_ms": "1"}, 1),
        ("max_compaction_lag_ms", {}, INT64_MAX),
        ("timestamp_bounds", {"timestamp_before_max_ms": "0", "timestamp_after_max_ms": str(INT64_MAX)}, (0, -1)),
        ("timestamp_bounds", {"timestamp_after_max_ms": "5", "timestamp_type": "LogAppendTime"}, (-1, -1)),
        ("min_cleanable_dirty_ratio", {}, 0.5),
        ("min_cleanable_dirty_ratio", {"min_cleanable_dirty_ratio": "0"}, 0),
    ],
)
def test_attribute(attribute, config, expected):
    assert getattr(ParsedSettings.of(config), attribute) == expected


def test_redrive_applies_only_to_the_declared_groups():
    assert [ParsedSettings.of(SETTLED | REDRIVE).redrive_of(group) for group in ("g", "other")] == [
        ("dead", 3),
        ("", 0),
    ]
    assert ParsedSettings.of(SETTLED).redrive_of("g") == ("", 0)


@given(st.dictionaries(st.sampled_from([*TABLE, "label.a", "of_a_later_release"]), st.text("01-.,[tru", max_size=5)))
def test_any_stored_text_can_be_parsed(config):
    assert ParsedSettings.of(config).max_batch_bytes >= HEADER_BYTES


def test_stated_default_equals_no_setting():
    stated = {key: row.default_text for key, row in TABLE.items() if row.default_text}
    assert {"retention_ms", "cleanup", "queues", "min_cleanable_dirty_ratio"} <= stated.keys()
    assert ParsedSettings.of(stated) == DEFAULTS


def test_partitions_share_their_topics_frozen_settings():
    topic = Topic("t", TopicId(20), 2, 0, 1, {"retention_ms": "007"}, 1)
    encoded = msgspec.msgpack.encode(topic)
    log = PartitionLog(topic.topic, 0)
    log.configure(dict(topic.config))
    assert log.settings is topic.settings
    assert log.settings.retention_ms == 7
    assert msgspec.msgpack.encode(topic) == encoded
    with pytest.raises(dataclasses.FrozenInstanceError):
        log.settings.retention_ms = 8


@pytest.mark.parametrize(
    ("key", "value", "code"),
    [
        ("replicas", "3", "invalid-argument"),
        ("durability", "memory", "invalid-argument"),
        ("queues", "true", "invalid-argument"),
        ("priorities", "2", "invalid-argument"),
        ("queues", "false", ""),
        ("delays", "true", ""),
    ],
)
def test_fixed_setting_cannot_change(key, value, code):
    assert code_of(settings.check_fixed, "t", DEFAULTS, ParsedSettings.of({key: value})) == code


def test_settings_of_the_sdk_are_current():
    assert sdk_settings.PATH.read_text(encoding="utf-8") == sdk_settings.source(), "run: make docs ARGS=--write"
