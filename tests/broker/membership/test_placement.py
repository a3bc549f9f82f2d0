"""Replica placement: enough replicas, in separate failure domains, evenly spread, and with as few moves as possible."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from corgi.base.ids import GroupId, NodeId
from corgi.broker.membership import placement
from corgi.broker.membership.placement import Placement, Requirement


def place(present: Placement, nodes: dict[NodeId, str], replicas: int) -> Placement:
    """Compute a placement. Groups 8 and above are memory groups."""
    return placement.place({group: Requirement(found, replicas, group >= 8) for group, found in present.items()}, nodes)


def spread(groups: int, nodes: int) -> Placement:
    """Return the initial placement of a cluster: every group on every node."""
    return {GroupId(g): tuple(NodeId(1 + (g + i) % nodes) for i in range(nodes)) for g in range(groups)}


def labels(*nodes: int) -> dict[NodeId, str]:
    return {NodeId(node): f"host-{node}" for node in nodes}


def moved(before: Placement, after: Placement) -> int:
    return sum(len(set(after[group]) - set(before[group])) for group in before)


def test_balanced_placement_is_unchanged() -> None:
    present = spread(8, 3)
    assert place(present, labels(1, 2, 3), 3) == present


def test_new_nodes_take_their_share_and_no_more() -> None:
    present = spread(8, 3)
    after = place(present, labels(1, 2, 3, 4, 5, 6), 3)
    load = Counter(node for nodes in after.values() for node in nodes)
    assert set(load.values()) == {4}
    assert moved(present, after) == 12, "half of 24 replicas"
    leads = Counter(nodes[0] for nodes in after.values())
    assert max(leads.values()) <= 2


def test_a_node_that_leaves_holds_nothing() -> None:
    present = place(spread(8, 3), labels(1, 2, 3, 4), 3)
    after = place(present, labels(1, 2, 3), 3)
    assert all(sorted(nodes) == [1, 2, 3] for nodes in after.values())


def test_replicas_are_spread_across_labels() -> None:
    """Six nodes run on three machines, two on each."""
    machines = {NodeId(node): f"machine-{node % 3}" for node in range(1, 7)}
    after = place(spread(8, 6), machines, 3)
    assert all(len({machines[node] for node in nodes}) == 3 for nodes in after.values())


def test_shared_label_does_not_reduce_the_replica_count() -> None:
    assert all(len(nodes) == 3 for nodes in place(spread(4, 4), dict.fromkeys(labels(1, 2, 3, 4), "rack"), 3).values())


def test_nine_nodes_are_three_triples_with_even_loads_of_each_kind() -> None:
    for present, moves in ((spread(10, 3), 18), (spread(10, 9), 0)):
        after = place(present, labels(*range(1, 10)), 3)
        assert len({frozenset(nodes) for nodes in after.values()}) == 3
        assert moved(present, after) == moves
        durable, memory = list(after.values())[:8], list(after.values())[8:]
        assert sorted(Counter(node for nodes in durable for node in nodes).values()) == [2] * 3 + [3] * 6
        assert len({nodes[0] for nodes in durable}) == 8
        assert not set(memory[0]) & set(memory[1])


def test_replica_count_is_per_group_and_closed_nodes_get_none() -> None:
    wishes = {group: Requirement(nodes, 1 + 2 * group) for group, nodes in spread(3, 3).items()}
    after = placement.place(wishes, labels(1, 2, 3, 4, 5, 6), closed={NodeId(4)})
    assert [len(nodes) for nodes in after.values()] == [1, 3, 5]
    assert not any(4 in nodes for nodes in after.values())


@given(
    st.integers(1, 20),
    st.dictionaries(st.integers(1, 12).map(NodeId), st.sampled_from(["", "a", "b", "c", "d"]), min_size=1),
    st.integers(1, 5),
    st.data(),
)
def test_placement_is_complete_balanced_and_stable(
    groups: int, nodes: dict[NodeId, str], replicas: int, data: st.DataObject
) -> None:
    known = st.lists(st.integers(1, 14).map(NodeId), min_size=1, max_size=6, unique=True)
    present = {GroupId(group): tuple(data.draw(known)) for group in range(groups)}
    after = place(present, nodes, replicas)
    assert all(len(set(found)) == len(found) == min(replicas, len(nodes)) for found in after.values())
    assert all(set(found) <= nodes.keys() for found in after.values())
    domains = {node: label or node for node, label in nodes.items()}
    apart = min(replicas, len(set(domains.values())))
    assert all(len({domains[node] for node in found}) == apart for found in after.values())
    assert place(after, nodes, replicas) == after, "placing again moves nothing"
