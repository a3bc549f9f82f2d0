"""Selecting topics, translating their settings and ACLs, and planning."""

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.broker.kafka.apis.describe_acls import Resource, Rule
from corgi.broker.kafka.apis.describe_configs import Config
from corgi.mirror.kafka.translation import translate_acls, translate_settings
from corgi.mirror.plan import Selection, pattern, plan_topic
from corgi.mirror.source import Acl, Leader, Settings, SourceTopic
from corgi.wire.messages import TopicInfo

SOURCE = SourceTopic("t", "cluster", "id", (Leader(1, 0), Leader(2, 0)))
TOPIC, BROKER = 1, 4  # where Kafka says that a value is set


def translated(*configs: tuple[str, str, int], **overrides: str) -> Settings:
    listed = [Config(name, value, False, source) for name, value, source in configs]
    return translate_settings(listed, {key.replace("_", "."): value for key, value in overrides.items()}, 3)


def copy(**settings: str) -> TopicInfo:
    return TopicInfo("t", TopicId(16), (0,), {"mirror": "following", "mirror_origin": "cluster/id", **settings})


def test_patterns_match_whole_names() -> None:
    selection = Selection(pattern(["orders.*", "a"], ["orders.test"]))
    names = ["orders", "orders.test", "orders.tests", "a", "ab", "my.orders"]
    assert [name for name in names if selection.has_topic(name)] == ["orders", "orders.tests", "a"]


def test_a_glob_is_refused_with_a_hint() -> None:
    with pytest.raises(CorgiError, match="regular expressions"):
        pattern(["*"])


def test_the_brokers_defaults_become_settings_of_the_topic() -> None:
    found = translated(
        ("retention.ms", "604800000", BROKER), ("segment.ms", "5", BROKER), ("segment.bytes", "9", TOPIC)
    )
    assert found == Settings({"retention_ms": "604800000", "segment.bytes": "9"})


def test_a_setting_without_an_equivalent_is_reported_and_the_others_are_kept() -> None:
    found = translated(("cleanup.policy", "compact", TOPIC), ("vendor.tier", "hot", TOPIC))
    assert found == Settings({"cleanup": "compact"}, ("vendor.tier=hot: Corgi has no such setting",))


def test_a_refused_value_that_matters_needs_an_override() -> None:
    huge = ("max.message.bytes", "2000000000", TOPIC)
    assert "max.message.bytes=2000000000" in translated(huge).refusal
    assert plan_topic(SOURCE, None, translated(huge), {}).action == "skip"
    assert translated(huge, max_message_bytes="2000000") == Settings({"max_batch_bytes": "2000000"})
    assert translated(huge, max_message_bytes="") == Settings({})


def test_every_acl_is_listed() -> None:
    rules = (Rule("User:ada", "*", 3, 3), Rule("User:bob", "10.0.0.1", 4, 2), Rule("Group:ops", "*", 3, 3))
    found = translate_acls([Resource(2, "orders", 4, rules), Resource(6, "token", 3, rules[:1])])
    assert [one for one in found if not one.problem] == [Acl("allow User:ada to read on topic orders*")]
    assert len(found) == 4


@pytest.mark.parametrize(
    ("target", "action"),
    [
        (None, "create"),
        (copy(), "follow"),
        (copy(mirror_origin="cluster/"), "follow"),
        (copy(mirror_origin="cluster/earlier"), "stop"),
        (copy(mirror_origin="another/id"), "skip"),
        (copy(mirror="promoted", mirror_origin="cluster/earlier"), "promoted"),
        (TopicInfo("t", TopicId(16), (0,), {}), "skip"),
    ],
)
def test_the_action_depends_on_the_origin(target: TopicInfo | None, action: str) -> None:
    assert plan_topic(SOURCE, target, Settings({}), {}).action == action


def test_only_differences_are_changed() -> None:
    plan = plan_topic(
        SOURCE, copy(cleanup="compact", retention_ms="5"), Settings({"retention_ms": "5", "delays": "true"}), {}
    )
    assert (plan.changes, plan.more_partitions) == ({"cleanup": None, "delays": "true"}, 2)


def test_unreadable_settings_change_nothing() -> None:
    assert plan_topic(SOURCE, copy(cleanup="compact"), Settings({}, refusal="denied"), {}).changes == {}


def test_a_reserved_name_is_skipped() -> None:
    assert "reserved" in plan_topic(SOURCE._replace(name="__meta"), None, Settings({}), {}).reason
