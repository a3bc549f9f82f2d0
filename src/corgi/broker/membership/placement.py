"""Replica placement: the nodes and the preferred leader of each Paxos group, as a pure function of the current state.

The criteria, in order of priority:

1. Enough replicas.
2. Different labels.
3. No node far above the mean in bytes, and then in the traffic that it leads (``balance``).
4. Equal numbers of replicas, and of preferred leaders, on all nodes.
5. Few moves.
6. Few pairs of nodes that share a group, because only those exchange heartbeats and values.

Durable groups and memory groups are balanced separately. Loads, moves and pairs are optimised greedily.

Invariants: the same input gives the same placement on every node. Placing a result again does not change it.
"""

from collections import Counter
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby, islice
from typing import NamedTuple

from corgi.base.ids import GroupId, NodeId
from corgi.broker.membership.balance import Balance, Placement, Scale, Weights

CHOICES = 200  # candidate moves from which the best is taken
STEP = 200  # node evaluations between two pauses
ROUNDS_MAX = 30  # of balancing counts and loads in turn; a few are enough
UNWEIGHTED = Weights()

_Move = tuple[GroupId, NodeId, NodeId]  # group, source, target


class Requirement(NamedTuple):
    """A group that is on ``nodes`` and needs this many ``replicas``. ``also`` lists other nodes that have its data."""

    nodes: tuple[NodeId, ...]
    replicas: int
    memory: bool = False
    also: tuple[NodeId, ...] = ()


def place(
    requirements: Mapping[GroupId, Requirement],
    labels: Mapping[NodeId, str],
    closed: Collection[NodeId] = (),
    traffic: Weights = UNWEIGHTED,
    size: Weights = UNWEIGHTED,
) -> Placement:
    """Return the placement of all groups.

    ``labels`` has the nodes that may host groups. ``closed`` nodes get no new groups. If there are too few nodes, a
    group gets fewer replicas than required.
    """
    places: Placement = {}
    for _ in placing(places, requirements, labels, closed, traffic, size):
        pass
    return places


def placing(
    places: Placement,
    requirements: Mapping[GroupId, Requirement],
    labels: Mapping[NodeId, str],
    closed: Collection[NodeId],
    traffic: Weights = UNWEIGHTED,
    size: Weights = UNWEIGHTED,
) -> Iterator[None]:
    """Fill ``places`` with the result of ``place``, in short steps."""
    for _ in range(ROUNDS_MAX if traffic.of or size.of else 1):
        yield from _round(places, requirements, labels, closed, traffic, size)
        if all(places[group] == requirement.nodes for group, requirement in requirements.items()):
            return
        requirements = {
            group: old._replace(nodes=places[group], also=tuple({*old.nodes, *old.also}))
            for group, old in requirements.items()
        }


def _round(
    places: Placement,
    requirements: Mapping[GroupId, Requirement],
    labels: Mapping[NodeId, str],
    closed: Collection[NodeId],
    traffic: Weights,
    size: Weights,
) -> Iterator[None]:
    """Apply the rules, even out the counts, and relieve overloaded nodes, which may leave the counts uneven."""
    pairs: dict[NodeId, Counter[NodeId]] = {node: Counter() for node in labels}
    for memory in (False, True):
        kind = {
            group: requirement for group, requirement in sorted(requirements.items()) if requirement.memory == memory
        }
        copies = {group: min(requirement.replicas, len(labels)) for group, requirement in kind.items()}
        balance = Balance(
            Scale(traffic, dict.fromkeys(kind, 1), labels),
            Scale(size, copies, labels),
            [node for node in labels if node not in closed],
            partial(_may_replace, labels),
        )
        sets = yield from _Layout(kind, labels, closed, pairs, balance).make()
        yield from _choose_leaders(places, sets, kind, balance)
        yield from balance.relieve(places)


def alike(node: NodeId, nodes: Iterable[NodeId], labels: Mapping[NodeId, str]) -> int:
    """Return how many other nodes in ``nodes`` have this node's label. A node without a label matches none."""
    label = labels.get(node)
    return sum(other != node and labels.get(other) == label for other in nodes) if label else 0


def _may_replace(labels: Mapping[NodeId, str], nodes: Sequence[NodeId], source: NodeId, target: NodeId) -> bool:
    """Return whether a replica may move without more replicas sharing a label."""
    rest = [node for node in nodes if node != source]
    return target not in rest and alike(target, rest, labels) <= alike(source, rest, labels)


class _Layout:
    """The replica sets under construction for one kind of group.

    ``pairs`` counts the groups of any kind that two nodes share. A node's entry for itself is its total.
    """

    def __init__(
        self,
        requirements: Mapping[GroupId, Requirement],
        labels: Mapping[NodeId, str],
        closed: Collection[NodeId],
        pairs: Mapping[NodeId, Counter[NodeId]],
        balance: Balance,
    ) -> None:
        self._balance = balance
        self._requirements = requirements
        self._labels = labels
        self._open = {node for node in labels if node not in closed}
        self._pairs = pairs
        self._has = {group: {*requirement.nodes, *requirement.also} for group, requirement in requirements.items()}
        self._sets: dict[GroupId, list[NodeId]] = {group: [] for group in requirements}
        self._on: dict[NodeId, dict[GroupId, None]] = {node: {} for node in sorted(labels)}

    def make(self) -> Generator[None, None, dict[GroupId, list[NodeId]]]:
        for group in self._requirements:
            self._keep(group)
        for done, group in enumerate(self._requirements, start=1):
            self._fill(group)
            if done * len(self._on) % STEP < len(self._on):
                yield
        for group, nodes in self._sets.items():
            if nodes:
                staying = (node for node in self._requirements[group].nodes if node in nodes)
                self._balance.lead(group, next(staying, nodes[0]))
        while moves := self._evening_moves():
            group, source, target = min(moves, key=self._cost)
            self._take(group, source)
            self._put(group, target)
            if self._balance.leaders.get(group) == source:
                self._balance.lead(group, target)
            yield
        return self._sets

    def _keep(self, group: GroupId) -> None:
        """Keep the replicas that certainly stay."""
        requirement = self._requirements[group]
        stays = [node for node in requirement.nodes if node in self._labels]
        if len(stays) <= requirement.replicas:
            for node in stays:
                if not alike(node, stays, self._labels):
                    self._put(group, node)

    def _fill(self, group: GroupId) -> None:
        """Add replicas until the group has enough.

        Groups that are on all nodes start from the same nodes. Spreading them later copies nothing and creates fewer
        pairs.
        """
        requirement, nodes = self._requirements[group], self._sets[group]
        everywhere = self._has[group] >= self._open

        def cost(node: NodeId) -> tuple[float, ...]:
            moved = (node not in requirement.nodes, node not in self._has[group], node not in self._open)
            strangers = sum(not self._pairs[node][other] for other in nodes)
            even = () if everywhere else (len(self._on[node]), strangers, self._pairs[node][node])
            return alike(node, nodes, self._labels), *moved, self._balance.size.excess(group, node), *even, node

        while len(nodes) < requirement.replicas:
            able = [
                node for node in self._on if node not in nodes and (node in self._open or node in requirement.nodes)
            ]
            if not able:
                return
            self._put(group, min(able, key=cost))

    def _evening_moves(self) -> list[_Move]:
        """Return moves that even out the load, from the fullest to the emptiest nodes between which any are
        possible."""
        loads = sorted((len(groups), node) for node, groups in self._on.items())
        tiers = [(load, [node for _, node in tier]) for load, tier in groupby(loads, key=lambda one: one[0])]
        for lowest, targets in tiers:
            for highest, sources in reversed(tiers):
                if highest - lowest < 2:
                    break
                if moves := list(islice(self._moves(sources, targets), CHOICES)):
                    return moves
        return []

    def _moves(self, sources: Iterable[NodeId], targets: Iterable[NodeId]) -> Iterator[_Move]:
        """Yield the possible moves. Group 0 comes last, because its leader plans the moves of all others."""
        able, labels = [node for node in targets if node in self._open], self._labels
        for source in sources if able else ():
            for group in reversed(self._on[source]):
                for target in able:
                    if _may_replace(labels, self._sets[group], source, target) and self._balance.allows(
                        group, source, target
                    ):
                        yield group, source, target

    def _cost(self, move: _Move) -> tuple[int, int, int]:
        """Return a move's extra copied replicas, its extra node pairs, and the target's total load."""
        group, source, target = move
        has, old, new = self._has[group], self._pairs[source], self._pairs[target]
        pairs = sum((not new[node]) - (old[node] == 1) for node in self._sets[group] if node != source)
        return (source in has) - (target in has), pairs, new[target]

    def _put(self, group: GroupId, node: NodeId) -> None:
        self._share(group, node, 1)
        self._sets[group].append(node)
        self._on[node][group] = None
        self._balance.size.add(group, node)

    def _take(self, group: GroupId, node: NodeId) -> None:
        self._sets[group].remove(node)
        del self._on[node][group]
        self._balance.size.remove(group, node)
        self._share(group, node, -1)

    def _share(self, group: GroupId, node: NodeId, more: int) -> None:
        self._pairs[node][node] += more
        for other in self._sets[group]:
            self._pairs[node][other] += more
            self._pairs[other][node] += more


def _choose_leaders(
    places: Placement,
    sets: Mapping[GroupId, list[NodeId]],
    requirements: Mapping[GroupId, Requirement],
    balance: Balance,
) -> Iterator[None]:
    """Spread the preferred leaders evenly over the nodes, keeping the current ones where possible."""
    leads: dict[NodeId, list[GroupId]] = {node: [] for nodes in sets.values() for node in nodes}
    for group, nodes in sets.items():
        before = [node for node in (balance.leaders.get(group), *requirements[group].nodes) if node and node in nodes]
        places[group] = tuple(dict.fromkeys((*before, *nodes)))
        if nodes:
            leads[places[group][0]].append(group)
    while leads:
        lowest = min(map(len, leads.values()))
        busiest = sorted((-len(groups), node) for node, groups in leads.items() if len(groups) >= lowest + 2)
        if not any(_shift_leaderships(node, leads, places, balance) for _, node in busiest):
            return
        yield


def _shift_leaderships(
    first: NodeId, leads: Mapping[NodeId, list[GroupId]], places: Placement, balance: Balance
) -> bool:
    """Shift leaderships along the shortest chain from ``first`` to a node with two fewer. Return whether one exists."""
    chains: dict[NodeId, list[_Move]] = {first: []}
    reached = [first]
    for node in reached:
        if len(leads[node]) + 2 <= len(leads[first]):
            for group, source, target in chains[node]:
                leads[source].remove(group)
                leads[target].append(group)
                balance.lead(group, target)
                places[group] = tuple(dict.fromkeys((target, *places[group])))
            return True
        for group in reversed(leads[node]):
            for other in places[group]:
                if other not in chains and balance.traffic.allows(group, node, other):
                    chains[other] = [*chains[node], (group, node, other)]
                    reached.append(other)
    return False
