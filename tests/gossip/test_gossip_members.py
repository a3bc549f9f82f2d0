"""Gossip with a few members that die, pause, restart or are removed."""

import pytest

from corgi.base.cluster.gossip import Kind, Packet, Rumour, Status
from corgi.base.ids import NodeId
from gossip.gossip_simulator import GossipSimulator


def cluster(count: int) -> GossipSimulator:
    world = GossipSimulator(1, count)
    world.start()
    world.run(1.0)
    return world


def status(world: GossipSimulator, observer: int, node: int) -> Status:
    return world.running()[NodeId(observer)].rows[NodeId(node)].status


@pytest.mark.parametrize("count", [2, 3, 7])
def test_a_death_is_noticed_in_small_clusters_too(count: int) -> None:
    world = cluster(count)
    world.kill(2)
    world.run(5.0)
    assert world.all_aware()
    assert status(world, 1, 2) == Status.DEAD


def test_briefly_stalled_member_is_not_declared_dead() -> None:
    world = cluster(20)
    world.run(20.0)
    for place in range(1, 11):
        world.pause(place, 1.0)
        world.run(5.0)
    assert world.false_deaths == []


def test_member_declared_dead_rejoins_automatically() -> None:
    world = cluster(10)
    world.pause(4, 30.0)
    world.run(29.0)
    assert status(world, 1, 4) == Status.DEAD
    world.run(1.0)
    assert world.agree_within(5.0) is not None, world.disagreement()


def test_indirectly_reachable_member_is_not_suspected() -> None:
    world = cluster(5)
    world.blocked |= {(1, 2), (2, 1)}
    world.run(20.0)
    assert world.suspected == 0


def test_restarted_member_exceeds_its_previous_incarnations() -> None:
    world = cluster(5)
    for _ in range(3):
        world.pause(4, 10.0)
        world.run(9.0)
        assert status(world, 1, 4) == Status.DEAD
        assert world.agree_within(5.0) is not None, world.disagreement()
        world.kill(4)
        world.start(4)


def test_a_removed_member_does_not_come_back_by_rumours() -> None:
    world = cluster(3)
    one, two, three = world.running()[NodeId(1)], NodeId(2), NodeId(3)
    world.kill(3)
    one.received(two, Packet(Kind.NEWS, 0, rumours=(Rumour(three, 0, Status.SUSPECT, two),)), world.now)
    assert status(world, 1, 3) == Status.SUSPECT
    one.set_members({two})
    world.run(10.0)
    assert list(one.rows) == [two]
