"""Which nodes can use the object store, according to their heartbeats (ADR 48). Safety does not depend on this."""

from corgi.base.batches.objects import Reach
from corgi.base.ids import NodeId
from corgi.base.ports import Clock

STEADY_S = 3.0  # how long a difference between two nodes must last before leadership follows it


class StoreReach:
    """``reports`` has the state of each node that is not UNTESTED, including this one, and when it began."""

    __slots__ = ("_clock", "reports")

    def __init__(self, clock: Clock) -> None:
        self.reports: dict[NodeId, tuple[int, float]] = {}
        self._clock = clock

    @property
    def any_failing(self) -> bool:
        return any(reach == Reach.FAILING for reach, _ in self.reports.values())

    def of(self, node: NodeId) -> int:
        return self.reports[node][0] if node in self.reports else Reach.UNTESTED

    def report(self, node: NodeId, reach: int) -> None:
        if reach == Reach.UNTESTED:
            self.reports.pop(node, None)
        elif reach != self.of(node):
            self.reports[node] = reach, self._clock.now()

    def is_steadily(self, node: NodeId, reach: Reach) -> bool:
        return self.of(node) == reach and self._clock.now() >= self.reports[node][1] + STEADY_S
