"""The plan from the current replica placement to the desired one: goals, moves with their reasons, and next steps.

A node starts copying a group as soon as the group's recorded placement names it. So each placement is one step, with at
most one new node. The goal is recorded with it, and is kept while it remains valid, whichever node plans next.

Invariants: a node copies one group at a time. No step leaves a group with fewer replicas than both its current set and
its goal.
"""

from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from corgi.base.ids import GroupId, NodeId
from corgi.broker.membership.balance import Placement, Weights
from corgi.broker.membership.placement import UNWEIGHTED, Requirement, alike, placing
from corgi.core.state.metadata.nodes import GroupPlacement
from corgi.wire.node_messages import ReplicaMove

NOBODY = NodeId(0)
REASONS = ("missing", "drain", "surplus", "label", "balance")  # the most urgent first


class GroupFacts(NamedTuple):
    """A group's ``present`` replica set, the ``place`` that it is moving to, and its desired number of ``replicas``."""

    present: tuple[NodeId, ...]
    place: GroupPlacement
    replicas: int
    memory: bool = False

    @property
    def newcomers(self) -> list[NodeId]:
        """The nodes that are copying the group."""
        return [node for node in self.place.nodes if node not in self.present]


@dataclass(frozen=True, slots=True)
class Facts:
    """The input of a plan. ``labels`` covers all nodes. ``away`` ones are unreachable; ``lost`` ones are to be
    replaced. ``traffic`` and ``size`` weigh the groups.
    """

    groups: Mapping[GroupId, GroupFacts]
    labels: Mapping[NodeId, str]
    leaving: frozenset[NodeId] = frozenset()
    full: frozenset[NodeId] = frozenset()
    away: frozenset[NodeId] = frozenset()
    lost: frozenset[NodeId] = frozenset()
    traffic: Weights = UNWEIGHTED
    size: Weights = UNWEIGHTED


class Plan:
    """``goals`` has each group's final replica set, and ``moves`` lead there, most urgent first.

    ``making`` fills both.
    """

    def __init__(self, facts: Facts) -> None:
        self.facts = facts
        self._closed = facts.full | facts.away
        self._staying = len(facts.labels.keys() - facts.leaving)
        self._able = {node: label for node, label in facts.labels.items() if node not in facts.leaving | facts.lost}
        self.goals: Placement = {}
        self.moves: list[ReplicaMove] = []

    def making(self) -> Iterator[None]:
        """Compute the goals and moves, in short steps."""
        self.goals = (yield from self._recorded_goals()) or (yield from self._new_goals())
        moves = [move for group in self.facts.groups for move in self._moves(group)]
        self.moves = sorted(moves, key=self._urgency)

    def steps(
        self,
        ready: Collection[NodeId],
        still: Collection[GroupId] = (),
        reasons: Collection[str] = REASONS,
        slow: Collection[GroupId] = (),
    ) -> dict[GroupId, GroupPlacement]:
        """Return the placement to record now.

        New moves start only for these ``reasons``, and only to ``ready`` nodes. Stalled groups (``still``) are left
        unchanged. Neither they nor ``slow`` groups keep a node from copying another group.
        """
        groups = {number: group for number, group in self.facts.groups.items() if number not in still}
        moves = [move for move in self.moves if move.group in groups]
        taken = [move for move in moves if move.begun]
        busy, moving = {move.target for move in taken if move.group not in slow}, {move.group for move in taken}
        for move in moves:
            if not move.begun and not move.target and move.reason in reasons:
                taken.append(move)
                moving.add(move.group)
        for move in moves:
            free = move.target in ready and move.target not in busy and move.group not in moving
            if free and move.reason in reasons and self._may_be_first(move):
                taken.append(move)
                busy.add(move.target)
                moving.add(move.group)
        sets = {number: list(group.present) for number, group in groups.items()}
        for move in taken:
            sets[move.group] = [node for node in (*sets[move.group], move.target) if node != move.source]
        return {number: self._place(number, sets.get(number, ())) for number in self.facts.groups}

    # -- goals --------------------------------------------------------------------------------------------------------

    def _recorded_goals(self) -> Generator[None, None, Placement | None]:
        """Return the recorded goals, if all are reachable and placement would not change them."""
        groups = self.facts.groups
        goals = {number: group.place.goal or group.place.nodes for number, group in groups.items()}
        if any(self._closed & {*goal} and {*goal} != {*groups[number].present} for number, goal in goals.items()):
            return None
        requirements = {
            number: Requirement(goals[number], group.replicas, group.memory) for number, group in groups.items()
        }
        places: Placement = {}
        yield from placing(places, requirements, self._able, self._closed, self.facts.traffic, self.facts.size)
        return goals if places == goals else None

    def _new_goals(self) -> Generator[None, None, Placement]:
        groups = self.facts.groups
        requirements = {n: Requirement(self._start(g), g.replicas, g.memory, g.present) for n, g in groups.items()}
        places: Placement = {}
        yield from placing(places, requirements, self._able, self._closed, self.facts.traffic, self.facts.size)
        return {n: self._padded(groups[n], nodes) for n, nodes in places.items()}

    def _start(self, group: GroupFacts) -> tuple[NodeId, ...]:
        """Return the set to plan from. A started step counts as done, unless its target has become unusable."""
        step = group.place.nodes
        if all(node in self._able and node not in self._closed for node in group.newcomers or step):
            return step
        return _ordered(group.present, step)

    def _padded(self, group: GroupFacts, nodes: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
        """Keep the replicas that no other node can take over, even on leaving or lost nodes."""
        facts = self.facts
        others = [node for node in group.present if node not in nodes and node in facts.labels]
        others.sort(key=lambda node: (node in facts.away, node in facts.leaving, node))
        return (*nodes, *others)[: max(1, min(group.replicas, self._staying))] or group.present

    # -- moves --------------------------------------------------------------------------------------------------------

    def _moves(self, number: GroupId) -> Iterator[ReplicaMove]:
        """Pair outgoing with incoming nodes. Unreachable nodes leave first, and the preferred leader last."""
        group, goal, facts = self.facts.groups[number], self.goals[number], self.facts
        step = group.place.nodes
        coming = sorted({*goal} - {*group.present}, key=lambda node: (node not in step, node))
        going = sorted(
            {*group.present} - {*goal},
            key=lambda node: (not self._is_gone(node), node in step, node not in facts.leaving, node == step[0], node),
        )
        while len(going) > len(coming):
            source = going.pop(0)
            yield ReplicaMove(number, source, NOBODY, self._reason(group, source, NOBODY), source not in step)
        going = [NOBODY] * (len(coming) - len(going)) + going
        for target in sorted(coming, key=lambda node: not alike(node, going, facts.labels)):
            source = max(going, key=lambda node: alike(target, (node,), facts.labels))
            going.remove(source)
            yield ReplicaMove(number, source, target, self._reason(group, source, target), target in step)

    def _is_gone(self, node: NodeId) -> bool:
        return node in self.facts.away or node not in self.facts.labels

    def _reason(self, group: GroupFacts, source: NodeId, target: NodeId) -> str:
        labels = self.facts.labels
        if target and self._is_gone(source):
            return "missing"
        if source in self.facts.leaving:
            return "drain"
        if not target:
            return "surplus"
        return "label" if alike(source, group.present, labels) > alike(target, group.present, labels) else "balance"

    def _urgency(self, move: ReplicaMove) -> tuple[int, ...]:
        group = self.facts.groups[move.group]
        living = sum(not self._is_gone(node) for node in group.present)
        return REASONS.index(move.reason), group.memory, living, move.group

    def _may_be_first(self, move: ReplicaMove) -> bool:
        """Return whether a move may start. A group that can regain a missing replica does that first."""
        group, goal = self.facts.groups[move.group], self.goals[move.group]
        misses = len(group.present) < len(goal) or any(map(self._is_gone, {*group.present} - {*goal}))
        return move.reason == "missing" or not misses

    def _place(self, number: GroupId, nodes: Sequence[NodeId]) -> GroupPlacement:
        """Build a group's next step. The final preferred leader comes first as soon as it has the group."""
        before, goal = self.facts.groups[number].place.nodes, self.goals[number]
        step = [node for node in nodes if node in self.facts.labels] or before
        return GroupPlacement(goal) if {*step} == {*goal} else GroupPlacement(_ordered(step, (goal[0], *before)), goal)


def _ordered(nodes: Sequence[NodeId], like: Sequence[NodeId]) -> tuple[NodeId, ...]:
    return tuple(node for node in dict.fromkeys((*like, *nodes)) if node in nodes)
