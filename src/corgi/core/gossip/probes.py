"""Probe scheduling: which member to ping next, and the timeouts of pending pings.

As in SWIM, an unresponsive member is pinged indirectly through others and then suspected. Each round probes every
member once, in random order, so no member is skipped for long.

As in Lifeguard's local health aware probe, a member with a slow network or event loop doubts its own health before it
accuses others. While its probes fail for apparently local reasons, it probes less often and waits longer.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto

from corgi.base.ids import NodeId
from corgi.base.ports import Random

PROBE_S = 0.2  # interval between probes
ANSWER_S = 0.35  # timeout before probing indirectly
FAIL_S = 0.75  # timeout before suspecting the target
FAILED_KEPT = 20  # failed probes remembered, to recognise late ACKs
DOUBT_MAX = 8  # upper bound of ``doubt``; intervals and timeouts are multiplied by 1 + doubt


class Step(Enum):
    """The next action for an unanswered probe."""

    ASK_OTHERS = auto()
    ACCUSE = auto()


@dataclass(slots=True)
class Probe:
    """A ping to ``target`` that awaits its ACK."""

    target: NodeId
    began_at: float
    delegated: bool = False


class Probes:
    """The probes of one member. Times are its monotonic seconds."""

    def __init__(self, chance: Random) -> None:
        self.doubt = 0  # Lifeguard's local health multiplier; 0 is healthy
        self._chance = chance
        self._order: list[NodeId] = []
        self._open: dict[int, Probe] = {}
        self._failed: deque[int] = deque(maxlen=FAILED_KEPT)
        self._rested = 0  # intervals since the last probe

    def next(self, node: NodeId) -> None:
        """Probe ``node`` before all others."""
        if node in self._order:
            self._order.remove(node)
        self._order.append(node)

    def turn(self, targets: Collection[NodeId]) -> NodeId | None:
        """Return the member to probe now, if any. Call every PROBE_S."""
        self._rested += 1
        if self._rested <= self.doubt:
            return None
        self._rested = 0
        self._order = self._order or shuffled(targets, self._chance)
        return self._order.pop() if self._order else None

    def start(self, target: NodeId, now: float) -> int:
        """Register a probe and return its number."""
        number = self._chance.getrandbits(32)
        self._open[number] = Probe(target, now)
        return number

    def cancel(self, target: NodeId) -> None:
        """Cancel the probes of ``target``. It was down, so late ACKs say nothing about this member's health."""
        self._failed.clear()
        self._open = {number: probe for number, probe in self._open.items() if probe.target != target}

    def answered(self, number: int) -> None:
        """Handle an ACK. A late one counts against local health, since it may have been delayed here."""
        if self._open.pop(number, None) is not None:
            self.doubt = max(self.doubt - 1, 0)
        elif number in self._failed:
            self.lower_health()

    def overdue(self, now: float, heard_at: float) -> list[tuple[int, NodeId, Step]]:
        """Return the actions due for unanswered probes. ``heard_at`` is when any packet was last received."""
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
                    self.lower_health()
            elif waited >= ANSWER_S * patience and not probe.delegated:
                probe.delegated = True
                found.append((number, probe.target, Step.ASK_OTHERS))
        return found

    def lower_health(self) -> None:
        """Record evidence that this member is itself unhealthy."""
        self.doubt = min(self.doubt + 1, DOUBT_MAX)

    def extend_after_stall(self, seconds: float) -> None:
        """Extend the timeouts after a stall of the local event loop, during which ACKs may have gone unread."""
        for probe in self._open.values():
            probe.began_at += seconds


def shuffled(nodes: Collection[NodeId], chance: Random) -> list[NodeId]:
    """Return the nodes in random order (Fisher-Yates)."""
    order = sorted(nodes)
    for last in range(len(order) - 1, 0, -1):
        other = int(chance.random() * (last + 1))
        order[last], order[other] = order[other], order[last]
    return order
