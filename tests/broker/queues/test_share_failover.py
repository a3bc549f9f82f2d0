"""Share locks across a change of leader: no key stalls, and none has two members."""

import pytest
from share_cluster import GROUP, TOPIC, Member, ShareCluster

from corgi.base import levels
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.settlements import Cause
from corgi.broker.queues.shares.sessions import ACCEPT, RELEASE, RENEW, REPEATS_MAX
from corgi.broker.service.group_settings import ATTEMPTS
from corgi.wire.messages import DeleteRecords
from corgi.wire.queue_messages import PurgeQueues, SettleMessages
from corgi.wire.steering_messages import CancelJob

pytestmark = pytest.mark.long


def holding(**config: str) -> tuple[ShareCluster, Member, Member]:
    """The first member holds offsets 0 and 2, of the keys a and b. Offsets 1 and 3 wait behind them."""
    world = ShareCluster(queues="true", **config)
    world.publish(b"a", b"a", b"b", b"b")
    one = Member(world, "one")
    assert (one.ask(wait_s=1.0), one.has) == ("", {0: 1, 2: 1})
    return world, one, Member(world, "two")


def returning(world: ShareCluster) -> Member:
    """Return the first member as it opens a session on another node."""
    return Member(world, "one")


def test_the_old_leader_forwards_an_acceptance() -> None:
    world, one, two = holding()
    old = world.hand_over()
    assert (two.ask(), two.has) == ("", {})
    one.ask({0: ACCEPT}, at=old)
    assert [part.ack_error for part in one.answered[0]] == [0]
    assert (two.ask(), two.has) == ("", {1: 1})


def test_an_acceptance_that_meets_the_handover_is_stored() -> None:
    world, one, two = holding()
    old = world.leader()
    world.nodes[old].groups[GROUP].replica.handover(next(node for node in world.members if node != old))
    one.ask({0: ACCEPT, 2: ACCEPT}, at=old)
    assert [(part.ack_error, part.acquired) for part in one.answered[0]] == [(0, [])]
    assert (two.ask(), two.has) == ("", {1: 1, 3: 1})


@pytest.mark.parametrize("killed", [False, True])
def test_a_member_that_dropped_its_acknowledgements_receives_the_messages_again(killed: bool) -> None:
    world, _, two = holding()
    assert world.configure({ATTEMPTS: "2"}) == ""
    for _ in range(3 - 2 * killed):  # this does not use up deliveries
        if killed:
            world.kill(world.leader())
            world.run(1.0, 0.02)
        else:
            world.hand_over()
        two = Member(world, "two")
        assert (two.ask(), two.has) == ("", {})
        one = returning(world)
        assert (one.ask(), one.has) == ("", {0: 1, 2: 1})
    assert (one.ask({0: ACCEPT, 2: RELEASE}, fetch=False), two.ask(), two.has) == ("", "", {1: 1, 2: 2})


@pytest.mark.parametrize("delivered_again", [False, True])
def test_a_message_of_an_earlier_leader_that_is_released_does_not_wait_for_its_old_lock(delivered_again: bool) -> None:
    """The member arrives before the new leader has looked up the queue, and fetches before its release is written."""
    world, _, _ = holding()
    world.hand_over()
    one = returning(world)
    if delivered_again:
        assert (one.ask(), one.has) == ("", {0: 1, 2: 1})
    one.ask({0: RELEASE, 2: RELEASE})
    one.ask(wait_s=1.0)
    assert one.has == {0: 2, 2: 2}


def test_a_new_session_on_the_same_leader_receives_its_messages_again_a_few_times() -> None:
    world, _, two = holding()
    received = []
    for _ in range(REPEATS_MAX + 1):
        one = returning(world)
        assert (one.ask(), two.ask(), two.has) == ("", "", {})
        received.append(one.has)
    assert received == [{0: 1, 2: 1}] * REPEATS_MAX + [{}]


def test_the_new_leader_takes_acknowledgements_of_earlier_deliveries() -> None:
    world, _, _ = holding()
    world.hand_over()
    one = returning(world)
    assert (one.ask({0: ACCEPT}), one.has) == ("", {2: 1})
    assert (one.ask(), one.has) == ("", {1: 1, 2: 1})


@pytest.mark.parametrize("forgets", [False, True])
def test_a_session_keeps_a_partition_that_was_refused_until_the_member_forgets_it(forgets: bool) -> None:
    world, _, _ = holding()
    follower = next(node for node in world.members if node != world.leader())
    one = returning(world)

    def fetch_without_naming_it(*forgotten: tuple[TopicId, int]) -> str:
        one.answered.clear()
        request = one.request(wait_s=0.0)._replace(parts=(), forgotten=forgotten)
        world.nodes[follower].services.shares.exchange(one.client, request, one.answered.append)  # type: ignore[arg-type]
        one.epoch += 1
        world.run(0.1)
        return one.taken()

    assert one.ask(at=follower) == fetch_without_naming_it() == "not-leader"
    world.hand_over(follower)
    assert fetch_without_naming_it(*[(TOPIC, 0)] * forgets) == ""
    assert one.has == ({} if forgets else {0: 1, 2: 1})


def test_a_forwarded_acceptance_cannot_end_a_later_lock() -> None:
    world, one, _ = holding()
    old = world.hand_over()
    assert returning(world).ask() == ""
    assert one.ask({0: ACCEPT}, fetch=False, at=old) == "not-leader"
    assert world.left() == [0, 1, 2, 3]


def test_only_the_holder_has_its_acceptance_forwarded() -> None:
    world, _, two = holding()
    two.ask()
    old = world.hand_over()
    assert two.ask({0: ACCEPT}, fetch=False, at=old) == "not-leader"
    assert world.left() == [0, 1, 2, 3]


def test_a_message_that_was_accepted_meanwhile_is_not_delivered_again() -> None:
    world, one, _ = holding()
    old = world.hand_over()
    again = returning(world)
    again.ask(fetch=False)
    one.ask({0: ACCEPT}, fetch=False, at=old)
    again.ask()
    again.ask()
    assert again.has == {1: 1, 2: 1}


def test_locks_that_do_not_fit_into_a_response_stay_with_their_member() -> None:
    world, _, two = holding()
    world.hand_over()
    one = returning(world)
    one.records_max = 1
    assert (one.ask(), one.has, two.ask(), two.has) == ("", {0: 1}, "", {})
    assert (one.ask(), one.has) == ("", {0: 1, 2: 1})


def test_a_lock_that_was_taken_over_expires() -> None:
    world, _, two = holding()
    world.hand_over()
    returning(world).ask(fetch=False)
    world.run(30.5, 0.1)
    assert (two.ask(), two.has) == ("", {0: 2, 2: 2})


def test_retention_waits_for_locks_and_delivers_nothing_that_it_will_delete() -> None:
    world, one, two = holding(retention_ms="1000")
    world.run(2.5, 0.05)
    assert (one.ask({2: ACCEPT}), one.has) == ("", {0: 1})
    world.hand_over()
    world.publish(b"a")
    world.run(0.5, 0.05)
    assert (two.ask(), 4 in two.has) == ("", False)
    assert returning(world).ask({0: ACCEPT}, fetch=False) == two.ask(epoch=-1) == ""
    world.run(2.5, 0.05)
    assert world.nodes[world.leader()].groups[GROUP].machine.partitions[TOPIC, 0].start == 5


def test_retention_waits_for_a_lock_that_is_still_being_written() -> None:
    world = ShareCluster(queues="true", retention_ms="1000")
    one = Member(world, "one")
    one.ask()
    world.publish(b"a")
    for wal in world.wals.values():
        wal.held = True
        wal.unsynced_age = lambda: 1.0  # the disks are slow alike, so the leader stays
    assert one.ask(wait_s=5.0) == "nothing yet"
    world.run(2.5, 0.05)
    for wal in world.wals.values():
        wal.held = False
    world.run(0.5, 0.05)
    assert world.nodes[world.leader()].groups[GROUP].machine.partitions[TOPIC, 0].start == 0
    assert (one.taken(), one.has) == ("", {0: 1})


@pytest.mark.parametrize("deleted", ["before", "after"])
@pytest.mark.parametrize("end", ["accepted", "expired"])
def test_a_deleted_message_keeps_its_key_across_a_change_of_leader(deleted: str, end: str) -> None:
    world, one, two = holding()
    if deleted == "before":
        world.ask(DeleteRecords(((TOPIC, 0, 1),)))
    assert one.ask({2: ACCEPT}, fetch=False) == ""
    old = world.hand_over()
    if deleted == "after":
        world.ask(DeleteRecords(((TOPIC, 0, 1),)))
    assert (two.ask(), 1 in two.has) == ("", False)
    if end == "accepted":
        one.ask({0: ACCEPT}, at=old)
    else:
        world.run(31.0, 0.5)
    assert (two.ask(), 1 in two.has) == ("", True)


@pytest.mark.parametrize("how", ["all queues", "one queue", "age"])
def test_purges_and_limits_spare_the_locks_of_an_earlier_leader(how: str) -> None:
    world, _, two = holding(**({"queue_age_ms": "1000"} if how == "age" else {}))
    world.hand_over()
    if how == "all queues":
        world.ask(PurgeQueues(TOPIC, 0, "app", before=Offset(4)))
    elif how == "one queue":
        world.ask(SettleMessages(TOPIC, 0, "app", tuple(map(Offset, range(4))), worker="cli", cause=Cause.PURGE))
    else:
        world.run(2.5, 0.05)
    assert world.left() == ([0, 2] if how == "age" else [])
    world.publish(b"a")
    assert (two.ask(), 4 in two.has) == ("", False), "the key waits for the lock"


@pytest.mark.parametrize("end", ["accepted", "released", "expired"])
def test_cancelled_message_keeps_its_lock_and_is_not_delivered_again(end: str) -> None:
    world, _, two = holding()
    world.ask(CancelJob(TOPIC, 0, "app", Offset(0), b"token"))
    assert world.left() == [1, 2, 3]
    world.hand_over()
    one = returning(world)
    assert (one.ask(), one.has) == ("", {2: 1})
    assert (two.ask(), two.has) == ("", {})
    if end == "expired":
        world.run(31.0, 0.5)
    else:
        one.has[0] = 1
        assert one.ask({0: ACCEPT if end == "accepted" else RELEASE}, fetch=False) == ""
    assert (two.ask(), 0 in two.has, two.has[1]) == ("", False, 1)


def test_renewed_lock_of_a_cancelled_message_survives_a_failover() -> None:
    world, one, two = holding()
    world.ask(CancelJob(TOPIC, 0, "app", Offset(0), b"token"))
    world.run(20.0, 0.5)
    assert one.ask({0: RENEW, 2: ACCEPT}, fetch=False) == ""
    world.run(15.0, 0.5)
    world.hand_over()
    assert (two.ask(wait_s=1.0), two.has) == ("", {3: 1})
    world.run(16.0, 0.5)
    assert (two.ask(), two.has) == ("", {1: 1, 3: 1})


def test_a_lock_that_outlasts_a_clock_step_does_not_stall_retention_and_delivery(monkeypatch) -> None:
    monkeypatch.setattr(levels, "ELAPSED_TIME", levels.NEWEST + 1)
    world = ShareCluster(queues="true", retention_bytes="1")
    assert world.configure({"share.record.lock.duration.ms": "3000"}) == ""
    one, two = Member(world, "one"), Member(world, "two")
    one.ask()
    world.publish(b"a")
    assert (one.ask(wait_s=1.0), one.has) == ("", {0: 1})
    world.publish(b"b")
    world.clock.offset_ms -= 3_600_000
    world.run(4.0, 0.05)  # the lock expires by the steady clock, but not by the wall clock
    assert world.nodes[world.leader()].groups[GROUP].machine.partitions[TOPIC, 0].start > 0
    world.publish(b"a")
    assert (two.ask(wait_s=1.0), two.has.get(2)) == ("", 1)


@pytest.mark.parametrize("floor_passed", [False, True])
@pytest.mark.parametrize("end", ["accepted", "expired"])
def test_a_deleted_message_keeps_its_key_when_its_member_opens_a_new_session(floor_passed: bool, end: str) -> None:
    world, one, two = holding()
    world.ask(DeleteRecords(((TOPIC, 0, 1),)))
    if floor_passed:
        assert one.ask({2: ACCEPT}, fetch=False) == ""
    one = returning(world)
    assert (one.ask(), one.ask(), one.has) == ("", "", {3 if floor_passed else 2: 1})
    assert (two.ask(), two.has) == ("", {})
    if end == "accepted":
        assert one.ask({0: ACCEPT}, fetch=False) == ""
    else:
        world.run(31.0, 0.5)
    assert (two.ask(), two.ask(), 1 in two.has) == ("", "", True)


@pytest.mark.parametrize("returns", [False, True])
def test_a_removed_message_keeps_its_key_across_a_change_of_leader(
    monkeypatch: pytest.MonkeyPatch, returns: bool
) -> None:
    """The message is in the middle of the log, and the new leader's index no longer has it."""
    monkeypatch.setattr("corgi.broker.topics.reclaim_pass.WASTE_BYTES_MIN", 1)
    monkeypatch.setattr("corgi.broker.key_index.memtable.MEMTABLE_POSTINGS", 20)
    world, _, two = holding(cleanup="settled", cleanup_groups="other")
    for _ in range(10):
        world.publish(*[b"b"] * 20)
    world.ask(SettleMessages(TOPIC, 0, "other", tuple(range(1, 203))))
    world.run(15.0, 0.02)
    world.kill(world.leader())
    world.run(3.0, 0.02)
    if returns:
        assert returning(world).ask(fetch=False) == ""
    for _ in range(30):
        assert (two.ask(), two.has) == ("", {})
    world.run(16.0, 0.1)
    for _ in range(30):
        two.ask()
    assert (two.has, world.left()[:2]) == ({0: 2, 184: 1}, [0, 184])  # the last batch is kept


def test_a_shrinking_index_spares_the_lock_of_an_earlier_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.broker.topics.reclaim_pass.WASTE_BYTES_MIN", 1)
    monkeypatch.setattr("corgi.broker.key_index.memtable.MEMTABLE_POSTINGS", 20)
    world, _, two = holding(cleanup="settled", cleanup_groups="other")
    for _ in range(10):
        world.publish(*[b"b"] * 20)
    world.hand_over()
    world.hand_over()
    assert (two.ask(), two.has) == ("", {})
    world.ask(SettleMessages(TOPIC, 0, "other", tuple(range(1, 204))))
    world.run(15.0, 0.02)
    settled = world.nodes[world.leader()].groups[GROUP].machine.settled.by_partition[TOPIC, 0]["app"]
    assert (settled.has(2), two.ask(), two.has) == (False, "", {})
    world.run(16.0, 0.1)
    for _ in range(30):
        two.ask()
    assert (two.has, world.left()[:2]) == ({0: 2, 184: 1}, [0, 184])  # the last batch is kept


def test_inherited_lock_on_a_deleted_message_ends_on_time_after_a_step_back() -> None:
    world, _, other = holding()
    world.clock.offset_ms -= 3_600_000
    world.ask(DeleteRecords(((TOPIC, 0, 1),)))
    world.kill(world.leader())
    world.run(2.0, 0.02)
    assert (other.ask(), other.has) == ("", {})
    world.run(29.0, 0.05)
    other.ask()
    assert (other.ask(), bool(other.has)) == ("", True)
