"""The simulator's check that a share group never leases a queue to two members at once."""

from types import SimpleNamespace
from typing import Any

import pytest
from check_support import Scene

from corgi.core.state.queues.retry_table import NO_RETRIES, Try
from corgi.core.state.queues.settled import Settled
from corgi.lab.sim.checks.queue_ledger import PartitionRecord
from corgi.lab.sim.clients.queue_context import SHARE_GROUP
from corgi.lab.sim.clients.share_members import CUT_OFF_S, ShareGroup


@pytest.fixture
def group() -> Any:
    """Return a share group without members. Its ``found`` attribute collects the violations."""
    scene = Scene(10.0)
    cluster = SimpleNamespace(count=lambda _: None)
    found: list[str] = []
    context = SimpleNamespace(connections=SimpleNamespace(cluster=cluster), tally=scene.tally, time=scene.time)
    context.violate = lambda name, _: found.append(name)
    record = PartitionRecord()
    topic = SimpleNamespace(
        record=lambda _: record,
        context=context,
        world=scene.world,
        history=SimpleNamespace(undeclared=set()),
        term=lambda _: SimpleNamespace(ballot=1),
    )
    group = ShareGroup(topic, 0)  # type: ignore[arg-type]
    group.found = found  # type: ignore[attr-defined]
    return group


def member(name: str) -> Any:
    return SimpleNamespace(identity=name, partition=0)


def test_redelivery_soon_after_a_disconnect_is_a_violation(group: Any) -> None:
    one, two = member("one"), member("two")
    group.given(one, b"k", 1, 10.0)
    group.cut_off(one)
    group.world.now += CUT_OFF_S - 0.1
    group.given(two, b"k", 1, group.world.now)
    assert group.found == ["share-in-two-hands"]


def test_leaving_releases_locks_from_before_a_disconnect(group: Any) -> None:
    one, two = member("one"), member("two")
    group.given(one, b"k", 1, 10.0)
    group.cut_off(one)
    group.left(one)
    group.given(two, b"k", 1, 10.1)
    assert not group.found


@pytest.mark.parametrize(("ballot", "offsets", "found"), [(1, [5], []), (2, [1], []), (2, [5], ["share-stalled"])])
def test_a_new_leader_must_send_locked_messages_first(
    group: Any, ballot: int, offsets: list[int], found: list[str]
) -> None:
    group.topic.record(0).settled[SHARE_GROUP] = Settled(tries=NO_RETRIES.updated([(1, Try(9, 1, holder=3))]))
    group.fetched("one", 0, [1], 1, 10.0)
    group.fetched("one", 0, offsets, ballot, 10.0)
    assert group.found == found


def test_a_lock_from_an_unsent_response_may_come_first(group: Any) -> None:
    group.topic.record(0).settled[SHARE_GROUP] = Settled(tries=NO_RETRIES.updated([(1, Try(9, 1, holder=3))]))
    group.fetched("one", 0, [1], 1, 10.0)
    group.fetched("one", 0, [0], 2, 10.0, resent=True)
    assert not group.found


def test_a_rejected_message_is_passed_over_only_in_the_response_to_its_rejection(group: Any) -> None:
    group.topic.record(0).settled[SHARE_GROUP] = Settled(tries=NO_RETRIES.updated([(1, Try(9, 1, holder=3))]))
    group.fetched("one", 0, [1], 1, 10.0)
    group.fetched("one", 0, [2], 2, 10.0, rejected=[1])
    assert not group.found
    group.fetched("one", 0, [3], 3, 10.0)
    assert group.found == ["share-stalled"]


def test_a_locked_message_must_not_be_deleted(group: Any) -> None:
    group.given(member("one"), b"k", 1, 10.0)
    group.check_locks()
    assert not group.found
    group.topic.record(0).deleted[1] = 10.0
    group.check_locks()
    assert group.found == ["share-lock-lost"]


@pytest.mark.parametrize(("logged", "found"), [({1}, ["share-in-two-hands"]), (set(), [])])
def test_a_new_leader_may_ignore_only_a_lock_that_a_full_table_omitted(
    group: Any, logged: set[int], found: list[str]
) -> None:
    record = group.topic.record(0)
    record.full_tables[SHARE_GROUP].note(9.0, holds=True)
    record.settled[SHARE_GROUP] = SimpleNamespace(tries=logged)
    group.given(member("one"), b"k", 1, 10.0)
    group.topic.term = lambda _: SimpleNamespace(ballot=2)
    group.given(member("two"), b"k", 1, 10.0)
    assert group.found == found


@pytest.mark.parametrize(("full_until", "found"), [(9.5, []), (2.0, ["share-lock-lost"])])
def test_full_disk_excuses_only_deletions_at_its_time(group: Any, full_until: float, found: list[str]) -> None:
    group.context.time.full_disks.note(1.0, holds=True)
    group.context.time.full_disks.note(full_until, holds=False)
    group.given(member("one"), b"k", 1, 10.0)
    group.topic.record(0).deleted[1] = 10.0
    group.check_locks()
    assert group.found == found
