"""Replica set changes in a running Paxos group. The tests reproduce ways in which other systems lost data."""

from collections.abc import Sequence

import pytest

from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind, encode_command, encode_value
from corgi.base.cluster.replica_sets import ReplicaSet, changed, encode_change, may_change_set
from corgi.base.errors import CorgiError
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, NodeId, Slot, make_ballot, make_origin
from corgi.base.records import encode_batch
from corgi.broker.node.paxos_host import PaxosHost
from corgi.core.paxos.messages import Accept, Accepted, Learned
from corgi.core.paxos.node_messages import ReadSlot, ReadSlots
from corgi.core.paxos.quorum import Members
from corgi.core.state.commands import encode_partition_open
from corgi.core.state.machine import Machine
from memory_cluster import Cluster

pytestmark = pytest.mark.long


G = GroupId(0)
TOPIC = FIRST_USER_TOPIC


def value_of(body: bytes, *more: bytes) -> bytes:
    origin, kind = make_origin(NodeId(1), 1), CommandKind.RECONFIGURE
    return encode_value(1, [encode_command(kind, origin, 1 + i, 1, one) for i, one in enumerate((body, *more))])


def nodes_of(*numbers: int) -> tuple[NodeId, ...]:
    return tuple(map(NodeId, numbers))


def cluster_of(nodes: int, founders: int) -> Cluster:
    cluster = Cluster(nodes=nodes, groups=1, founders=founders, rise_after_s=0.0)
    while any(node.groups[0].machine.level < levels.REPLICA_SETS for node in cluster.nodes.values()):
        cluster.run(0.5)
    body = encode_partition_open(TOPIC, [0], 0, {})
    cluster.nodes[cluster.leader()].submit(G, CommandKind.PARTITION_OPEN, body, lambda _: None, timeout_s=5.0)
    cluster.run(0.1)
    return cluster


def change(cluster: Cluster, *numbers: int, leader: NodeId | None = None) -> None:
    node = cluster.nodes[leader or cluster.leader()]
    node.membership.replica_sets.change(G, nodes_of(*numbers))
    node.flush()


def sets(cluster: Cluster) -> set[tuple[NodeId, ...]]:
    """Return the distinct replica sets that the nodes know."""
    return {node.groups[0].replica.members.nodes for node in cluster.nodes.values()}


def publish(cluster: Cluster, member: NodeId, number: int) -> list[errors.CorgiError | object]:
    records = [(b"k", str(number).encode(), (), 1)]
    out = cluster.submit(
        member, encode_batch(records, producer_id=member, producer_epoch=0, base_sequence=number), topic=TOPIC
    )
    cluster.nodes[member].flush()
    return out  # type: ignore[return-value]


def stored(outs: Sequence[list]) -> list[bool]:  # type: ignore[type-arg]
    return [bool(out) and out[0].error == errors.OK for out in outs]


# -- the change command ----------------------------------------------------------------------------------------------


def test_a_change_takes_one_node_in_or_out() -> None:
    first = ReplicaSet()
    grown = changed(first, Slot(7), value_of(encode_change(first, nodes_of(1, 2, 3), nodes_of(3, 1, 2, 4))))
    assert grown == ReplicaSet(Slot(7), nodes_of(3, 1, 2, 4))
    assert changed(grown, Slot(9), value_of(encode_change(grown, grown.nodes, nodes_of(3, 1, 4)))).nodes == (3, 1, 4)


@pytest.mark.parametrize(
    ("before", "after"),
    [((1, 2, 3), (1, 2, 4)), ((1, 2, 3), (1, 2, 3)), ((1, 2, 3), (1, 2, 3, 4, 5)), ((1, 2), (1, 2, 2, 3)), ((1,), ())],
    ids=["another one", "the same", "two at once", "one twice", "nobody"],
)
def test_other_steps_change_nothing(before: tuple[int, ...], after: tuple[int, ...]) -> None:
    value = value_of(encode_change(ReplicaSet(), nodes_of(*before), nodes_of(*after)))
    assert may_change_set(value)
    assert changed(ReplicaSet(), Slot(7), value) == ReplicaSet()


def test_a_late_change_changes_nothing() -> None:
    """A delayed "remove 3" from a replaced mover arrives after another member has already been removed."""
    present = ReplicaSet(Slot(9), nodes_of(1, 2, 3))
    late = value_of(encode_change(ReplicaSet(Slot(4), nodes_of(1, 2, 3)), nodes_of(1, 2, 3), nodes_of(1, 2)))
    assert changed(present, Slot(12), late) is present


def test_a_change_is_the_only_command_of_its_value() -> None:
    body = encode_change(ReplicaSet(), nodes_of(1, 2, 3), nodes_of(1, 2))
    assert changed(ReplicaSet(), Slot(7), value_of(body, body)) == ReplicaSet()


def test_replica_sets_do_not_change_below_the_feature_level() -> None:
    machine = Machine(G, 1)
    outcomes = machine.apply(Slot(1), value_of(encode_change(ReplicaSet(), nodes_of(1, 2), nodes_of(1))))
    assert outcomes[0].error == errors.BY_CODE["unsupported-version"].number
    assert machine.replica_set == ReplicaSet()


# -- changes in a cluster --------------------------------------------------------------------------------------------


def test_a_group_moves_to_other_nodes_while_messages_are_stored() -> None:
    cluster = cluster_of(5, 3)
    outs = []
    steps = [(1, 2, 3, 4), (2, 3, 4), (2, 3, 4, 5), (3, 4, 5)]
    for number, step in enumerate(steps):
        outs += [publish(cluster, member, number) for member in cluster.members]
        change(cluster, *step)
        cluster.run(0.1)
        assert sets(cluster) == {nodes_of(*sorted(step))}
        assert cluster.leader() in step
    cluster.run(0.5)
    assert all(stored(outs))
    assert len(cluster.prefixes()) == 1, "non-voting nodes still follow the log"
    cluster.kill(NodeId(1))
    cluster.kill(NodeId(2))
    cluster.run(0.3)
    assert stored([publish(cluster, NodeId(3), 9)]) == [False]
    cluster.run(0.3)


def test_an_observer_chooses_nothing() -> None:
    """Three of five nodes are alive, and only one of them is a voter."""
    cluster = cluster_of(5, 3)
    cluster.kill(NodeId(2))
    cluster.kill(NodeId(3))
    cluster.run(0.5)
    out = publish(cluster, NodeId(1), 0)
    cluster.run(1.0)
    assert not out
    cluster.start(NodeId(2))
    cluster.run(1.0)
    assert stored([out]) == [True]


def test_a_takeover_does_not_pass_over_a_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader must stop re-proposing at a replica set change.

    1. Node 4 is added by the votes of 1 and 3. Node 1 receives nothing after that.
    2. Node 2 is removed by the votes of 2, 3 and 4. Node 2 never saw step 1.
    3. A message is chosen by 3 and 4.

    Nodes 1 and 2, which were a majority before step 1, are now isolated. A leader that re-proposed all their votes and
    then continued would decide the message's slot a second time.
    """
    monkeypatch.setattr(PaxosHost, "spared_bytes", 0)  # the filters choose which followers vote
    cluster = cluster_of(4, 3)
    cluster.nodes[cluster.leader()].groups[0].replica.handover(NodeId(3))
    cluster.run(0.02)
    assert cluster.leader() == 3
    slot = cluster.nodes[NodeId(3)].groups[0].replica.prefix + 1

    def first(sender: NodeId, to: NodeId, message: object) -> bool:
        return 2 not in (sender, to) and (to != 1 or (isinstance(message, Accept) and message.slot == slot))

    def second(sender: NodeId, to: NodeId, message: object) -> bool:
        return 1 not in (sender, to) and not (to == 2 and isinstance(message, Learned))

    cluster.filter = first
    change(cluster, 3, 1, 2, 4)
    cluster.filter = lambda sender, to, message: (first if tells_of(message, slot) else second)(sender, to, message)
    cluster.settle()
    change(cluster, 3, 1, 4)
    cluster.settle()
    assert sets(cluster) == {nodes_of(1, 2, 3), nodes_of(1, 3, 4)}
    cluster.filter = lambda sender, to, message: {sender, to} <= {3, 4} and isinstance(message, Accept | Accepted)
    out = publish(cluster, NodeId(3), 0)
    cluster.settle()
    assert stored([out]) == [True]
    cluster.filter = lambda sender, to, _: {sender, to} == {1, 2}
    for a, b in [(1, 3), (1, 4), (2, 3), (2, 4)]:
        cluster.partition(NodeId(a), NodeId(b))
    other = publish(cluster, NodeId(1), 0)
    cluster.run(2.0)
    assert not other, "1 and 2 decide nothing"
    cluster.kill(NodeId(3))
    cluster.filter = lambda *_: True
    for a, b in [(1, 4), (2, 4)]:
        cluster.heal(NodeId(a), NodeId(b))
    cluster.run(3.0)
    cluster.start(NodeId(3))
    cluster.run(2.0)
    assert stored([other]) == [True]
    assert len(cluster.prefixes()) == 1
    assert {node.groups[0].machine.partitions[TOPIC, 0].end for node in cluster.nodes.values()} == {2}, "both stored"


def tells_of(message: object, slot: int) -> bool:
    return isinstance(message, Accept | Accepted) and message.slot == slot


def test_deposed_leader_does_not_announce_learned_slots() -> None:
    """A deposed leader must not announce learned slots as chosen in its old ballot.

    1. Node 1 leads, and only node 5 votes for its last value.
    2. The others choose a different value in that slot, and remove node 1.
    3. Node 1 learns both at once from node 6, a non-voter that has known no leader since its restart.
    4. If node 1 sent a commit index in its old ballot, node 5 would treat its own vote as chosen.
    """
    cluster = cluster_of(6, 5)
    assert cluster.leader() == 1
    for one in nodes_of(1, 5):
        for other in nodes_of(2, 3, 4, 6):
            cluster.partition(one, other)
    publish(cluster, NodeId(1), 0)
    led: list[NodeId] = []
    while not led:
        cluster.run(0.01)
        led = [node for node in nodes_of(2, 3, 4) if cluster.nodes[node].groups[0].replica.leading]
    change(cluster, 2, 3, 4, 5, leader=led[0])
    cluster.run(0.05)
    for other in nodes_of(2, 3, 4):
        cluster.partition(other, NodeId(6))
    cluster.kill(NodeId(6))
    cluster.start(NodeId(6))
    cluster.heal(NodeId(1), NodeId(6))
    cluster.run(0.1)
    for one, other in sorted(cluster.cut):
        if one < other:
            cluster.heal(one, other)
    cluster.run(2.0)
    assert len({node.groups[0].machine.digest for node in cluster.nodes.values()}) == 1


def test_candidate_restarts_when_a_snapshot_changes_the_set() -> None:
    """A snapshot can change the replica set during an election.

    1. Node 4 was disconnected while the group moved, and prepares with the old set.
    2. A snapshot gives it the current set directly, without the change command.
    3. Votes for its ballot must not be counted against the old set.
    """
    cluster = cluster_of(5, 5)
    for other in nodes_of(1, 2, 3, 5):
        cluster.partition(NodeId(4), other)
    replica = cluster.nodes[NodeId(4)].groups[0].replica
    replica.proposer.prepare(forced=True)
    old = replica.proposer.candidate.ballot
    replica.set_decided(Members(nodes_of(1, 4), NodeId(1)), replica.prefix)
    assert replica.proposer.candidate.ballot > old
    assert replica.proposer.candidate.members.nodes == (1, 4)


def test_a_change_waits_for_the_leaders_own_epoch_record() -> None:
    """Otherwise it could race with an unseen change of an earlier leader, and produce two disjoint majorities."""
    cluster = cluster_of(4, 3)
    leader = cluster.leader()
    cluster.filter = lambda sender, to, message: not isinstance(message, Accepted)
    cluster.nodes[leader].groups[0].replica.prepare_fresh_ballot()
    cluster.run(0.05)
    with pytest.raises(CorgiError) as caught:
        change(cluster, 1, 2, 3, 4, leader=leader)
    assert caught.value.code == "not-leader"


def test_one_change_at_a_time() -> None:
    cluster = cluster_of(5, 3)
    leader = cluster.leader()
    cluster.filter = lambda sender, to, message: not isinstance(message, Accepted)
    change(cluster, 1, 2, 3, 4)
    cluster.settle()  # node 4 promises to keep its copy
    with pytest.raises(CorgiError) as caught:
        change(cluster, 1, 2, 3, 5, leader=leader)
    assert caught.value.retryable


def test_commands_after_a_change_wait_until_it_is_chosen() -> None:
    cluster = cluster_of(4, 3)
    leader = cluster.leader()
    cluster.filter = lambda sender, to, message: not isinstance(message, Accepted)
    change(cluster, 1, 2, 3, 4)
    out = publish(cluster, leader, 0)
    cluster.settle()
    tenure = cluster.nodes[leader].groups[0].replica.tenure
    assert tenure is not None
    assert len(tenure.flights) == 1
    cluster.filter = lambda *_: True
    cluster.run(1.0)
    assert stored([out]) == [True]


def test_removed_leader_hands_over() -> None:
    cluster = cluster_of(3, 0)
    leader = cluster.leader()
    others = [node for node in cluster.members if node != leader]
    change(cluster, *others)
    cluster.settle()
    assert cluster.leader() in others, "immediately, without waiting for failure detection"
    out = publish(cluster, leader, 0)
    cluster.run(0.1)
    assert stored([out]) == [True]


def test_removed_node_disturbs_nobody() -> None:
    """The node was disconnected when it was removed, and still tries to lead."""
    cluster = cluster_of(4, 0)
    gone = next(node for node in cluster.members if node != cluster.leader())
    for other in cluster.members:
        if other != gone:
            cluster.partition(gone, other)
    change(cluster, *[node for node in cluster.members if node != gone])
    cluster.run(1.0)
    leader = cluster.leader()
    ballot = cluster.nodes[leader].groups[0].replica.ballot
    high = make_ballot(1000, gone)
    cluster.nodes[gone].groups[0].replica.proposer.saw(high)
    for other in cluster.members:
        if other != gone:
            cluster.heal(gone, other)
    cluster.nodes[gone].groups[0].replica.proposer.prepare(forced=True)
    cluster.run(2.0)
    assert cluster.nodes[leader].groups[0].replica.ballot == ballot
    assert len(sets(cluster)) == 1
    assert len(cluster.prefixes()) == 1


def test_removed_node_can_submit_despite_its_higher_ballot() -> None:
    """While isolated, the node prepares ballots above all later ones. It is removed meanwhile, so it can win none."""
    cluster = cluster_of(5, 5)
    for other in nodes_of(1, 2, 3, 4):
        cluster.partition(NodeId(5), other)
    for _ in range(9):
        cluster.nodes[NodeId(5)].groups[0].replica.proposer.prepare(forced=True)
        cluster.run(0.01)
    change(cluster, 1, 2, 3, 4)
    cluster.run(0.2)
    for other in nodes_of(1, 2, 3, 4):
        cluster.heal(NodeId(5), other)
    cluster.run(1.0)
    out = publish(cluster, NodeId(5), 0)
    cluster.run(1.0)
    assert stored([out]) == [True]
    change(cluster, 1, 2, 3, 4, 5)
    cluster.run(1.0)
    out = publish(cluster, NodeId(5), 1)
    cluster.run(1.0)
    assert stored([out]) == [True]
    assert len(cluster.prefixes()) == 1


def test_replica_set_survives_a_restart() -> None:
    cluster = cluster_of(5, 3)
    change(cluster, 1, 2, 3, 4)
    cluster.run(0.1)
    for member in cluster.members:
        cluster.kill(member)
        cluster.start(member)
    cluster.run(1.0)
    assert sets(cluster) == {nodes_of(1, 2, 3, 4)}


@pytest.mark.parametrize(
    ("wanted", "code"), [((1, 2, 3, 9), "invalid-argument"), ((1, 2), "no-quorum"), ((1, 2, 3, 4), "overloaded")]
)
def test_invalid_changes_are_refused(wanted: tuple[int, ...], code: str) -> None:
    """The cases are an unknown node, a set without a reachable majority, and a dead node."""
    cluster = cluster_of(4, 3)
    leader = cluster.leader()
    assert leader == 1
    for node in (2, 4):
        cluster.kill(NodeId(node))
    with pytest.raises(CorgiError) as caught:
        change(cluster, *wanted, leader=leader)
    assert caught.value.code == code


def test_replica_without_values_does_not_count_as_a_copy() -> None:
    """A new replica has the group's state from a snapshot, but is still fetching the values.

    It is not added before it has them, and no node that holds them is removed in its favour. Otherwise it could end up
    as the only replica.
    """
    cluster = cluster_of(4, 3)
    out = publish(cluster, NodeId(1), 0)
    cluster.run(0.2)
    assert stored([out]) == [True]
    last = cluster.nodes[NodeId(4)].groups[0].replica.prefix
    cluster.filter = lambda *told: not isinstance(told[2], ReadSlot | ReadSlots)
    cluster.nodes[NodeId(4)].values.absent(G, last)
    cluster.run(0.2)
    with pytest.raises(CorgiError, match="not caught up"):
        change(cluster, 1, 2, 3, 4)
    cluster.filter = lambda *_: True
    cluster.run(1.0)
    change(cluster, 1, 2, 3, 4)
    cluster.run(0.2)
    cluster.filter = lambda *told: not isinstance(told[2], ReadSlot | ReadSlots)
    for node in nodes_of(3, 4):
        cluster.nodes[node].values.absent(G, last)
    cluster.run(0.2)
    with pytest.raises(CorgiError, match="have all data"):
        change(cluster, 1, 3, 4)
    cluster.filter = lambda *_: True
    cluster.run(1.0)
    change(cluster, 1, 3, 4)


def test_only_current_voters_vouch_for_a_disk() -> None:
    """The group has moved from nodes 1, 2 and 3 to nodes 1, 4 and 5.

    Nodes 2 and 3 may remember nothing about node 1, for example if their disks are new. They cannot vouch for it alone.
    """
    cluster = cluster_of(5, 3)
    for step in [(1, 2, 3, 4), (1, 3, 4), (1, 3, 4, 5), (1, 4, 5)]:
        change(cluster, *step)
        cluster.run(0.1)
    cluster.kill(NodeId(1))
    cluster.cut |= {pair for other in nodes_of(4, 5) for pair in ((NodeId(1), other), (other, NodeId(1)))}
    node = cluster.start(NodeId(1))
    cluster.run(2.0)
    assert not node.recovery.identity.voting
    for other in nodes_of(4, 5):
        cluster.heal(NodeId(1), other)
    cluster.run(2.0)
    assert node.recovery.identity.voting
