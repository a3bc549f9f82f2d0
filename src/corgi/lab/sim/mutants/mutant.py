"""The definition of a mutant: patches that break one rule while they are in force.

``names`` are the checks that may report the mutant. If none does any more, either the simulator has lost coverage or
the code has gained a second guard.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from math import ceil, log
from typing import Any

from corgi.lab.sim.run import Options

Change = Callable[[], "tuple[object, str, Any]"]
PLAIN = Options(
    groups=False,
    transactions=False,
    classic=False,
    queues=False,
    sets=False,
    available=False,
    shrink=False,
    backups=False,
    chunks=False,
    queue_features=(),
)
# checks that any consensus mutant may trigger
SAFETY = ("agreement", "chosen-without-quorum", "diverged", "learned-unchosen")
MISS = 1e-6  # the accepted probability of missing a mutant


@dataclass(frozen=True, slots=True)
class Mutant:
    """A broken rule, its patches, the checks that report it, the share of seeds that do, and the run options."""

    rule: str
    changes: tuple[Change, ...]
    names: tuple[str, ...]
    rate: float = 0.8  # an estimate; the simulation page says how to measure it
    options: Options = PLAIN

    @property
    def seeds(self) -> int:
        """The number of seeds that detects the mutant with probability 1 - MISS, even at half its measured rate."""
        return ceil(log(MISS) / log(1 - self.rate / 2))

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Apply the patches inside the block."""
        with ExitStack() as stack:
            for change in self.changes:
                owner, name, replacement = change()
                stack.callback(setattr, owner, name, getattr(owner, name))
                setattr(owner, name, replacement)
            yield
