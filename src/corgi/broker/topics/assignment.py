"""Assignment of new partitions to Paxos groups, as a pure function.

The criteria, in order of priority:

1. The topic has as few partitions as possible in each Paxos group.
2. It has as few as possible on each leader.
3. The Paxos group has the least load.
4. The order of the candidates.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.ids import GroupId, NodeId


class Candidate(NamedTuple):
    """A Paxos group that may receive partitions. ``leader`` is its preferred leader."""

    group: GroupId
    leader: NodeId
    load: float


def combined_loads(figures: Sequence[Sequence[int]]) -> list[float]:
    """Return one load for each Paxos group: the sum of its shares of each figure, such as partitions and traffic.

    Traffic and size follow a new partition only after minutes. Its count keeps a burst of topics out of one group.
    """
    totals = [sum(column) or 1 for column in zip(*figures, strict=True)]
    return [sum(figure / total for figure, total in zip(own, totals, strict=True)) for own in figures]


def assign(existing: Sequence[GroupId], partitions: int, candidates: Sequence[Candidate]) -> tuple[GroupId, ...]:
    """Return the Paxos group of each of a topic's ``partitions``. The first ones keep their ``existing`` groups."""
    groups = list(existing[:partitions])
    in_group = Counter(groups)
    while missing := partitions - len(groups):
        fewest = min(in_group[one.group] for one in candidates)
        chosen = [one for one in candidates if in_group[one.group] == fewest]
        if missing < len(chosen):
            on_leader: Counter[NodeId] = Counter()
            for one in candidates:
                on_leader[one.leader] += in_group[one.group]
            chosen = _best(chosen, missing, on_leader)
        groups += [one.group for one in chosen]
        in_group.update(one.group for one in chosen)
    return tuple(groups)


def _best(candidates: Sequence[Candidate], count: int, on_leader: Counter[NodeId]) -> list[Candidate]:
    """Return ``count`` candidates in their given order. ``on_leader`` counts the topic's partitions so far."""
    by_leader: defaultdict[NodeId, list[tuple[float, int]]] = defaultdict(list)
    for position, one in enumerate(candidates):
        by_leader[one.leader].append((one.load, position))
    ranked = [
        (leads, load, position)
        for leader, own in by_leader.items()
        for leads, (load, position) in enumerate(sorted(own), start=on_leader[leader])
    ]
    positions = sorted(position for _, _, position in heapq.nsmallest(count, ranked))
    return [candidates[position] for position in positions]
