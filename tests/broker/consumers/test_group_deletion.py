"""Deleting consumer groups on three nodes: members prevent it, and no cursor outlives it."""

import pytest
from consumer_fixture import GROUP, PARTITIONS, ConsumerFixture, Member, rounds
from tests.broker.queues import share_cluster

from corgi.base.errors import BY_NUMBER
from corgi.base.topics.filters import FILTER_LABEL
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.share_groups import ShareHeartbeat
from corgi.broker.queues.shares.sessions import ACCEPT
from corgi.broker.service.futures import Future
from corgi.core.paxos.messages import Accepted
from corgi.wire import group_messages as g
from corgi.wire.filter_messages import SetFilter
from coroutines import start
from fake_connection import Connection

pytestmark = pytest.mark.long

JOIN, LEAVE = 0, -1


def code(reply: g.DeleteGroupReply) -> str:
    return BY_NUMBER[reply.error].code if reply.error else ""


def share_heartbeat(inbox: share_cluster.ShareCluster, epoch: int) -> None:
    node = inbox.nodes[inbox.leader()]
    results = []
    request = ShareHeartbeat("one", epoch, ("inbox",), "client", "host")
    start(node, node.services.share_groups.heartbeat(Connection(), "app", request), results.append)
    inbox.run(0.1)
    assert [result.error for result in results] == [0]


def leave(world: ConsumerFixture, member: Member) -> None:
    message = g.GroupHeartbeat(GROUP, member.name, member.epoch, ("t",), leave=True)
    assert not world.call(world.cluster.leader(world.home), message).error
    world.cluster.run(0.1)


def test_share_group_with_a_member_keeps_its_progress() -> None:
    inbox = share_cluster.ShareCluster(queues="true")
    inbox.publish(b"a", b"b")
    inbox.read_keys()
    share_heartbeat(inbox, JOIN)
    one = share_cluster.Member(inbox, "one")
    one.ask()
    assert one.ask({0: ACCEPT, 1: ACCEPT}) == ""
    assert code(inbox.call(g.DeleteGroup("app"))) == "group-not-empty"
    assert (one.ask(), one.has, inbox.left()) == ("", {}, [])
    share_heartbeat(inbox, LEAVE)
    assert code(inbox.call(g.DeleteGroup("app"))) == ""
    assert inbox.left() == [0, 1]


def test_share_group_with_a_member_and_no_progress_keeps_its_filter() -> None:
    inbox = share_cluster.ShareCluster()
    inbox.ask(SetFilter("app", "inbox", '{"type": "paid"}'))
    share_heartbeat(inbox, JOIN)
    assert code(inbox.call(g.DeleteGroup("app"))) == "group-not-empty"
    assert FILTER_LABEL + "app" in inbox.nodes[inbox.leader()].meta.topics.by_name["inbox"].config


def test_transfer_that_timed_out_leaves_no_cursor() -> None:
    world = ConsumerFixture()
    cluster, one = world.cluster, Member(world, "one")
    coordinator = cluster.leader(world.home)
    assert code(world.call(coordinator, g.DeleteGroup(GROUP))) == "not-leader", "this starts the coordinator's term"
    cluster.run(0.1)
    slow = (world.home + 1) % 4
    cluster.filter = lambda _from, _to, message: not (isinstance(message, Accepted) and message.group == slow)
    one.beat()
    leave(world, one)
    cluster.run(SUBMIT_TIMEOUT_S, 0.05)
    operator = Connection()
    cluster.request(g.DeleteGroup(GROUP), client=operator, member=coordinator)
    cluster.filter = lambda *_: True
    cluster.run(3.0, 0.05)
    assert [code(reply) for reply in operator.replies] == [""]
    assert world.owners() == {}


def test_member_that_joins_and_leaves_during_the_query_leaves_no_cursor() -> None:
    world = ConsumerFixture()
    cluster, one = world.cluster, Member(world, "one")
    coordinator = cluster.leader(world.home)
    assert code(world.call(coordinator, g.DeleteGroup(GROUP))) == "not-leader", "this starts the coordinator's term"
    cluster.run(0.1)
    service = cluster.nodes[coordinator].services.coordinator
    query, answered = service.query_progress, Future()

    async def slow_query(*arguments):
        progress = await query(*arguments)
        await answered
        return progress

    service.query_progress = slow_query
    operator = Connection()
    cluster.request(g.DeleteGroup(GROUP), client=operator, member=coordinator)
    rounds(2, one)
    assert len(one.held) == PARTITIONS
    leave(world, one)
    answered.resolve(None)
    cluster.run(0.3)
    assert [code(reply) for reply in operator.replies] == [""]
    assert world.owners() == {}
