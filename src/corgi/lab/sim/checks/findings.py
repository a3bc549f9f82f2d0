"""The violations of a run, and its counts of judged and excused cases. The first violation ends the run."""

from typing import NamedTuple

from corgi.base.ids import Ballot, NodeId, ballot_round
from corgi.base.ports import LogRecord
from corgi.lab.history.model import Violation
from corgi.lab.history.tally import Tally
from corgi.lab.sim.checks.true_time import TrueTime
from corgi.lab.sim.world import World


class Focus(NamedTuple):
    """The location of a violation, as far as it is known. 0 means any node or slot, and -1 any Paxos group."""

    node: int = 0
    group: int = -1
    slot: int = 0


NOWHERE = Focus()


def focus_of(node: NodeId, record: LogRecord) -> Focus:
    return Focus(node, record.group, record.slot)


def show(ballot: Ballot) -> str:
    return f"{ballot_round(ballot)}.{ballot & 0xFFFF}"


class Findings:
    """The violations so far. ``focus`` is the location of the first. Every check counts its cases in ``tally``."""

    def __init__(self, world: World) -> None:
        self.violations: list[Violation] = []
        self.focus = NOWHERE
        self.tally = Tally()
        self.time = TrueTime(world, self.tally)
        self._world = world

    def violate(self, name: str, detail: str, focus: Focus | None = None) -> None:
        """Record a violation and halt the run. ``focus`` selects the transcript excerpts in the report."""
        if not self.violations and focus is not None:
            self.focus = focus
        self.violations.append(Violation(name, detail, self._world.now))
        self._world.halt()
