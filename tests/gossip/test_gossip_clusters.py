"""Gossip with 200 members: detection time, bandwidth, and the absence of false positives."""

import pytest

from effort import CAMPAIGN
from gossip.gossip_simulator import GossipSimulator, Links

pytestmark = [pytest.mark.long, pytest.mark.timeout(7_200 if CAMPAIGN else 600)]

NODES = 200
KNOWN_S_MAX = 5.0
BYTES_S_MAX = 10_000


def cluster(seed: int, links: Links, count: int = NODES) -> GossipSimulator:
    world = GossipSimulator(seed, count, links)
    world.start()
    return world


def test_a_death_is_known_to_all_within_5_s() -> None:
    world = cluster(1, Links(loss=0.01))
    world.kill(10, 60, 110, 160)
    world.run(KNOWN_S_MAX)
    assert world.all_aware()
    assert len(world.known_after) == 4
    assert world.false_deaths == []
    assert world.bytes_per_s(0)[1] <= BYTES_S_MAX


@pytest.mark.parametrize("count", [40, pytest.param(NODES, marks=pytest.mark.campaign)])
@pytest.mark.parametrize("seconds", [3.0, 30.0])
def test_both_sides_of_a_partition_find_each_other(count: int, seconds: float) -> None:
    """No member is declared dead on its own side because the other side suspects it or considers it dead."""
    world = cluster(1, Links(loss=0.01), count)
    world.run(10.0)
    world.part(set(range(1, count // 3)), set(range(count // 3, count + 1)))
    world.run(seconds)
    assert len(world.disagreement()) == (count if seconds == 30.0 else 0)
    world.heal()
    assert world.agree_within(30.0, step=1.0) is not None, world.disagreement()
    assert world.false_deaths == []
    assert world.bytes_per_s(0)[1] <= BYTES_S_MAX


@pytest.mark.campaign
def test_an_hour_without_a_false_death() -> None:
    """The links lose 5% of all packets, a few members are slow, and a few links work in only one direction."""
    world = cluster(2, Links(loss=0.05))
    for place in range(1, 11):
        world.machines[place].slow_s = 0.2
    world.blocked |= {(place, place + 1) for place in range(20, 60, 4)}
    for _ in range(60):
        world.run(60.0)
        assert world.false_deaths == []
    mean, most = world.bytes_per_s(0)
    assert mean < BYTES_S_MAX / 2
    assert most <= BYTES_S_MAX
    assert world.disagreement() == []


@pytest.mark.campaign
def test_hundreds_of_deaths_are_each_known_within_5_s() -> None:
    world = cluster(3, Links(loss=0.01))
    for first in range(0, 3 * NODES, 3):
        places = [1 + number * 7 % NODES for number in range(first, first + 3)]
        world.kill(*places)
        world.run(KNOWN_S_MAX)
        assert world.all_aware(), places
        world.start(*places)
        world.run(3.0)
    assert world.false_deaths == []
    assert len(world.known_after) == 3 * NODES
