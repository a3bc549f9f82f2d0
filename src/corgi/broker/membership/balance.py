"""Balancing by load: preferred leaders by the traffic of their groups, and replicas by their bytes.

A node's load is compared with two levels above the mean. Above ``high``, the node gives groups away. Up to ``ceiling``,
it accepts groups for any reason, such as equal counts. The margin between the two absorbs noise.

Invariant: no move for equal counts increases the load above a ceiling, and no move for traffic increases the bytes
above theirs. The three kinds of moves therefore cannot undo each other for ever.
"""

from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from typing import NamedTuple

from corgi.base.ids import GroupId, NodeId

CEILING = 1.1  # times the mean
HIGH = 1.25
GAIN = 0.1  # a move must leave its target this share below the source's former load
SHARE_MIN = 0.05  # of the source's load; a lighter group is not worth moving, unless the source has only light ones

Placement = dict[GroupId, tuple[NodeId, ...]]  # the preferred leader comes first
MayReplace = Callable[[Sequence[NodeId], NodeId, NodeId], bool]  # replica set, source, target
_Option = tuple[tuple[float, ...], GroupId, tuple[NodeId, ...]]  # cost, group, its new replica set


class _NewSet(NamedTuple):
    """A replica set with another leader. ``rank`` is lowest if the fullest node gives up its replica."""

    copies: int
    rank: int
    nodes: tuple[NodeId, ...]


class Weights(NamedTuple):
    """One figure of each group. Differences between nodes below ``minimum`` are ignored."""

    of: Mapping[GroupId, int] = {}
    minimum: int = 0

    def significant(self) -> Weights:
        """Return these weights, or none if even their sum is below the minimum."""
        return self if sum(self.of.values()) > self.minimum else Weights()


class Scale:
    """The nodes' loads in one figure. ``copies`` is the number of nodes that carry each group's weight."""

    def __init__(self, weights: Weights, copies: Mapping[GroupId, int], nodes: Collection[NodeId]) -> None:
        self.weights = {group: weights.of[group] for group in copies if weights.of.get(group)}
        self.loads = dict.fromkeys(nodes, 0)
        self._groups: dict[NodeId, dict[GroupId, int]] = {node: {} for node in nodes}
        total = sum(weight * copies[group] for group, weight in self.weights.items())
        self.mean = total / max(len(nodes), 1)
        self.ceiling = max(CEILING * self.mean, self.mean + weights.minimum / 2)
        self.high = max(HIGH * self.mean, self.mean + weights.minimum)

    def add(self, group: GroupId, node: NodeId) -> None:
        if group in self.weights and node in self.loads:
            self._groups[node][group] = self.weights[group]
            self.loads[node] += self.weights[group]

    def remove(self, group: GroupId, node: NodeId) -> None:
        self.loads[node] -= self._groups[node].pop(group, 0)

    def after(self, group: GroupId, target: NodeId) -> int:
        """Return a node's load after it has received a group."""
        return self.loads[target] + self.weights.get(group, 0)

    def excess(self, group: GroupId, target: NodeId) -> float:
        """Return by how much a group would lift a node's load above the ceiling."""
        return max(self.after(group, target) - self.ceiling, 0) if group in self.weights else 0

    def gains(self, group: GroupId, source: NodeId, target: NodeId) -> bool:
        return self.after(group, target) <= (1 - GAIN) * self.loads[source]

    def allows(self, group: GroupId, source: NodeId, target: NodeId) -> bool:
        """Return whether a move for another reason does no harm."""
        return not self.excess(group, target) or self.gains(group, source, target)

    def overloaded(self) -> list[NodeId]:
        """Return the nodes that should give groups away, the most loaded first."""
        nodes = [node for node, load in self.loads.items() if load > self.high]
        return sorted(nodes, key=lambda node: (-self.loads[node], node))

    def worth_moving(self, source: NodeId) -> list[GroupId]:
        groups = self._groups[source]
        lightest = self.loads[source] * min(SHARE_MIN, 0.5 / len(groups))
        return [group for group, weight in groups.items() if weight >= lightest]

    def worse_load(self, group: GroupId, source: NodeId, target: NodeId) -> int:
        """Return the higher of the two nodes' loads after a move."""
        return max(self.loads[source] - self.weights[group], self.after(group, target))


class Balance:
    """The loads of a placement under construction. ``leaders`` has the preferred leader of each group with traffic."""

    def __init__(self, traffic: Scale, size: Scale, targets: Collection[NodeId], may_replace: MayReplace) -> None:
        self.traffic = traffic
        self.size = size
        self.leaders: dict[GroupId, NodeId] = {}
        self._targets = sorted(targets)
        self._may_replace = may_replace

    def lead(self, group: GroupId, node: NodeId) -> None:
        if group in self.traffic.weights:
            if group in self.leaders:
                self.traffic.remove(group, self.leaders[group])
            self.leaders[group] = node
            self.traffic.add(group, node)

    def allows(self, group: GroupId, source: NodeId, target: NodeId) -> bool:
        """Return whether a replica may move for equal counts. If it leads, the target takes over."""
        if self.leaders.get(group) == source and not self.traffic.allows(group, source, target):
            return False
        return self.size.allows(group, source, target)

    def relieve(self, places: Placement) -> Iterator[None]:
        """Change ``places`` until no overloaded node can give a group away, in short steps."""
        for scale, options in ((self.size, self._size_options), (self.traffic, self._traffic_options)):
            sources = scale.overloaded()
            while sources:
                source, found = sources.pop(0), list[_Option]()
                for group in scale.worth_moving(source):
                    found += options(group, places[group], source)
                    yield
                if found:
                    _, group, nodes = min(found)
                    self._change(places, group, nodes)
                if found or (scale is self.traffic and (yield from self._exchange(places, source))):
                    sources = scale.overloaded()

    def _exchange(self, places: Placement, source: NodeId) -> Generator[None, None, bool]:
        """Exchange the leaders of a busy group and a quieter one, for a node whose groups are too busy for any other.

        Return whether there was such a pair. Both nodes end at least GAIN below the source's former load.
        """
        if source not in self._targets:
            return False
        traffic = self.traffic
        pairs = []
        for group in traffic.worth_moving(source):
            for other, target in self.leaders.items():
                difference = traffic.weights[group] - traffic.weights[other]
                load = max(traffic.loads[source] - difference, traffic.loads.get(target, 0) + difference)
                if load > (1 - GAIN) * traffic.loads[source] or target not in self._targets:
                    continue
                there = min(self._led_by(target, group, places[group]), default=None)
                back = min(self._led_by(source, other, places[other]), default=None)
                if there is not None and back is not None:
                    pairs.append((there.copies + back.copies, load, group, there.nodes, other, back.nodes))
            yield
        if pairs:
            _, _, group, nodes, other, other_nodes = min(pairs)
            self._change(places, group, nodes)
            self._change(places, other, other_nodes)
        return bool(pairs)

    def _size_options(self, group: GroupId, nodes: tuple[NodeId, ...], source: NodeId) -> Iterator[_Option]:
        size = self.size
        for target in self._targets:
            if target not in nodes and size.gains(group, source, target) and self._may_replace(nodes, source, target):
                cost = size.worse_load(group, source, target), size.after(group, target)
                yield cost, group, tuple(target if node == source else node for node in nodes)

    def _traffic_options(self, group: GroupId, nodes: tuple[NodeId, ...], source: NodeId) -> Iterator[_Option]:
        """Yield the new leaders. One without a replica comes last, because it must copy the group."""
        traffic = self.traffic
        for target in self._targets:
            if traffic.gains(group, source, target):
                cost = traffic.worse_load(group, source, target), traffic.after(group, target)
                for choice in self._led_by(target, group, nodes):
                    yield (choice.copies, *cost, choice.rank), group, choice.nodes

    def _led_by(self, leader: NodeId, group: GroupId, nodes: tuple[NodeId, ...]) -> Iterator[_NewSet]:
        """Yield the replica sets with which a node can lead a group."""
        if leader in nodes:
            yield _NewSet(0, 0, tuple(dict.fromkeys((leader, *nodes))))
            return
        for old in nodes:
            if self.size.allows(group, old, leader) and self._may_replace(nodes, old, leader):
                yield _NewSet(1, -self.size.loads[old], (leader, *(node for node in nodes if node != old)))

    def _change(self, places: Placement, group: GroupId, nodes: tuple[NodeId, ...]) -> None:
        for node in places[group]:
            self.size.remove(group, node)
        for node in nodes:
            self.size.add(group, node)
        self.lead(group, nodes[0])
        places[group] = nodes
