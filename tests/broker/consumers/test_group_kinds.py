"""One group name with two kinds of member: each pair, in both orders, with each administrative call."""

from __future__ import annotations

from itertools import permutations

import pytest

from corgi.base.errors import BY_NUMBER
from corgi.broker.consumers.classic.member import Join
from corgi.broker.consumers.consumer_members import ConsumerHeartbeat
from corgi.broker.consumers.protocol import encode_subscription
from corgi.broker.consumers.queries import NAMES, NamesOf
from corgi.broker.consumers.share_groups import ShareHeartbeat
from corgi.broker.election import leadership
from corgi.broker.kafka.apis import list_groups
from corgi.broker.service.group_settings import settings_of
from corgi.broker.service.tasks import NoClient
from corgi.wire import group_messages as g
from fake_connection import Connection
from memory_cluster import Cluster

pytestmark = pytest.mark.long

GROUP = "mail"
OWNERS = ("native", "consumer", "classic")  # the kinds that own partitions
PAIRS = list(permutations((*OWNERS, "share"), 2))
LISTED_AS = {"native": "consumer", "consumer": "consumer", "classic": "classic", "share": "share"}
SETTINGS = {"share.delivery.count.limit": "7", "share.auto.offset.reset": "earliest"}
REFUSED = "inconsistent-protocol"

with_share = pytest.mark.parametrize(("first", "second"), [pair for pair in PAIRS if "share" in pair])
each_owner = pytest.mark.parametrize("kind", OWNERS)


class KindsCluster(Cluster):
    """At most one member of each kind, whose client id is that kind. Calls return an error code or ""."""

    def __init__(self, nodes=1):
        super().__init__(nodes, groups=1)
        self.run(0.5)
        self.raise_level()
        self.orders = self.create_topic("orders")
        self.create_topic("refunds")
        self.classic_id = ""

    @property
    def services(self):
        return self.nodes[self.leader()].services

    def finish(self, coroutine):
        finished = []
        self.nodes[self.leader()].driver.start(coroutine).when_done(finished.append)
        for _ in range(100):
            self.run(0.1, 0.02)
            if finished:
                break
        return finished[0]

    def code(self, coroutine):
        future = self.finish(coroutine)
        if future.error:
            return future.error.code
        error = getattr(future.result(), "error", 0)
        return BY_NUMBER[error].code if error else ""

    def join(self, kind, *topics):
        return self.code(getattr(self, f"_{kind}")(topics, 0))

    def leave(self, kind):
        assert self.code(getattr(self, f"_{kind}")((), -1)) == ""

    def _native(self, topics, epoch):
        return self._send(g.GroupHeartbeat(GROUP, "n", 0, topics, client="native", session_ms=60_000, leave=epoch < 0))

    def _send(self, heartbeat):
        return self.services.coordinator.heartbeat(Connection(), heartbeat)

    def _consumer(self, topics, epoch):
        request = ConsumerHeartbeat("c", epoch, None, 1_000, topics, (), "consumer", "host")
        return self.services.consumer_members.heartbeat(Connection(), GROUP, request, self._send)

    def _share(self, topics, epoch):
        request = ShareHeartbeat("s", epoch, topics, "share", "host")
        return self.services.share_groups.heartbeat(Connection(), GROUP, request)

    async def _classic(self, topics, epoch):
        classic = self.services.classic
        if epoch < 0:
            return await classic.leave(Connection(), GROUP, [(self.classic_id, "")])
        protocols = (("range", encode_subscription(topics)),)
        request = Join(self.classic_id, "", "classic", "host", 60_000, 60_000, "consumer", protocols, takes_ids=False)
        joined = await classic.join(Connection(), GROUP, request)
        self.classic_id = joined.member
        return joined

    def configure(self, settings):
        return self.code(self.services.group_configs.configure(GROUP, settings))

    def delete(self):
        return self.code(self.services.groups.deletions.delete(GROUP, 5))

    def records(self):
        return self.nodes[self.leader()].groups[0].machine.consumer_groups.by_name

    def check_settings(self):
        configs = self.services.group_configs
        assert self.finish(configs.describe(None, [GROUP])).result() == (0, {GROUP: SETTINGS})
        assert configs.share_settings(GROUP) == settings_of(SETTINGS)

    def check_members(self, *kinds):
        described = self.call(g.DescribeGroup(GROUP))
        assert sorted(member.client for member in described.members) == sorted(kinds)
        assert described.state != "empty"
        assert [(one.name, one.members) for one in self.call(g.ListGroups()).groups] == [(GROUP, len(kinds))]
        names = self.finish(self.services.queries.query_all(None, NAMES, NamesOf(1), 5)).result()
        listed = {}
        for entry in list_groups._coordinated(self.nodes[self.leader()], names):
            list_groups._add(listed, entry)
        assert listed[GROUP].state != "Empty"
        assert listed[GROUP].type == next((LISTED_AS[kind] for kind in kinds if kind in OWNERS), "share")

    def check_calls(self, *kinds):
        """Make each administrative call while exactly these kinds are members."""
        assert self.delete() == "group-not-empty"
        share_reset = self.code(self.services.share_offsets.reset(GROUP, self.orders, 0, 0))
        assert share_reset == ("group-not-empty" if "share" in kinds else "")
        reset = self.code(self.services.groups.resets.reset(NoClient(), GROUP, [(self.orders, 0, 0)], 5))
        assert reset == ("group-not-empty" if "classic" in kinds else "")
        self.check_settings()
        assert self.configure(dict.fromkeys(SETTINGS)) == ""
        assert self.services.group_configs.share_settings(GROUP) == settings_of({})
        assert self.configure(SETTINGS) == ""
        self.check_settings()
        self.check_members(*kinds)


@pytest.mark.parametrize("topic", ["orders", "refunds"])
@pytest.mark.parametrize(("first", "second"), PAIRS)
def test_pair_of_kinds(first, second, topic):
    cluster = KindsCluster()
    pair = (first, second)
    can_mix = topic != "orders" if "share" in pair else "classic" not in pair
    assert cluster.configure(SETTINGS) == ""
    assert cluster.join(first, "orders") == ""
    before = dict(cluster.records())
    assert cluster.join(second, topic) == ("" if can_mix else REFUSED)
    if can_mix:
        cluster.check_calls(first, second)
    else:
        assert cluster.records() == before
        cluster.check_calls(first)
    cluster.leave(first)
    assert cluster.join(second, "orders") == ""
    cluster.check_calls(second)
    cluster.leave(second)
    assert cluster.delete() == ""
    assert not cluster.records()


@with_share
def test_member_that_adds_a_topic_of_the_other_kind_is_removed(first, second):
    cluster = KindsCluster()
    assert cluster.join(first, "orders") == ""
    assert cluster.join(second, "refunds") == ""
    assert cluster.join(second, "orders", "refunds") == REFUSED
    cluster.check_members(first)


@with_share
def test_future_topic_is_refused_too(first, second):
    cluster = KindsCluster()
    assert (cluster.join(first, "future"), cluster.join(second, "future")) == ("", REFUSED)


@with_share
def test_first_kind_keeps_its_topic_under_a_new_coordinator(monkeypatch, first, second):
    monkeypatch.setattr(leadership, "RETURN_AFTER_S", 3_600)
    cluster = KindsCluster(3)
    assert cluster.join(first, "orders") == ""
    cluster.hand_over()
    cluster.run(0.5)
    assert cluster.join(second, "orders") == ("unsettled" if first == "share" else REFUSED)
    assert cluster.join(first, "orders") == ""
    assert cluster.join(second, "orders") == REFUSED
    assert cluster.join(second, "refunds") == ""
    assert {cluster.call(g.ListGroups(), member=node).groups[0].members for node in cluster.nodes} == {2}


@each_owner
def test_owner_does_not_wait_for_share_members_to_rejoin(kind):
    cluster = KindsCluster(3)
    assert (cluster.join("share", "orders"), cluster.join(kind, "refunds")) == ("", "")
    cluster.hand_over()
    cluster.run(0.5)
    assert cluster.join(kind, "refunds") == ""


@each_owner
def test_group_with_share_settings_does_not_expire(kind):
    cluster = KindsCluster()
    assert (cluster.configure(SETTINGS), cluster.join(kind, "future")) == ("", "")
    cluster.leave(kind)
    expiry = cluster.services.groups.changes.delete_if_unused(GROUP, cluster.records()[GROUP].version)
    assert cluster.finish(expiry).result() is False
    cluster.check_settings()


@each_owner
def test_progress_of_former_share_members_is_no_lag(kind):
    cluster = KindsCluster()
    assert cluster.join("share", "orders") == ""
    cluster.leave("share")
    assert cluster.code(cluster.services.share_offsets.reset(GROUP, cluster.orders, 0, 0)) == ""
    assert cluster.call(g.DescribeGroup(GROUP)).settled
    assert cluster.join(kind, "orders") == ""
    assert not cluster.call(g.DescribeGroup(GROUP)).settled
