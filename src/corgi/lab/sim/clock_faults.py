"""Faults of wall clocks: steps, a wrong clock at boot, and suspension. They draw from their own random stream.

A fixed minority of the nodes has unreliable clocks, which may stay wrong to the end of a run. Some faults set most or
all clocks, as every fault does on a single node. Those end when the run heals, unless the error is too small to notice.
"""

from collections.abc import Callable, Sequence
from math import inf

from corgi.base.ids import NodeId
from corgi.lab.sim.cluster import Cluster
from corgi.lab.sim.observer import Observer

DAY_MS = 86_400_000
YEAR_MS = 365 * DAY_MS
ERRORS_MS = (300, 700, 1_500, 3_000, 4_900, 7_000, 20_000, 90_000, 3_600_000, DAY_MS, YEAR_MS)  # with either sign
HARMLESS_MS = 3_000  # any clock may stay this wrong
MAJORITY_RUNS_SHARE = 0.2  # of the runs let a majority of the clocks be wrong,
MAJORITY_SHARE = 0.3  # in this share of their steps
LASTING_S = (0.01, 0.3, 1.0, 4.0, None)  # until a clock is corrected; None is never
CORRECTED_AFTER_S = (0.05, 0.5, 2.0, 6.0)  # after a boot
SUSPENDED_S = (0.3, 1.0, 3.0, 7.0)

Later = Callable[..., None]  # calls back with arguments after a delay, unless the faults have healed


class ClockFaults:
    """Each fault returns whether it was injected. ``unreliable`` is the minority.

    ``advanced_at`` is when each node's clock last stepped forward.
    """

    def __init__(self, cluster: Cluster, observer: Observer, later: Later) -> None:
        self._cluster = cluster
        self._observer = observer
        self._later = later
        self._chance = chance = cluster.world.stream("clock faults")
        voters = 3 if cluster.sets_change else len(cluster.founders)  # the fewest that a run may be left with
        self.unreliable = tuple(chance.sample(cluster.members, (voters - 1) // 2))
        self._majorities = chance.random() < MAJORITY_RUNS_SHARE or not self.unreliable
        self._errors_ms: dict[NodeId, int] = {}
        self._first_set_at: dict[NodeId, float] = {}
        self.advanced_at: dict[NodeId, float] = {}

    def set(self, nodes: Sequence[NodeId], error_ms: int) -> None:
        """Make these clocks wrong by ``error_ms``, in addition to their usual skew."""
        self._cluster.world.note("faults", f"clocks of {tuple(nodes)} are {error_ms / 1000:+.1f} s wrong")
        for node in nodes:
            self._cluster.computers[node].clock.jump(error_ms - self._errors_ms.get(node, 0))
            if error_ms > self._errors_ms.get(node, 0):
                self.advanced_at[node] = self._cluster.world.now
            self._errors_ms[node] = error_ms
            self._first_set_at.setdefault(node, self._cluster.world.now)
        self._observer.sample()

    def was_set(self, node: NodeId, before: float) -> bool:
        return self._first_set_at.get(node, inf) <= before

    def heal(self) -> None:
        """Correct all clocks if more than the minority is wrong."""
        wrong = [node for node, error_ms in self._errors_ms.items() if abs(error_ms) > HARMLESS_MS]
        if not set(wrong) <= set(self.unreliable):
            self.set(list(self._errors_ms), 0)

    def step(self) -> bool:
        nodes, lasting_s = self._victims(), self._chance.choice(LASTING_S)
        self._cluster.count("clock_jumps")
        self.set(nodes, self._error_ms())
        if lasting_s is not None:
            self._later(lasting_s, self.set, nodes, 0)
        return True

    def boot_wrong(self) -> bool:
        """Restart nodes with a wrong clock, which a time service corrects later."""
        nodes, down_s = self._victims(), 0.02 + 0.5 * self._chance.random()
        for node in nodes:
            self._cluster.kill(node)
            self._later(down_s, self._cluster.start, node)
        self.set(nodes, self._error_ms())
        self._later(down_s + self._chance.choice(CORRECTED_AFTER_S), self.set, nodes, 0)
        return True

    def suspend(self) -> bool:
        """Pause a computer together with its monotonic clock."""
        nodes = [node for node in self.unreliable or self._cluster.members[:1] if node in self._cluster.up()]
        if not nodes:
            return False
        node, longest = self._chance.choice(nodes), None if self.unreliable else 2
        self._cluster.suspend(node)
        self._later(self._chance.choice(SUSPENDED_S[:longest]), self._cluster.resume, node)
        return True

    def _victims(self) -> Sequence[NodeId]:
        members, chance = self._cluster.members, self._chance
        if self._majorities and (not self.unreliable or chance.random() < MAJORITY_SHARE):
            return chance.sample(members, chance.randint(len(members) // 2 + 1, len(members)))
        return chance.sample(self.unreliable, chance.randint(1, len(self.unreliable)))

    def _error_ms(self) -> int:
        return self._chance.choice(ERRORS_MS) * self._chance.choice((-1, 1))
