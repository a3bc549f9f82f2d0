"""Operators' tools on running consumer groups: looking changes nothing, and offsets of old topics can be deleted."""

from collections.abc import Callable
from typing import Any

import pytest
from access_world import put
from kafka_world import KafkaClient, KafkaNode

from corgi.base import levels
from corgi.base.ids import Offset, TopicId
from corgi.base.topics.filters import FILTER_LABEL
from corgi.broker.consumers.protocol import encode_assignment, encode_subscription
from corgi.broker.kafka.apis import (
    consumer_group_describe,
    consumer_group_heartbeat,
    delete_groups,
    describe_groups,
    describe_share_group_offsets,
    join_group,
    list_groups,
    offset_commit,
    offset_delete,
    offset_fetch,
    share_group_describe,
    share_group_heartbeat,
    sync_group,
)
from corgi.broker.kafka.errors import Code
from corgi.wire import group_messages as g
from corgi.wire.filter_messages import SetFilter

GROUP = "billing"


@pytest.fixture
def client() -> KafkaClient:
    """A client of a group that has no members, and a committed offset in each of two topics."""
    world = KafkaNode()
    client = world.client()
    for name in ("orders", "old"):
        world.node.create(name, 1)
        topics = (offset_commit.Topic(name, (offset_commit.RequestPartition(0, 0),)),)
        assert (
            not put(client, offset_commit, offset_commit.Request(GROUP, -1, "", topics=topics))
            .topics[0]
            .partitions[0]
            .error
        )
    return client


def join_classic(client: KafkaClient, protocol_type: str = "consumer") -> None:
    protocols = (join_group.Protocol("range", encode_subscription(["orders"])),)
    member = put(
        client, join_group, join_group.Request(GROUP, 60_000, 60_000, "", None, protocol_type, protocols)
    ).member
    put(client, join_group, join_group.Request(GROUP, 60_000, 60_000, member, None, protocol_type, protocols))
    client.world.node.wait(1.0)
    client.answers()
    assignments = (sync_group.Assignment(member, encode_assignment([("orders", 0)])),)
    assert not put(client, sync_group, sync_group.Request(GROUP, 1, member, assignments=assignments)).error


def join_kip_848(client: KafkaClient) -> Any:
    request = consumer_group_heartbeat.Request(GROUP, "m", 0, rebalance_ms=60_000, topics=("orders",), owned=())
    return put(client.world.client(), consumer_group_heartbeat, request)


def native(client: KafkaClient, message: Any) -> Any:
    return client.world.node.client().call(message)


def orders(client: KafkaClient) -> TopicId:
    return client.world.context.topic("orders").topic


def as_tools_see_it(client: KafkaClient) -> tuple[Any, ...]:
    """Return both descriptions, since tools try the newer request first, and the end of every log."""
    newer = put(client, consumer_group_describe, consumer_group_describe.Request((GROUP,), operations=False))
    ends = [log.end for group in client.world.node.groups for log in group.machine.partitions.values()]
    return newer, put(client, describe_groups, describe_groups.Request((GROUP,))), ends


SHARE_OFFSETS = describe_share_group_offsets.Request((describe_share_group_offsets.RequestGroup(GROUP, None),))
READS: dict[str, Callable[[KafkaClient], object]] = {
    "describe": lambda c: native(c, g.DescribeGroup(GROUP)),
    "list": lambda c: native(c, g.ListGroups()),
    "cursors": lambda c: native(c, g.Cursors(GROUP)),
    "sessions": lambda c: native(c, g.Sessions(GROUP)),
    "kafka describe": lambda c: put(c, describe_groups, describe_groups.Request((GROUP,))),
    "kafka list": lambda c: put(c, list_groups, list_groups.Request()),
    "kafka offsets": lambda c: put(
        c, offset_fetch, offset_fetch.Request(groups=(offset_fetch.Group(GROUP, None, -1, None),))
    ),
    "share describe": lambda c: put(c, share_group_describe, share_group_describe.Request((GROUP,), operations=False)),
    "share offsets": lambda c: put(c, describe_share_group_offsets, SHARE_OFFSETS),
}
REFUSALS: dict[str, Callable[[KafkaClient], Any]] = {
    "delete": lambda c: native(c, g.DeleteGroup(GROUP)),
    "reset": lambda c: native(c, g.ResetGroup(GROUP, ((orders(c), 0, Offset(0)),))),
    "native join": lambda c: native(c, g.GroupHeartbeat(GROUP, "n", 0, ("orders",))),
    "kafka join": join_kip_848,
}


@pytest.mark.parametrize("join", [lambda _: None, join_classic, join_kip_848], ids=["offsets", "classic", "kip-848"])
def test_no_read_changes_a_group(client: KafkaClient, join: Callable[[KafkaClient], object]) -> None:
    join(client)
    client.world.node.wait(1.0)
    terms = client.world.node.services.terms.all()
    before = [(set(term.groups), set(term.classic)) for term in terms], as_tools_see_it(client)
    for name, read in READS.items():
        assert read(client) is not None, name
        assert ([(set(term.groups), set(term.classic)) for term in terms], as_tools_see_it(client)) == before, name


@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_refused_request_leaves_a_classic_group_as_it_is(client: KafkaClient, refusal: str) -> None:
    join_classic(client)
    before = as_tools_see_it(client)
    assert REFUSALS[refusal](client).error
    assert as_tools_see_it(client) == before
    assert GROUP not in client.world.node.services.terms.of(GROUP).groups


def test_a_group_is_classic_after_a_reset(client: KafkaClient) -> None:
    assert not REFUSALS["reset"](client).error
    assert GROUP not in client.world.node.services.terms.of(GROUP).groups
    join_classic(client)
    newer, older, _ = as_tools_see_it(client)
    assert (newer.groups[0].error, len(older.groups[0].members)) == (Code.GROUP_ID_NOT_FOUND, 1)


def delete_offsets(client: KafkaClient) -> Any:
    topics = tuple(offset_delete.Topic(name, (offset_delete.RequestPartition(0),)) for name in ("orders", "old"))
    return put(client, offset_delete, offset_delete.Request(GROUP, topics))


@pytest.mark.parametrize("join", [join_classic, join_kip_848])
def test_only_offsets_of_unsubscribed_topics_are_deleted(
    client: KafkaClient, join: Callable[[KafkaClient], object]
) -> None:
    join(client)
    client.world.node.wait(1.0)
    assert [topic.partitions[0].error for topic in delete_offsets(client).topics] == [Code.GROUP_SUBSCRIBED_TO_TOPIC, 0]
    [cursor] = native(client, g.Cursors(GROUP)).cursors
    assert (cursor.topic, cursor.offset, bool(cursor.member)) == (orders(client), 0, True)


def test_offsets_stay_if_the_subscriptions_cannot_be_read(client: KafkaClient) -> None:
    join_classic(client, "connect")
    assert delete_offsets(client).error == Code.NON_EMPTY_GROUP
    assert len(native(client, g.Cursors(GROUP)).cursors) == 2


def delete_group(client: KafkaClient, name: str = GROUP) -> int:
    return put(client, delete_groups, delete_groups.Request((name,))).results[0].error


def test_a_share_group_with_members_is_not_deleted(client: KafkaClient) -> None:
    assert not put(client, share_group_heartbeat, share_group_heartbeat.Request("app", "m", 0, None, ("orders",))).error
    assert delete_group(client, "app") == Code.NON_EMPTY_GROUP


@pytest.mark.parametrize("name", [GROUP, "without-offsets"])
def test_deleting_a_group_removes_its_filters(client: KafkaClient, name: str) -> None:
    for group in client.world.node.groups:
        group.machine.level = levels.SERVED
    client.world.node.wait(1.0)
    assert not native(client, SetFilter(name, "orders", '{"type": "paid"}')).error
    assert delete_group(client, name) == Code.NONE
    assert FILTER_LABEL + name not in client.world.context.topic("orders").config
    assert delete_group(client, name) == Code.GROUP_ID_NOT_FOUND
