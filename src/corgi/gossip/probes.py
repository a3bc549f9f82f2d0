"""Who is asked whether he lives, one after the other, and what becomes of each question.

SWIM: who does not answer is asked again by way of others, then accused. Everybody is asked
once in each round, in an order of chance, so that nobody is left out for long.

Lifeguard's "local health aware probe": a member whose own ears or loop are slow doubts itself before it accuses others.
While its questions fail although others would hear them, it asks more slowly and waits longer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto

from corgi.base.ids import NodeId
from corgi.base.ports import Random

PROBE_S = 0.2  # between two questions
ANSWER_S = 0.35  # after which others are asked to try as well
FAIL_S = 0.75  # after which the target is accused
FAILED_KEPT = 20  # questions whose answers may still come
DOUBT_MAX = 8  # times longer


class Step(Enum):
    """What is to be done about a question that has no answer."""

    ASK_OTHERS = auto()
    ACCUSE = auto()


@dataclass(slots=True)
class Probe:
    """A question to ``target`` that waits for its answer."""

    target: NodeId
    began_at: float
    passed_on: bool = False


class Probes:
    """The questions of one member. Times are its monotonic seconds."""

    def __init__(self, chance: Random) -> None:
        self.doubt = 0  # of this member's own health: 0 is none
        self._chance = chance
        self._order: list[NodeId] = []
        self._open: dict[int, Probe] = {}
        self._failed: deque[int] = deque(maxlen=FAILED_KEPT)
        self._rested = 0  # turns since the last question

    def next(self, node: NodeId) -> None:
        """Ask this one before all others."""
        if node in self._order:
            self._order.remove(node)
        self._order.append(node)

    def turn(self, targets: Collection[NodeId]) -> NodeId | None:
        """Whom to ask now, if anybody; to be called every PROBE_S."""
        self._rested += 1
        if self._rested <= self.doubt:
            return None
        self._rested = 0
        self._order = self._order or shuffled(targets, self._chance)
        return self._order.pop() if self._order else None

    def start(self, target: NodeId, now: float) -> int:
        """The number of a question that is asked now."""
        number = self._chance.getrandbits(32)
        self._open[number] = Probe(target, now)
        return number

    def cancel(self, target: NodeId) -> None:
        """Wait for no answer of this one. It was away: that answers come late says nothing of this member."""
        self._failed.clear()
        self._open = {number: probe for number, probe in self._open.items() if probe.target != target}

    def answered(self, number: int) -> None:
        """Somebody lives. If that comes too late, it may have waited here."""
        if self._open.pop(number, None) is not None:
            self.doubt = max(self.doubt - 1, 0)
        elif number in self._failed:
            self.doubted()

    def overdue(self, now: float, heard_at: float) -> list[tuple[int, NodeId, Step]]:
        """What is to be done now. ``heard_at``: when anybody was last heard."""
        if not self._open:
            return []
        patience = 1 + self.doubt
        found: list[tuple[int, NodeId, Step]] = []
        for number, probe in list(self._open.items()):
            waited = now - probe.began_at
            if waited >= FAIL_S * patience:
                del self._open[number]
                self._failed.append(number)
                found.append((number, probe.target, Step.ACCUSE))
                if heard_at < probe.began_at:
                    self.doubted()
            elif waited >= ANSWER_S * patience and not probe.passed_on:
                probe.passed_on = True
                found.append((number, probe.target, Step.ASK_OTHERS))
        return found

    def doubted(self) -> None:
        """Something speaks against this member's own health."""
        self.doubt = min(self.doubt + 1, DOUBT_MAX)

    def stood_still(self, seconds: float) -> None:
        """This member's own loop did: the answers may wait unread."""
        for probe in self._open.values():
            probe.began_at += seconds


def shuffled(nodes: Collection[NodeId], chance: Random) -> list[NodeId]:
    """In an order of chance (Fisher and Yates)."""
    order = sorted(nodes)
    for last in range(len(order) - 1, 0, -1):
        other = int(chance.random() * (last + 1))
        order[last], order[other] = order[other], order[last]
    return order
