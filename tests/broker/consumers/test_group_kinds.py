"""One group name with two kinds of member: each pair, in both orders, with each administrative call."""

from itertools import permutations

import pytest
from tests.broker.consumers.kinds_cluster import GROUP, OWNERS, REFUSED, SETTINGS, KindsCluster

from corgi.broker.election import leadership
from corgi.wire import group_messages as g

pytestmark = pytest.mark.long

PAIRS = list(permutations((*OWNERS, "share"), 2))

with_share = pytest.mark.parametrize(("first", "second"), [pair for pair in PAIRS if "share" in pair])
each_owner = pytest.mark.parametrize("kind", OWNERS)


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
