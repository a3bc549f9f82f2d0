"""ConsumerGroupHeartbeat and ConsumerGroupDescribe, and how other APIs report these groups."""

from typing import Any

import pytest
from access_world import put
from kafka_world import KafkaClient, KafkaNode

from corgi.broker.kafka.apis import (
    consumer_group_describe,
    consumer_group_heartbeat,
    list_groups,
    offset_commit,
    offset_fetch,
    txn_offset_commit,
)
from corgi.broker.kafka.errors import Code

PARTITIONS = 3
Request = consumer_group_heartbeat.Request


@pytest.fixture
def client() -> KafkaClient:
    world = KafkaNode()
    world.node.create("orders", PARTITIONS)
    return world.client()


def beat(client: KafkaClient, request: Request, version: int = 1) -> Any:
    return put(client, consumer_group_heartbeat, request, version)


def join(client: KafkaClient) -> Any:
    """Join the group and confirm the assignment. Return the last heartbeat response."""
    topics = ("orders",)
    told = beat(client, Request("billing", "m", 0, rebalance_ms=60_000, topics=topics, assignor="uniform", owned=()))
    while told is None or told.assignment is None or not told.assignment.topics:
        client.world.node.wait(0.1)
        told = beat(client, Request("billing", "m", told.epoch if told else 0, topics=topics))
    assert sorted(told.assignment.topics[0].partitions) == list(range(PARTITIONS))
    told = beat(client, Request("billing", "m", told.epoch, owned=told.assignment.topics))
    assert (told.error, told.assignment) == (0, None)
    return told


def test_assignment_is_repeated_until_acknowledged(client: KafkaClient) -> None:
    told = join(client)
    assert beat(client, Request("billing", "m", told.epoch)).epoch == told.epoch
    assert beat(client, Request("billing", "m", told.epoch + 1)).error == Code.FENCED_MEMBER_EPOCH
    assert beat(client, Request("billing", "other", told.epoch)).error == Code.UNKNOWN_MEMBER_ID
    assert beat(client, Request("billing", "m", -1)).error == 0
    assert beat(client, Request("billing", "m", told.epoch)).error == Code.UNKNOWN_MEMBER_ID


def test_a_member_without_a_name_is_given_one(client: KafkaClient) -> None:
    told = beat(client, Request("billing", "", 0, topics=("orders",)), version=0)
    assert told.error == 0
    assert len(told.member) == 32


def test_a_member_must_subscribe_to_something(client: KafkaClient) -> None:
    assert beat(client, Request("billing", "m", 0)).error == Code.INVALID_REQUEST


def test_commits_name_the_member_and_its_epoch(client: KafkaClient) -> None:
    epoch = join(client).epoch

    def commit(member: str, epoch: int) -> int:
        topics = (offset_commit.Topic("orders", (offset_commit.RequestPartition(1, 0),)),)
        told = put(client, offset_commit, offset_commit.Request("billing", epoch, member, topics=topics))
        return int(told.topics[0].partitions[0].error)

    def fetch(member: str, epoch: int) -> int:
        group = offset_fetch.Group("billing", member, epoch, (offset_fetch.Topic("orders", (1,)),))
        return int(put(client, offset_fetch, offset_fetch.Request(groups=(group,))).groups[0].error)

    for ask in (commit, fetch):
        assert ask("m", epoch) == 0
        assert ask("m", epoch + 1) == Code.STALE_MEMBER_EPOCH
        assert ask("other", epoch) == Code.UNKNOWN_MEMBER_ID
    assert commit("m", epoch - 1) == Code.STALE_MEMBER_EPOCH
    place = (txn_offset_commit.Topic("orders", (txn_offset_commit.RequestPartition(1, 0),)),)
    late = txn_offset_commit.Request("t", "billing", 1, 0, epoch + 1, "m", topics=place)
    assert put(client, txn_offset_commit, late).topics[0].partitions[0].error == Code.ILLEGAL_GENERATION


def test_tools_see_the_group(client: KafkaClient) -> None:
    epoch = join(client).epoch
    (listed,) = put(client, list_groups, list_groups.Request(types=("consumer",))).groups
    assert (listed.group, listed.type, listed.protocol_type) == ("billing", "consumer", "consumer")
    asked = consumer_group_describe.Request(("billing", "none"), operations=False)
    group, none = put(client, consumer_group_describe, asked).groups
    assert (group.error, group.state, group.assignor) == (0, "Stable", "uniform")
    (member,) = group.members
    assert (member.member, member.epoch, member.client, member.host) == ("m", epoch, "test", "/test")
    assert member.topics == ("orders",)
    assert [(one.topic, one.partitions) for one in member.assignment.topics] == [("orders", (0, 1, 2))]
    assert member.target == member.assignment
    assert none.error == Code.GROUP_ID_NOT_FOUND
