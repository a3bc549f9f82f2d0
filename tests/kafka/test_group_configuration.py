"""Group settings, pattern subscriptions and assignors, through Kafka's APIs on one node."""

from typing import Any

import pytest
from access_world import MINE, a_world, come, put
from kafka_world import KafkaClient, KafkaNode

from corgi.base.auth.access import Kind, Operation, Rule
from corgi.broker.consumers import coordinator, topic_patterns
from corgi.broker.consumers.records import settings_key
from corgi.broker.kafka.apis import (
    consumer_group_describe,
    describe_configs,
    list_groups,
    share_group_describe,
    share_group_heartbeat,
)
from corgi.broker.kafka.apis import consumer_group_heartbeat as heartbeat
from corgi.broker.kafka.apis import incremental_alter_configs as alter
from corgi.broker.kafka.errors import Code
from corgi.broker.service.group_settings import SETTINGS
from corgi.wire.messages import DeleteTopic

pytestmark = pytest.mark.long


GROUP = 32


@pytest.fixture
def client() -> KafkaClient:
    return KafkaNode().client()


def configure(client: KafkaClient, settings: dict[str, str | None], *, validate_only: bool = False) -> Code:
    configs = [
        alter.Config(key, alter.DELETE if value is None else alter.SET, value) for key, value in settings.items()
    ]
    request = alter.Request((alter.Resource(GROUP, "g", tuple(configs)),), validate_only)
    return Code(put(client, alter, request).results[0].error)


def changed_settings(client: KafkaClient) -> dict[str, str]:
    [result] = put(client, describe_configs, describe_configs.Request((describe_configs.Resource(GROUP, "g"),))).results
    assert {config.name for config in result.configs} == set(SETTINGS)
    return {config.name: config.value for config in result.configs if config.value != SETTINGS[config.name].default}


class Consumer:
    """A KIP-848 member that sends its subscription once, and takes whatever it is assigned."""

    def __init__(self, client: KafkaClient, name: str, **subscription: Any) -> None:
        self.client, self.name = client, name
        self.epoch, self.interval_ms, self.error, self.message = 0, 0, 0, ""
        self.owned: Any = ()
        self.beat(**subscription)

    def beat(self, **changes: Any) -> None:
        request = heartbeat.Request("g", self.name, self.epoch, owned=self.owned, **changes)
        response = put(self.client, heartbeat, request)
        self.error, self.message, self.interval_ms = response.error, response.message, response.interval_ms
        self.epoch = self.epoch if response.error else response.epoch
        self.owned = self.owned if response.assignment is None else response.assignment.topics

    @property
    def held(self) -> dict[str, list[int]]:
        topics = [(self.client.world.context.topic_of(one.topic_id), one.partitions) for one in self.owned]
        return {topic.name: sorted(partitions) for topic, partitions in topics if topic is not None}


def settle(*consumers: Consumer) -> None:
    for _ in range(5):
        consumers[0].client.world.node.wait(0.1)
        for consumer in consumers:
            consumer.beat()
            assert consumer.error == 0


def described(client: KafkaClient) -> Any:
    return put(client, consumer_group_describe, consumer_group_describe.Request(("g",), operations=False)).groups[0]


# -- settings ---------------------------------------------------------------------------------------------------------


def test_settings_are_stored_described_and_deleted(client: KafkaClient) -> None:
    wanted = {
        "share.isolation.level": "read_committed", "share.auto.offset.reset": "by_duration:P1DT2H3M4.5S",
        "share.partition.max.record.locks": "100", "share.renew.acknowledge.enable": "false",
        "consumer.session.timeout.ms": "50000", "consumer.assignor.offload.enable": "false",
    }  # fmt: skip
    assert configure(client, dict(wanted), validate_only=True) == Code.NONE
    assert changed_settings(client) == {}
    assert configure(client, dict(wanted)) == Code.NONE
    assert changed_settings(client) == wanted
    assert [one.group for one in put(client, list_groups, list_groups.Request()).groups] in ([], ["g"])
    assert configure(client, dict.fromkeys(wanted)) == Code.NONE
    assert changed_settings(client) == {}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("share.isolation.level", "serializable"),
        *[("share.auto.offset.reset", f"by_duration:{text}") for text in ("", "P", "PT", "-PT1H", "P1Y", "1h")],
        ("share.auto.offset.reset", "by_duration:PnDTnHnMn.nS"),
        ("share.delivery.count.limit", "0" * 11 + "5" + "0" * 5_000),
        ("share.heartbeat.interval.ms", "45000"),
        ("consumer.session.timeout.ms", "1000"),
        ("streams.num.standby.replicas", "1"),
    ],
    ids=lambda text: text[:30],
)
def test_an_invalid_setting_changes_nothing(client: KafkaClient, key: str, value: str) -> None:
    assert configure(client, {"corgi.retry.delay.ms": "5", key: value}) == Code.INVALID_CONFIG
    assert changed_settings(client) == {}


def test_consumer_settings_outlive_changes_of_the_members_and_take_effect(client: KafkaClient) -> None:
    client.world.node.create("orders", 2)
    one, two = (Consumer(client, name, topics=("orders",)) for name in ("one", "two"))
    wanted = {"consumer.session.timeout.ms": "3000", "consumer.heartbeat.interval.ms": "700"}
    assert configure(client, dict(wanted)) == Code.NONE
    settle(one, two)
    assert (one.interval_ms, len(one.held["orders"])) == (700, 1)
    for _ in range(7):
        settle(one)
    assert one.held == {"orders": [0, 1]}, "the silent member has timed out"
    assert changed_settings(client) == wanted
    assert [one.group for one in put(client, list_groups, list_groups.Request()).groups] == ["g"]


def test_the_record_of_the_settings_cannot_be_joined_as_a_group(client: KafkaClient) -> None:
    assert put(client, heartbeat, heartbeat.Request(settings_key("g"), "m", 0, topics=())).error == Code.INVALID_REQUEST


def test_the_assignment_interval_delays_a_rebalance(client: KafkaClient) -> None:
    client.world.node.create("orders", 2)
    one = Consumer(client, "one", topics=("orders",))
    settle(one)
    configure(client, {"consumer.assignment.interval.ms": "3000"})
    client.world.node.create("refunds", 1)
    one.beat(topics=("orders", "refunds"))
    settle(one)
    assert set(one.held) == {"orders"}
    client.world.node.wait(3.0)
    settle(one)
    assert set(one.held) == {"orders", "refunds"}


def test_the_timing_of_a_share_group(client: KafkaClient) -> None:
    client.world.node.create("a", 1)
    timing = {"session.timeout.ms": "4000", "heartbeat.interval.ms": "500", "assignment.interval.ms": "2000"}
    configure(client, {f"share.{key}": value for key, value in timing.items()})

    def beat(epoch: int, after_s: float) -> Any:
        client.world.node.wait(after_s)
        return put(client, share_group_heartbeat, share_group_heartbeat.Request("g", "m", epoch, None, ("a", "b")))

    joined = beat(0, 0.0)
    assert (joined.interval_ms, len(joined.assignment.topics)) == (500, 1)
    client.world.node.create("b", 1)
    assert beat(joined.epoch, 0.5).assignment is None
    assert len(beat(joined.epoch, 2.0).assignment.topics) == 2
    assert beat(joined.epoch, 6.0).error == Code.UNKNOWN_MEMBER_ID


def test_share_group_is_not_empty_before_its_members_rejoin_a_new_coordinator() -> None:
    client = KafkaNode().client()
    client.world.node.create("a", 1)
    assert not put(client, share_group_heartbeat, share_group_heartbeat.Request("g", "m", 0, None, ("a",))).error
    client.world.context.services.terms.discard()
    [described] = put(client, share_group_describe, share_group_describe.Request(("g",), operations=False)).groups
    assert (described.state, described.members) == ("Stable", ())
    assert Consumer(client, "other", topics=("a",)).error


# -- patterns ---------------------------------------------------------------------------------------------------------


def test_a_pattern_matches_whole_names_and_follows_the_catalog(client: KafkaClient) -> None:
    node = client.world.node
    for name in ("eu.orders", "eu.orders.old", "named", "other"):
        node.create(name, 1)
    consumer = Consumer(client, "m", topics=("named",), pattern=r"(?i)[[:alpha:]]+\.ORDERS")
    settle(consumer)
    assert set(consumer.held) == {"eu.orders", "named"}
    node.create("us.orders", 2)
    node.client().call(DeleteTopic("eu.orders"))
    settle(consumer)
    assert consumer.held == {"named": [0], "us.orders": [0, 1]}
    [member] = described(client).members
    assert (member.topics, member.pattern) == (("named",), r"(?i)[[:alpha:]]+\.ORDERS")
    consumer.beat(pattern="")
    settle(consumer)
    assert set(consumer.held) == {"named"}


def test_a_new_coordinator_knows_the_pattern_and_the_assignor(client: KafkaClient) -> None:
    node = client.world.node
    consumer = Consumer(client, "m", pattern="a.*", assignor="range")
    settle(consumer)
    for group in node.groups:
        group.replica.ballot += 256
    node.create("ab", 1)
    settle(consumer)
    assert (consumer.held, described(client).assignor) == ({"ab": [0]}, "range")


def test_a_pattern_leaves_out_topics_that_the_user_may_not_describe() -> None:
    rules = [
        Rule("alice", True, Operation.READ, Kind.GROUP, "g"),
        Rule("alice", True, Operation.READ, Kind.TOPIC, MINE),
    ]
    client = come(a_world(rules), "alice")
    consumer = Consumer(client, "m", pattern=".*")
    settle(consumer)
    assert set(consumer.held) == {MINE}
    request = share_group_heartbeat.Request("g", "m", 0, None, ("theirs",))
    assert put(client, share_group_heartbeat, request).error == Code.TOPIC_AUTHORIZATION_FAILED


@pytest.mark.parametrize(
    "pattern",
    ["(", r"(a)\1", "(?=a)", "a{1001}", "(a{1000}){1000}", ".{1000}" * 3, "a" * 5_000, r"(?i)[\pL\pN]", r"\pL" * 9],
    ids=lambda text: text[:20],
)
def test_an_invalid_or_huge_pattern_is_refused(client: KafkaClient, pattern: str) -> None:
    consumer = Consumer(client, "m", pattern=pattern)
    assert consumer.error == Code.INVALID_REGULAR_EXPRESSION
    assert "pattern" in consumer.message


def test_an_expensive_pattern_is_matched_over_many_iterations_and_only_once(client: KafkaClient) -> None:
    node = client.world.node
    for i in range(50):
        node.create("a" * 240 + str(i), 1)
    patterns, ready = topic_patterns.TopicPatterns(node), list[bool]()  # type: ignore[arg-type]
    pattern = "(a+)+[a0-9]{0,200}7"  # exponential for a backtracking matcher
    assert patterns.matches(pattern, lambda: ready.append(True)) is None
    turns = 0
    while not ready:
        node.turn()
        turns += 1
    assert turns > 3
    assert len(patterns.matches(pattern, pytest.fail) or ()) == 5
    consumer = Consumer(client, "m", pattern=pattern)
    settle(consumer)
    assert len(consumer.held) == 5


def test_a_new_topic_that_exceeds_the_limit_of_the_group_does_not_stop_its_consumers(
    client: KafkaClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coordinator, "UNITS_MAX", 3)
    client.world.node.create("a1", 2)
    consumer = Consumer(client, "m", pattern="a.")
    client.world.node.create("a2", 2)
    settle(consumer)
    assert consumer.held == {"a1": [0, 1]}


# -- assignors --------------------------------------------------------------------------------------------------------


def test_the_range_assignor_gives_a_member_the_same_partitions_of_each_topic(client: KafkaClient) -> None:
    topics = ("left", "right")
    for name in topics:
        client.world.node.create(name, 5)
    by_instance = {"z": "first", "y": "second", "x": "third"}
    members = [
        Consumer(client, name, instance=one, topics=topics, assignor="range") for name, one in by_instance.items()
    ]
    settle(*members)
    assert [one.held for one in members] == [dict.fromkeys(topics, some) for some in ([0, 1], [2, 3], [4])]
    assert described(client).assignor == "range"
    for member in members[:2]:
        member.beat(assignor="uniform")
    settle(*members)
    assert described(client).assignor == "uniform"
    assert sorted(sum(map(len, one.held.values())) for one in members) == [3, 3, 4]


def test_an_unknown_assignor_is_refused(client: KafkaClient) -> None:
    consumer = Consumer(client, "m", topics=(), assignor="sticky")
    assert (consumer.error, "uniform or range" in consumer.message) == (Code.UNSUPPORTED_ASSIGNOR, True)
