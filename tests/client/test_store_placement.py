"""Which Paxos groups keep ``corgi store verify`` from succeeding."""

from corgi.base.errors import OK
from corgi.client.admin.object_store import misplaced
from corgi.wire.store_messages import DescribeStoreReply


def report(location, **fields):
    return DescribeStoreReply(OK, location=location, target=location, **fields)


def test_leader_that_has_not_heard_of_a_move_is_misplaced():
    assert misplaced({0: report("/new", named_target="/new"), 1: report("/old")}) == [1]


def test_leaders_may_mount_a_store_at_different_paths():
    assert misplaced({0: report("/a"), 1: report("/b")}) == []


def test_moving_group_of_an_earlier_release_is_misplaced():
    assert misplaced({0: report("/new"), 1: report("/old", moving=True)}) == [1]
