"""Consumer groups on three in-memory nodes, where coordinators and members fail during a rebalance."""

import pytest
from consumer_fixture import GROUP, PARTITIONS, SESSION_MS, ConsumerFixture, Member, even, rounds

from corgi.core.state.consumers.cursors import Cursors
from corgi.wire import group_messages as g
from fake_connection import Connection

pytestmark = pytest.mark.long


@pytest.fixture
def world() -> ConsumerFixture:
    return ConsumerFixture()


def test_a_coordinator_that_dies_loses_no_member_and_moves_nothing(world: ConsumerFixture) -> None:
    one, two = Member(world, "one"), Member(world, "two")
    rounds(4, one, two)
    assert even(one, two)
    before = world.owners()
    taken = list(one.taken), list(two.taken)
    world.cluster.kill(world.cluster.leader(world.home))
    world.cluster.run(0.5)
    rounds(4, one, two)
    assert even(one, two)
    assert (one.taken, two.taken) == taken, "no member lost its assignment, even briefly"
    assert (one.error, two.error) == ("", "")
    assert world.owners() == before
    assert all(not member.commit(p) for member in (one, two) for p in member.held)


def test_coordinator_needs_no_replica_of_other_groups(world: ConsumerFixture) -> None:
    one, two = Member(world, "one"), Member(world, "two")
    rounds(4, one, two)
    taken = list(one.taken), list(two.taken)
    world.cluster.kill(world.cluster.leader(world.home))
    world.cluster.run(0.5)
    home = world.cluster.leader(world.home)
    elsewhere = [group for group in world.cluster.nodes[home].groups if not group.replica.leading]
    assert any(group.machine.cursors.by_partition for group in elsewhere)
    for group in elsewhere:
        group.machine.cursors = Cursors()
        for partition in range(PARTITIONS):
            group.machine.partitions.pop((world.topic, partition), None)
    rounds(4, one, two)
    assert even(one, two)
    assert (one.taken, two.taken) == taken
    assert {p: held.offset for member in (one, two) for p, held in member.held.items()} == dict.fromkeys(range(6), -1)


def test_move_completes_after_a_coordinator_failover(world: ConsumerFixture) -> None:
    one = Member(world, "one", busy=True)
    rounds(2, one)
    assert len(one.held) == PARTITIONS
    two = Member(world, "two")
    rounds(2, two, one)  # the partitions to move are revoked, but not yet released
    assert not two.held
    world.cluster.kill(world.cluster.leader(world.home))
    world.cluster.run(0.5)
    rounds(3, two, one)
    assert not two.held, "the new coordinator also waits for the release"
    one.busy, one.epoch = False, 0
    rounds(4, one, two)
    assert even(one, two)
    kept = {p for p, (_, epoch) in world.owners().items() if epoch == 1}
    assert kept == set(one.held), "partitions that did not move kept their owner epoch"
    assert not [p for p in two.held if two.commit(p)]


def test_transfers_in_flight_during_failover_give_no_unit_two_owners(world: ConsumerFixture) -> None:
    one = Member(world, "one")
    rounds(2, one)
    two, three = Member(world, "two"), Member(world, "three")
    home = world.cluster.leader(world.home)
    message = g.GroupHeartbeat(GROUP, "two", 0, ("t",), session_ms=SESSION_MS)
    world.cluster.nodes[home].client_request(Connection(), 1, message, memoryview(b""))  # type: ignore[arg-type]
    world.cluster.nodes[home].flush()  # the write is in flight, and no reply has been sent
    world.cluster.kill(home)
    world.cluster.run(0.5)
    rounds(5, one, two, three)
    assert even(one, two, three)
    owners = world.owners()
    for member in (one, two, three):
        assert all(owners[p] == (member.name, held.owner_epoch) for p, held in member.held.items())


def test_a_member_that_dies_is_replaced_by_the_others_and_is_fenced(world: ConsumerFixture) -> None:
    one, two = Member(world, "one"), Member(world, "two")
    rounds(4, one, two)
    lost = dict(two.held)
    for _ in range(6):
        world.cluster.run(SESSION_MS / 5000)
        one.beat()
    rounds(2, one)
    assert len(one.held) == PARTITIONS
    assert {two.commit(p) for p in lost} == {"consumer-fenced"}
    two.beat()
    assert two.error == "unknown-member"


def test_transient_member_disturbs_only_its_own_units(world: ConsumerFixture) -> None:
    one, two = Member(world, "one"), Member(world, "two")
    rounds(4, one, two)
    for turn in range(3):
        flapping = Member(world, f"flapping-{turn}")
        rounds(3, flapping, one, two)
        assert len(flapping.held) == 2
        message = g.GroupHeartbeat(GROUP, flapping.name, flapping.epoch, ("t",), leave=True)
        for node in world.cluster.nodes:
            world.call(node, message)
        rounds(3, one, two)
        assert even(one, two)
    assert len(one.taken) + len(two.taken) <= PARTITIONS + PARTITIONS // 2 + 3 * 2 + 3


def test_isolated_coordinator_reassigns_nothing(world: ConsumerFixture) -> None:
    one, two = Member(world, "one"), Member(world, "two")
    rounds(4, one, two)
    home = world.cluster.leader(world.home)
    others = [node for node in world.cluster.nodes if node != home]
    for other in others:
        world.cluster.partition(home, other)
    alone = Connection()
    message = g.GroupHeartbeat(GROUP, "three", 0, ("t",), session_ms=SESSION_MS)
    world.cluster.nodes[home].client_request(alone, 1, message, memoryview(b""))  # type: ignore[arg-type]
    world.cluster.run(1.0)
    assert not any(isinstance(a, g.GroupHeartbeatReply) and a.assignment for a in alone.answers.values())
    for other in others:
        world.cluster.heal(home, other)
    for _ in range(8):  # "three" may have joined after all; if so, its session expires
        world.cluster.run(SESSION_MS / 5000)
        rounds(1, one, two)
    owners = world.owners()
    assert sorted(p for member in (one, two) for p in member.held) == list(range(PARTITIONS))
    assert {name for name, _ in owners.values()} == {"one", "two"}


def test_isolated_coordinator_takes_nothing_from_a_member_that_it_no_longer_hears(world: ConsumerFixture) -> None:
    one, two = Member(world, "one"), Member(world, "two")
    rounds(4, one, two)
    before, home = world.owners(), world.cluster.leader(world.home)
    world.cluster.run(SESSION_MS / 1000 - 0.4)
    one.beat()
    others = [node for node in world.cluster.nodes if node != home]
    for other in others:
        world.cluster.partition(home, other)
    world.cluster.run(0.8)  # the session of "two" expires, but only on the isolated node
    for other in others:
        world.cluster.heal(home, other)
    world.cluster.run(0.3)
    assert world.owners() == before
    rounds(3, one, two)
    assert (world.owners(), one.error, two.error) == (before, "", "")
