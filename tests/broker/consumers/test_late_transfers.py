"""Transfers that reach a Paxos group after their coordinator was deposed."""

import pytest
from consumer_fixture import GROUP, PARTITIONS, SESSION_MS, ConsumerFixture, Member, even, rounds

from corgi.base.ids import NodeId
from corgi.base.ports import Hole
from corgi.broker.consumers.terms import Term
from corgi.wire import group_messages as g
from fake_connection import Connection
from one_node import a_batch, produce_of

pytestmark = pytest.mark.long


def late_transfers(world: ConsumerFixture, one: Member) -> None:
    """Deliver transfers for a member that has left, after the next coordinator has returned their units to ``one``."""
    cluster, two = world.cluster, Member(world, "two")
    rounds(2, one)
    rounds(2, two)
    one.beat()  # releases half of its units
    old = cluster.leader(world.home)
    others = [node for node in cluster.nodes if node != old]
    for node in others:
        cluster.partition(old, node)
    owned = tuple((world.topic, partition, 0, unit.owner_epoch) for partition, unit in one.held.items())
    release = g.GroupHeartbeat(GROUP, "one", one.epoch, ("t",), session_ms=SESSION_MS, rebalance_ms=60_000, owned=owned)
    world.call(old, release, one.connections[old])
    assert term_of(world, old).groups[GROUP].transferring
    cluster.run(0.7)
    world.call(cluster.leader(world.home), g.GroupHeartbeat(GROUP, "two", two.epoch, ("t",), leave=True), Connection())
    rounds(3, one)
    assert len(one.held) == PARTITIONS
    for node in others:
        cluster.heal(old, node)
    cluster.run(0.3)


def term_of(world: ConsumerFixture, node: NodeId | None = None) -> Term:
    return world.cluster.nodes[node or world.cluster.leader(world.home)].services.terms.current[world.home]


def test_transfers_of_a_deposed_coordinator_are_refused() -> None:
    world = ConsumerFixture()
    one = Member(world, "one")
    late_transfers(world, one)
    assert set(world.owners().values()) == {("one", 1)}
    assert not any(one.commit(partition) for partition in one.held)


def test_late_transfer_never_gives_a_unit_to_two_members() -> None:
    world = ConsumerFixture()
    one, three = Member(world, "one"), Member(world, "three")
    late_transfers(world, one)
    one.busy = True
    for _ in range(12):
        rounds(1, three, one)
        world.cluster.run(0.2)
        assert not one.held.keys() & three.held.keys()
    one.busy, one.epoch = False, 0
    rounds(6, one, three)
    assert even(one, three)


def test_refused_coordinator_does_not_disturb_its_successor() -> None:
    world = ConsumerFixture()
    one = Member(world, "one")
    late_transfers(world, one)
    successor = term_of(world)
    world.cluster.run(1.0)
    rounds(2, one)
    assert term_of(world) is successor


@pytest.mark.parametrize("lost_ballots", [1, 4])
def test_coordinator_overtakes_the_terms_of_lost_ballots(lost_ballots: int) -> None:
    """The only node loses the end of the coordinating Paxos group's log, but the other groups keep its terms."""
    world = ConsumerFixture(nodes=1)
    cluster, node = world.cluster, world.any()
    kept = len(cluster.wals[node].durable)

    def restart() -> None:
        cluster.kill(node)
        cluster.start(node)
        cluster.run(1.0, 0.02)

    for _ in range(lost_ballots):
        restart()
        rounds(2, Member(world, "one"))
    log = cluster.wals[node].durable
    log[kept:] = [Hole(0, 0, 0, "damaged"), *(record for record in log[kept:] if record.group != world.home)]
    cluster.accept_lost_votes = True
    restart()
    assert cluster.nodes[node].recovery.identity.given_up
    two = Member(world, "two")
    rounds(2 + lost_ballots, two)
    assert len(two.held) == PARTITIONS
    assert not any(two.commit(partition) for partition in two.held)


def test_reset_takes_effect_after_the_loss_of_earlier_resets_records() -> None:
    """The coordinating Paxos group uses its offsets again, but the other groups keep the numbers of the lost resets."""
    world = ConsumerFixture(nodes=1)
    cluster, node = world.cluster, world.any()

    def reset(offset: int) -> list[int]:
        targets = tuple((world.topic, partition, offset) for partition in range(PARTITIONS))
        assert not world.call(node, g.ResetGroup(GROUP, targets)).error
        groups = cluster.nodes[node].groups
        return [cursor.offset for group in groups for _, cursor in group.machine.cursors.of_group(GROUP)]

    for partition in range(PARTITIONS):
        cluster.ask(*produce_of(2, (world.topic, partition, a_batch(b"x"))))
    rounds(2, Member(world, "one"))
    kept = len(cluster.wals[node].durable)
    for _ in range(5):
        assert reset(1) == [1] * PARTITIONS
    log = cluster.wals[node].durable
    log[kept:] = [Hole(0, 0, 0, "damaged"), *(record for record in log[kept:] if record.group != world.home)]
    cluster.accept_lost_votes = True
    cluster.kill(node)
    cluster.start(node)
    cluster.run(1.0, 0.02)
    rounds(3, Member(world, "one"))
    assert reset(0) == [0] * PARTITIONS
