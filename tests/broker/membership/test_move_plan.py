"""The plan for moving replicas: few moves at a time, urgent ones first, and never to an unusable node."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from corgi.base.ids import GroupId, NodeId
from corgi.broker.membership.move_plan import Facts, GroupFacts, Plan
from corgi.client.admin.nodes import _plan
from corgi.core.state.metadata.nodes import GroupPlacement
from corgi.wire.messages import GroupStatus, StatusReply
from corgi.wire.node_messages import GroupPlace, ListNodesReply, ReplicaMove

pytestmark = pytest.mark.long


def ids(*nodes: int) -> frozenset[NodeId]:
    return frozenset(map(NodeId, nodes))


def founded(nodes: int, founders: int = 3, replicas: int = 3) -> Facts:
    """Return the facts for eight durable groups and two memory groups, all hosted on the founding nodes."""
    sets = [tuple(NodeId(1 + (g + i) % founders) for i in range(founders)) for g in range(10)]
    groups = {GroupId(g): GroupFacts(found, GroupPlacement(found), replicas, g >= 8) for g, found in enumerate(sets)}
    return Facts(groups, {NodeId(node): f"host-{node}" for node in range(1, nodes + 1)})


def planned(facts: Facts) -> Plan:
    plan = Plan(facts)
    list(plan.making())
    return plan


def decided(facts: Facts) -> Facts:
    steps = planned(facts).steps(facts.labels.keys() - facts.away)
    return replace(facts, groups={n: group._replace(place=steps[n]) for n, group in facts.groups.items()})


def newcomers(facts: Facts) -> Counter[NodeId]:
    return Counter(node for group in facts.groups.values() for node in group.newcomers)


def carried_out(facts: Facts, chance: random.Random, changes: int = 500) -> tuple[Facts, int]:
    """Apply the planned replica set changes in random order. Return the final facts and the number of copies made."""
    copied = 0
    for _ in range(changes):
        facts = decided(facts)
        assert set(newcomers(facts).values()) <= {1}, "a node receives one group at a time"
        assert not newcomers(facts).keys() & (facts.away | facts.full | facts.leaving)
        moving = [n for n, group in facts.groups.items() if {*group.present} != {*group.place.nodes}]
        if not moving:
            break
        number = chance.choice(moving)
        group = facts.groups[number]
        assert len(group.newcomers) <= 1
        staying = len(facts.labels.keys() - facts.leaving)
        assert len(group.place.nodes) >= min(len(group.present), group.replicas, staying)
        copied += len(group.newcomers)
        present = (*group.present, *group.newcomers) if group.newcomers else group.place.nodes
        facts = replace(facts, groups={**facts.groups, number: group._replace(present=present)})
    return facts, copied


def settled(facts: Facts) -> Facts:
    return carried_out(facts, random.Random(1))[0]


def test_executed_moves_match_the_plan() -> None:
    plan = planned(founded(9))
    after, copied = carried_out(plan.facts, random.Random(1))
    assert {n: group.place for n, group in after.groups.items()} == {
        n: GroupPlacement(goal) for n, goal in plan.goals.items()
    }
    assert copied == len(plan.moves) == 18
    assert {move.reason for move in plan.moves} == {"balance"}


def test_missing_replicas_come_first() -> None:
    facts = replace(settled(founded(6)), labels=founded(8).labels, away=ids(4), lost=ids(4))
    plan = planned(decided(facts))
    assert {move.reason for move in plan.moves} == {"missing", "balance"}
    assert {move.reason for move in plan.moves if move.begun} == {"missing"}


def test_a_node_that_is_away_keeps_its_replicas_until_it_is_lost_and_others_can_take_them() -> None:
    assert not planned(replace(settled(founded(4)), away=ids(2))).moves
    assert not planned(replace(founded(3), away=ids(2), lost=ids(2))).moves
    assert not planned(replace(founded(4), away=ids(2), lost=ids(2), full=ids(4))).moves


@pytest.mark.parametrize("changes", [0, 1], ids=["while it copies", "when it was added"])
def test_move_to_a_dead_new_node_is_abandoned(changes: int) -> None:
    facts, _ = carried_out(decided(founded(4)), random.Random(1), changes)
    after = decided(replace(facts, away=ids(4)))
    assert all({*group.place.nodes} == {1, 2, 3} for group in after.groups.values())


def test_stalled_group_blocks_no_other_moves() -> None:
    facts = decided(founded(4))
    (stuck,) = (number for number, group in facts.groups.items() if group.newcomers)
    steps = planned(facts).steps(facts.labels, still={stuck})
    assert steps[stuck] == facts.groups[stuck].place
    assert sum(4 in step.nodes for step in steps.values()) == 2
    assert planned(facts).steps(facts.labels, slow={stuck}) == steps


def test_replacement_node_takes_exactly_the_old_nodes_groups() -> None:
    facts = replace(settled(founded(9)), labels=founded(10).labels, leaving=ids(5))
    assert {(move.source, move.target, move.reason) for move in planned(facts).moves} == {(5, 10, "drain")}


@pytest.mark.parametrize("seed", range(20))
def test_moves_converge_despite_faults(seed: int) -> None:
    chance = random.Random(seed)
    facts = founded(chance.randint(5, 9), chance.choice((1, 3, 5)), chance.choice((1, 3, 3, 5)))
    facts = replace(facts, labels={node: chance.choice(("", "a", "b", "c")) for node in facts.labels})
    for changes in (3, 6, 9, 500):
        leaving, full, away, lost = (ids(*chance.sample(list(facts.labels), chance.randint(0, 1))) for _ in range(4))
        facts, _ = carried_out(replace(facts, leaving=leaving, full=full, away=away | lost, lost=lost), chance, changes)
    assert not planned(facts).moves
    assert decided(facts) == facts, "no further placement is recorded"


def test_many_small_values_take_longer_than_their_bytes() -> None:
    def holding(node: int, values: int) -> StatusReply:
        group = GroupStatus(0, 1, 1, "follower", 0, 0, 0, 0, 0, live_bytes=200 * values, live_values=values)
        return StatusReply("c", node, "corgi", 1.0, True, (), (group,), {})

    place, move = GroupPlace(0, 1, (1, 2, 3), (1, 2, 4), 3), ReplicaMove(0, 3, 4, "drain", True)
    reply = ListNodesReply(0, groups=(place,), moves=(move,), move_bytes_per_s=32 << 20)
    plan = _plan(reply, [holding(1, 50_000), holding(4, 10_000)])
    assert (plan.bytes, plan.seconds) == (8_000_000, 10.0)
