"""Two Paxos groups that share no node: one loses its majority, and consumers continue in the other."""

import pytest
from consumer_fixture import GROUP, PARTITIONS, ConsumerFixture, Member, even, rounds

from corgi.base.errors import BY_NUMBER
from corgi.core.state.consumers.coordinators import kept_in
from corgi.wire import group_messages as g
from corgi.wire import messages as m
from corgi.wire.node_messages import SetReplicas
from memory_cluster import Cluster

pytestmark = pytest.mark.long


class Halves(ConsumerFixture):
    """Six nodes with two disjoint Paxos groups.

    ``living`` lists the partitions in the Paxos group that stores the consumer group. ``others`` lists the nodes of the
    other Paxos group.
    """

    def __init__(self) -> None:
        self.cluster = Cluster(6, 2, rise_after_s=0.0)
        self.cluster.run(1.0, step=0.05)
        self.call(1, SetReplicas(3))
        self.cluster.run(6.0, step=0.05)
        self.home = kept_in(GROUP, 2)
        info = self.call(1, m.CreateTopic("t", PARTITIONS)).topic
        self.topic = info.topic
        self.living = [partition for partition, group in enumerate(info.groups) if group == self.home]
        self.others = [number for number, node in self.cluster.nodes.items() if not node.groups[self.home].is_serving]
        assert [self.cluster.nodes[number].groups[1 - self.home].is_serving for number in self.others] == [True] * 3

    def lose_majority(self) -> None:
        for number in self.others[:2]:
            self.cluster.kill(number)

    def beat_until(self, done, *members: Member) -> None:
        deadline = self.cluster.clock.now() + 20
        while not done():
            assert self.cluster.clock.now() < deadline, [(one.error, list(one.held)) for one in members]
            self.cluster.run(0.2, step=0.05)
            rounds(1, *members)


@pytest.mark.parametrize("coordinator_dies", [True, False])
def test_a_member_takes_over_the_partitions_that_have_a_majority(coordinator_dies: bool) -> None:
    world = Halves()
    one, two = Member(world, "one"), Member(world, "two")
    world.beat_until(lambda: even(one, two), one, two)
    world.lose_majority()
    if coordinator_dies:
        world.cluster.kill(world.cluster.leader(world.home))
    else:
        world.cluster.kill(world.others[2])  # so that no node can report the previous owners
    world.beat_until(lambda: sorted(one.held) == world.living, one)
    assert [one.commit(partition) for partition in world.living] == [""] * 3
    for number in world.others[:2]:
        world.cluster.start(number)
    world.beat_until(lambda: even(one), one)
    assert [one.commit(partition) for partition in range(PARTITIONS)] == [""] * PARTITIONS


def test_slice_count_cannot_change_while_cursors_are_unreachable() -> None:
    world = Halves()
    world.lose_majority()
    home = world.cluster.leader(world.home)
    joins = (world.call(home, g.GroupHeartbeat(GROUP, "one", 0, ("other",))) for _ in range(5))
    assert next(filter(None, joins)).error == 0
    world.call(home, g.GroupHeartbeat(GROUP, "one", 0, ("other",), leave=True))
    reply = world.call(home, g.GroupHeartbeat(GROUP, "two", 0, ("t",), slices=4))
    assert BY_NUMBER[reply.error].code == "no-quorum"
