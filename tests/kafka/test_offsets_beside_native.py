"""Kafka's offsets where Kafka is no reference: beside native consumers, and in parts."""

import pytest
from offset_client import OffsetClient
from transactional_producer import node_at

from corgi.base import levels
from corgi.base.errors import BY_NUMBER
from corgi.broker.consumers.lags import lags
from corgi.broker.kafka.apis import txn_offset_commit
from corgi.core.state.atomic import transaction_rules
from corgi.wire.group_messages import Cursors, DeleteGroup, DescribeGroup, GroupHeartbeat, ResetGroup

OK = "NONE"


@pytest.fixture
def world():
    return node_at(levels.NEWEST)


@pytest.fixture
def client(world):
    return OffsetClient.of_node(world, partitions=1)


def ask(world, message):
    session = world.node.client()
    correlation = session.ask(message)
    for _ in range(5):
        world.node.wait(0.1)
    return session.answer(correlation)


def join_natively(world, client):
    """Return the assignment of a new native member."""
    return ask(world, GroupHeartbeat(client.group, "native", 0, (client.topic,))).assignment or ()


def topic_id(world, client):
    return world.node.meta.topics.get(client.topic).topic


@pytest.mark.parametrize("offset", [-1, -2, -(2**63)])
def test_negative_offset_is_no_offset_elsewhere(world, client, offset):
    topic = topic_id(world, client)
    world.node.produce(topic, 0, b"one")

    def lagging():
        found = lags(world.node.groups, {topic: client.topic}, 0, world.node.elapsed_ms)
        return [lag for lag in found if lag.group == client.group]

    client.commit(0)
    assert lagging()
    client.commit(offset, metadata="m")
    assert not lagging()
    for query in (Cursors, DescribeGroup):
        [cursor] = ask(world, query(client.group)).cursors
        assert (cursor.offset, cursor.metadata, cursor.log_time_ms) == (-1, "", 0)
    [assigned] = join_natively(world, client)
    assert (assigned.offset, assigned.metadata) == (-1, "")
    assert client.fetch() == offset


def test_reset_replaces_a_negative_offset(world, client):
    client.commit(-2)
    assert not ask(world, ResetGroup(client.group, ((topic_id(world, client), 0, 0),))).error
    assert client.fetch() == 0


def test_native_member_waits_for_a_pending_offset(world, client):
    producer = client.producer()
    client.stage(producer, 5)
    assert not join_natively(world, client)
    client.end(producer)
    [assigned] = client.until(lambda: join_natively(world, client))
    assert assigned.offset == 5


def test_anonymous_producer_cannot_move_a_native_members_offset(world, client):
    join_natively(world, client)
    assert client.stage(client.producer(), 5) == "UNKNOWN_MEMBER_ID"


def test_native_deletion_and_reset_wait_for_a_pending_offset(world, client):
    client.stage(client.producer(), 5)
    for message in (DeleteGroup(client.group), ResetGroup(client.group, ((topic_id(world, client), 0, 0),))):
        assert BY_NUMBER[ask(world, message).error].code == "transaction-in-progress"


def test_transaction_stages_more_offsets_than_fit_a_command(world, monkeypatch):
    for module in (txn_offset_commit, transaction_rules):
        monkeypatch.setattr(module, "CHECKPOINTS_MAX", 2)
    client = OffsetClient.of_node(world, partitions=15)
    producer = client.producer()
    assert client.stage_only(producer, 0, partitions=range(15)) == "INVALID_TXN_STATE"
    assert client.stage(producer, 0, partitions=range(15)) == OK
    client.end(producer)
    assert client.fetch_all() == [(partition, partition, -1, "") for partition in range(15)]
