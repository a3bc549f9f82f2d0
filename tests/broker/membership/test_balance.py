"""Balancing by load: its result, the rules that it keeps, its explanations, and that it does not flap."""

import math
import random
from collections import Counter
from collections.abc import Callable

import pytest

from corgi.base.limits import MIB
from corgi.broker.membership.balance import Placement, Weights
from corgi.broker.membership.explanations import explained
from corgi.broker.membership.loads import PEAK_WINDOW, Gauge
from corgi.broker.membership.move_plan import Facts, GroupFacts, Plan
from corgi.broker.membership.placement import Requirement, place
from corgi.client.admin import nodes as sdk
from corgi.core.paxos.node_messages import GroupLoad
from corgi.core.state.metadata.nodes import GroupPlacement
from corgi.wire.node_messages import ClusterNode, GroupPlace, ListNodesReply
from effort import cases

DAY = 288  # in smoothing times of five minutes


def unlabelled(nodes: int) -> dict:
    return dict.fromkeys(range(1, nodes + 1), "")


def founded(groups: int) -> Placement:
    return {group: tuple(1 + (group + i) % 3 for i in range(3)) for group in range(groups)}


def weights(figures) -> Weights:
    return Weights({group: int(figure * MIB) for group, figure in enumerate(figures)}, MIB).significant()


def placed(before: Placement, labels: dict, traffic=(), size=(), closed=()) -> Placement:
    requirements = {group: Requirement(nodes, 3) for group, nodes in before.items()}
    return place(requirements, labels, closed, weights(traffic), weights(size))


def skewed(groups: int, chance: random.Random) -> list[float]:
    figures = [1000 / (rank + 8) for rank in range(groups)]
    chance.shuffle(figures)
    return figures


def worst(places: Placement, figures, nodes: int, carriers: int) -> float:
    """Return the highest load over the mean, if the first ``carriers`` nodes of each group carry its figure."""
    loads: Counter[int] = Counter()
    for group, replicas in places.items():
        loads.update(dict.fromkeys(replicas[:carriers], figures[group]))
    return max(loads.values()) * nodes / loads.total()


@pytest.mark.parametrize("seed", range(cases(3)))
@pytest.mark.parametrize(("nodes", "groups"), [(3, 12), (9, 32), (30, 120)])
@pytest.mark.long
def test_skewed_groups_are_spread(nodes: int, groups: int, seed: int) -> None:
    chance = random.Random(seed)
    traffic = skewed(groups, chance)
    size = traffic if seed % 2 else skewed(groups, chance)
    after = placed(founded(groups), unlabelled(nodes), traffic, size)
    assert worst(after, traffic, nodes, 1) < 1.4
    assert worst(after, size, nodes, 3) < 1.3


def test_busy_groups_on_the_same_three_nodes_are_copied_to_other_leaders() -> None:
    before = placed(founded(18), unlabelled(9))
    traffic = [10 * (1 in nodes) for nodes in before.values()]
    assert worst(before, traffic, 9, 1) >= 3
    after = placed(before, unlabelled(9), traffic)
    assert len({after[group][0] for group in after if traffic[group]}) == 6


def test_busy_group_that_fits_nowhere_is_exchanged_for_a_quieter_one() -> None:
    before = placed(founded(6), unlabelled(3))
    traffic = [100 if nodes[0] == 1 else 45 for nodes in before.values()]
    assert worst(before, traffic, 3, 1) > 1.5
    after = placed(before, unlabelled(3), traffic)
    assert worst(after, traffic, 3, 1) < 1.2
    assert sum(before[group] != after[group] for group in before) == 2
    assert placed(after, unlabelled(3), traffic) == after
    assert [transfer.reason for transfer in described(before, 3, traffic).transfers] == ["traffic", "balance"]


def test_group_that_overloads_any_node_stays() -> None:
    before = placed(founded(12), unlabelled(6))
    figures = [1000] + [1] * 11
    assert placed(before, unlabelled(6), figures, figures) == before


@pytest.mark.parametrize("nodes", [3, 4, 9])
def test_small_loads_are_placed_by_count(nodes: int) -> None:
    figures = [0.7, 0, 0, 0.2, 0, 0, 0.05, 0]
    assert placed(founded(8), unlabelled(nodes), figures, figures) == placed(founded(8), unlabelled(nodes))


@pytest.mark.parametrize("nodes", [4, 5, 10])
def test_equal_loads_give_equal_counts(nodes: int) -> None:
    after = placed(founded(8), unlabelled(nodes), [50] * 8, [50] * 8)
    counts = Counter(node for replicas in after.values() for node in replicas)
    assert len(counts) == nodes
    assert max(counts.values()) - min(counts.values()) <= 1


@pytest.mark.long
@pytest.mark.parametrize("seed", range(cases(60)))
def test_rules_hold_and_the_result_is_stable(seed: int) -> None:
    chance = random.Random(seed)
    nodes, groups = chance.randint(5, 12), chance.randint(4, 30)
    labels = {node: chance.choice(("", "a", "b", "c", "d")) for node in range(1, nodes + 1)}
    before = placed(founded(groups), labels)
    drained, full = chance.sample(sorted(labels), 2)
    del labels[drained]
    traffic, size = ([chance.choice((0, 1, 1)) * chance.paretovariate(1) for _ in before] for _ in range(2))
    by_count = placed(before, labels, closed={full})
    after = placed(before, labels, traffic, size, {full})

    def shared_labels(replicas) -> int:
        named = [labels[node] for node in replicas if labels[node]]
        return len(named) - len(set(named))

    for group, replicas in after.items():
        assert len(set(replicas) - {drained}) == len(replicas) == 3
        assert full not in replicas or full in before[group]
        assert shared_labels(replicas) <= shared_labels(by_count[group])
    assert placed(after, labels, traffic, size, {full}) == after


Pattern = Callable[[int, float, random.Random], float]  # the factor on a group's load, given the time and its phase
PATTERNS: dict[str, Pattern] = {
    "steady": lambda now, phase, chance: 1,
    "noisy": lambda now, phase, chance: chance.uniform(0.2, 1.8),
    "hourly": lambda now, phase, chance: (now / 12 + phase) % 1 < 0.25,
    "office hours": lambda now, phase, chance: now % DAY < DAY / 3,
    "time zones": lambda now, phase, chance: 1 + math.sin(2 * math.pi * (now / DAY + phase)),
    "noisy sawtooth": lambda now, phase, chance: (now / DAY + phase) % 1 * chance.uniform(0.8, 1.2),
}


def daily_changes(pattern: Pattern, seed: int, figure: str = "peak") -> list[int]:
    """Plan every two hours for eight days, and return the number of groups that changed on each day."""
    chance, labels = random.Random(seed), unlabelled(6)
    places = placed(founded(18), labels)
    bases = skewed(18, chance) + skewed(18, chance)  # traffic, then size
    gauges, phases = [Gauge() for _ in bases], [chance.random() for _ in bases]
    changes = [0] * 8
    for now in range(1, len(changes) * DAY):
        for gauge, base, phase in zip(gauges, bases, phases, strict=True):
            gauge.smooth(base * pattern(now, phase, chance), 1)
            if not now % PEAK_WINDOW:
                gauge.end_window()
        if not now % 24:
            figures = [getattr(gauge, figure) for gauge in gauges]
            before, places = places, placed(places, labels, figures[:18], figures[18:])
            changes[now // DAY] += sum(before[group] != places[group] for group in places)
    return changes


@pytest.mark.long
@pytest.mark.parametrize("seed", range(cases(2)))
@pytest.mark.parametrize("name", PATTERNS)
def test_changes_end_after_the_first_cycle(name: str, seed: int) -> None:
    changes = daily_changes(PATTERNS[name], seed)
    assert sum(changes[2:]) <= (3 if "noisy" in name else 0), changes


def test_averages_alone_would_flap() -> None:
    assert all(daily_changes(PATTERNS["time zones"], 0, "value"))


def described(places: Placement, nodes: int, traffic=(), size=(), **more) -> sdk.Plan:
    groups = {group: GroupFacts(replicas, GroupPlacement(replicas), 3) for group, replicas in places.items()}
    plan = Plan(Facts(groups, unlabelled(nodes), traffic=weights(traffic), size=weights(size), **more))
    list(plan.making())
    reply = ListNodesReply(
        0,
        nodes=tuple(ClusterNode(node, "", 1, "", True, False, True) for node in plan.facts.labels),
        groups=tuple(GroupPlace(group, now[0], now, plan.goals[group], 3) for group, now in places.items()),
        moves=tuple(plan.moves),
    )

    def load_of(group: int) -> GroupLoad:
        peaks = plan.facts.traffic.of.get(group, 0), plan.facts.size.of.get(group, 0)
        return GroupLoad(peaks[0] // 2, peaks[1] // 2, *peaks)

    return sdk._plan(explained(reply, plan, load_of), ())


def test_plan_explains_a_transfer_for_traffic() -> None:
    plan = described(founded(6), 3, traffic=[10, 0, 0, 10, 0, 0], size=[2] * 6)
    assert ("traffic", "node 1 leads up to 20 MiB/s, 3.0 times the mean") in [(t.reason, t.why) for t in plan.transfers]
    assert plan.nodes[0] == sdk.NodeLoad(1, 6, 2, 10 * MIB, 6 * MIB, 20 * MIB, 12 * MIB)
    assert not plan.moves


def test_plan_explains_each_move() -> None:
    def first_reason(nodes: int, **more) -> str:
        return described(founded(6), nodes, **more).moves[0].why

    assert first_reason(4).endswith("hosts 6 groups, and node 4 hosts 0")
    assert first_reason(6, size=[2] * 6).endswith("stores up to 12 MiB, 2.0 times the mean")
    assert first_reason(4, leaving=frozenset({2})) == "node 2 is being drained"
    assert first_reason(4, away=frozenset({2}), lost=frozenset({2})) == "node 2 is unreachable"
    assert described({0: (1, 2)}, 3).moves[0].why == "the group has 2 replicas and needs 3"
