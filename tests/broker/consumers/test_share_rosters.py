"""Members protect their share group from deletions and resets across a change of coordinator."""

import pytest
from tests.broker.queues.share_cluster import TOPIC, Member, ShareCluster

from corgi.base.errors import BY_NUMBER
from corgi.broker.consumers import share_groups
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.share_groups import ShareHeartbeat
from corgi.broker.queues.shares.sessions import ACCEPT
from corgi.broker.service.waits import error_number_of
from corgi.core.paxos.messages import Accepted
from corgi.server.backup.old_clients import fence_old_clients
from corgi.wire import group_messages as g
from fake_connection import Connection

pytestmark = pytest.mark.long

JOIN, LEAVE = 0, -1


class Inbox(ShareCluster):
    """The share group "app", which has settled both messages."""

    def __init__(self) -> None:
        super().__init__(queues="true")
        self.publish(b"a", b"b")
        self.read_keys()
        one = Member(self, "one")
        one.ask()
        assert one.ask({0: ACCEPT, 1: ACCEPT}) == ""

    def begin(self, member, epoch):
        node = self.nodes[self.leader()]
        request = ShareHeartbeat(member, epoch, ("inbox",), "client", "host")
        return node.driver.start(error_number_of(node.services.share_groups.heartbeat(Connection(), "app", request)))

    def beat(self, member, epoch):
        return self.code(self.begin(member, epoch))

    def reset(self, start, at=None):
        node = self.nodes[at or self.leader()]
        return self.code(node.driver.start(error_number_of(node.services.share_offsets.reset("app", TOPIC, 0, start))))

    def code(self, future):
        self.run(0.1)
        return BY_NUMBER[future.result()].code if future.result() else ""

    def delete(self):
        self.call(g.DescribeGroup("app"))  # starts the term
        self.run(0.1)
        error = self.call(g.DeleteGroup("app")).error
        return BY_NUMBER[error].code if error else ""

    def move(self):
        old = self.hand_over()
        self.run(0.5)
        return old

    def rosters(self):
        records = self.nodes[self.leader()].groups[0].machine.consumer_groups.by_name
        return [key for key in records if key.endswith("/roster")]


def test_member_prevents_deletion_after_a_move() -> None:
    inbox = Inbox()
    assert inbox.beat("one", JOIN) == ""
    inbox.move()
    assert (inbox.delete(), inbox.left()) == ("group-not-empty", [])
    assert [(one.name, one.members) for one in inbox.call(g.ListGroups()).groups] == [("app", 1)]
    described = inbox.call(g.DescribeGroup("app"))
    assert (described.kind, described.state) == ("share", "stable")


@pytest.mark.parametrize("start", [0, None])
def test_member_prevents_offset_changes_on_any_node_after_a_move(start) -> None:
    inbox = Inbox()
    inbox.beat("one", JOIN)
    old = inbox.move()
    assert (inbox.reset(start), inbox.reset(start, old), inbox.left()) == ("group-not-empty", "not-leader", [])
    inbox.beat("one", LEAVE)
    assert (inbox.reset(start, old), inbox.left()) == ("", [0, 1])


def test_group_is_empty_once_each_earlier_member_has_left() -> None:
    inbox = Inbox()
    joins = [inbox.begin(member, JOIN) for member in ("one", "two", "three")]
    assert [inbox.code(join) for join in joins] == ["", "", ""]
    inbox.beat("three", LEAVE)
    inbox.move()
    inbox.beat("one", JOIN)
    inbox.beat("one", LEAVE)
    assert inbox.delete() == "group-not-empty"
    inbox.beat("two", LEAVE)
    assert inbox.rosters() == []
    inbox.move()
    assert inbox.delete() == ""


def test_member_that_never_rejoins_expires() -> None:
    inbox = Inbox()
    assert inbox.configure({"share.session.timeout.ms": "2000", "share.heartbeat.interval.ms": "1000"}) == ""
    inbox.beat("one", JOIN)
    inbox.move()
    inbox.run(3.0, 0.05)  # the preferred leader takes over again
    assert inbox.delete() == "group-not-empty"
    inbox.run(3.5, 0.05)
    assert (inbox.rosters(), inbox.delete()) == ([], "")


def test_join_fails_unless_it_is_stored() -> None:
    inbox = Inbox()
    inbox.beat("one", JOIN)
    inbox.filter = lambda _from, _to, message: not isinstance(message, Accepted)
    join = inbox.begin("two", JOIN)
    inbox.run(SUBMIT_TIMEOUT_S + 1, 0.05)
    assert inbox.code(join) == "not-leader"


@pytest.mark.parametrize(("left", "error"), [(1 / 2, ""), (1 / 8, "disk-full")])
def test_join_works_on_full_disks_until_only_deletions_fit(left: float, error: str) -> None:
    inbox = Inbox()
    inbox.beat("one", LEAVE)  # starts the term
    for number in sorted(inbox.nodes.keys() - {inbox.leader()}):
        inbox.wals[number].unused_bytes = int(left * inbox.wals[number].segment_bytes)
        inbox.nodes[number].log_full(True)
    inbox.run(0.5)
    assert inbox.nodes[inbox.leader()].disk_space.restricted
    assert inbox.beat("one", JOIN) == error
    assert len(inbox.rosters()) == (0 if error else 1)


def test_earlier_members_count_towards_the_limit(monkeypatch) -> None:
    monkeypatch.setattr(share_groups, "MEMBERS_MAX", 1)
    inbox = Inbox()
    inbox.beat("one", JOIN)
    inbox.move()
    assert (inbox.beat("two", JOIN), inbox.beat("one", JOIN)) == ("too-many-members", "")


def test_restore_removes_the_members() -> None:
    inbox = Inbox()
    inbox.beat("one", JOIN)
    inbox.move()
    for node in inbox.nodes.values():
        fence_old_clients(node.groups[0].machine)
    assert inbox.delete() == ""
    inbox.run(1.5, 0.05)
    assert inbox.rosters() == []


def test_join_with_too_many_topics_adds_no_member(monkeypatch) -> None:
    monkeypatch.setattr(share_groups, "TOPICS_MAX", 0)
    inbox = Inbox()
    assert inbox.beat("one", JOIN) == "invalid-argument"
    assert inbox.delete() == ""
