"""Findings for testing one check of the simulator without a cluster."""

from corgi.lab.sim.checks.findings import Findings
from corgi.lab.sim.checks.true_time import Error, Span
from corgi.lab.sim.world import World


class Scene(Findings):
    """A run with exact clocks and elapsed time, in which the cluster always works. Set ``world.now`` to pass time."""

    def __init__(self, now: float = 0.0) -> None:
        self.world = World(1)
        super().__init__(self.world)
        self.time.errors.append((Span(0.0), Error(0.0, 0.0)))
        self.time.working.note(0.0, holds=True)
        self.time.dated.note(0.0, holds=True)
        self.world.now = now

    @property
    def names(self) -> list[str]:
        return [violation.name for violation in self.violations]
