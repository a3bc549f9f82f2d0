"""From where groups lie to where they should: the goals, the moves that lead there and why, and which of them are next.

A node copies a group as soon as a place names it, so a place is one step: at most one node that the group does not
have. Its goal is recorded with it and holds as long as it is a good one, whoever decides next.

Invariants: a node takes in one group at a time; no step leaves a group fewer replicas than both it has and its goal.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from corgi.base.ids import GroupId, NodeId
from corgi.broker.membership.placement import Placement, Requirement, alike, placing
from corgi.state.nodes import Place
from corgi.wire.node_messages import ReplicaMove

NOBODY = NodeId(0)
REASONS = ("missing", "drain", "surplus", "label", "balance")  # the most urgent first


class GroupFacts(NamedTuple):
    """A group has the replica set ``present``, is on its way to ``place``, and is to have so many ``replicas``."""

    present: tuple[NodeId, ...]
    place: Place
    replicas: int
    memory: bool = False

    @property
    def newcomers(self) -> list[NodeId]:
        """Who copies it."""
        return [node for node in self.place.nodes if node not in self.present]


@dataclass(frozen=True, slots=True)
class Facts:
    """``labels`` are of all nodes. ``away``: for more than a moment; ``lost``: for so long that they are replaced."""

    groups: Mapping[GroupId, GroupFacts]
    labels: Mapping[NodeId, str]
    leaving: frozenset[NodeId] = frozenset()
    full: frozenset[NodeId] = frozenset()
    away: frozenset[NodeId] = frozenset()
    lost: frozenset[NodeId] = frozenset()


class Plan:
    """``goals``: where each group is to lie in the end; ``moves``: what leads there, the most urgent first. Both are
    there when ``making`` is through."""

    def __init__(self, facts: Facts) -> None:
        self.facts = facts
        self._closed = facts.full | facts.away
        self._staying = len(facts.labels.keys() - facts.leaving)
        self._able = {node: label for node, label in facts.labels.items() if node not in facts.leaving | facts.lost}
        self.goals: Placement = {}
        self.moves: list[ReplicaMove] = []

    def making(self) -> Iterator[None]:
        """In short steps."""
        self.goals = (yield from self._recorded_goals()) or (yield from self._new_goals())
        moves = [move for group in self.facts.groups for move in self._moves(group)]
        self.moves = sorted(moves, key=self._urgency)

    def steps(
        self,
        ready: Collection[NodeId],
        still: Collection[GroupId] = (),
        reasons: Collection[str] = REASONS,
        slow: Collection[GroupId] = (),
    ) -> dict[GroupId, Place]:
        """The places to be wanted now. Moves begin for these ``reasons``, to nodes that are ``ready``. Groups that
        stand ``still`` stay as they are, and like ``slow`` ones keep no node from taking another one."""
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
        """If all of them can be reached, and nothing would move from there."""
        groups = self.facts.groups
        goals = {number: group.place.goal or group.place.nodes for number, group in groups.items()}
        if any(self._closed & {*goal} and {*goal} != {*groups[number].present} for number, goal in goals.items()):
            return None
        requirements = {
            number: Requirement(goals[number], group.replicas, group.memory) for number, group in groups.items()
        }
        places: Placement = {}
        yield from placing(places, requirements, self._able, self._closed)
        return goals if places == goals else None

    def _new_goals(self) -> Generator[None, None, Placement]:
        groups = self.facts.groups
        requirements = {n: Requirement(self._start(g), g.replicas, g.memory, g.present) for n, g in groups.items()}
        places: Placement = {}
        yield from placing(places, requirements, self._able, self._closed)
        return {n: self._padded(groups[n], nodes) for n, nodes in places.items()}

    def _start(self, group: GroupFacts) -> tuple[NodeId, ...]:
        """A step that has begun counts as done, unless it leads to a node that is of no use any more."""
        step = group.place.nodes
        if all(node in self._able and node not in self._closed for node in group.newcomers or step):
            return step
        return _ordered(group.present, step)

    def _padded(self, group: GroupFacts, nodes: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
        """Replicas that nobody can take over stay, also on nodes that leave or are lost."""
        facts = self.facts
        others = [node for node in group.present if node not in nodes and node in facts.labels]
        others.sort(key=lambda node: (node in facts.away, node in facts.leaving, node))
        return (*nodes, *others)[: max(1, min(group.replicas, self._staying))] or group.present

    # -- moves --------------------------------------------------------------------------------------------------------

    def _moves(self, number: GroupId) -> Iterator[ReplicaMove]:
        """Who goes for whom. Those who are away go first, and who prefers to lead goes last."""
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
        """A group that can get a missing replica back does nothing else before."""
        group, goal = self.facts.groups[move.group], self.goals[move.group]
        misses = len(group.present) < len(goal) or any(map(self._is_gone, {*group.present} - {*goal}))
        return move.reason == "missing" or not misses

    def _place(self, number: GroupId, nodes: Sequence[NodeId]) -> Place:
        """Who is to lead in the end does so as soon as it has the group."""
        before, goal = self.facts.groups[number].place.nodes, self.goals[number]
        step = [node for node in nodes if node in self.facts.labels] or before
        return Place(goal) if {*step} == {*goal} else Place(_ordered(step, (goal[0], *before)), goal)


def _ordered(nodes: Sequence[NodeId], like: Sequence[NodeId]) -> tuple[NodeId, ...]:
    return tuple(node for node in dict.fromkeys((*like, *nodes)) if node in nodes)
