"""The outcomes of recent commands, for exact duplicate detection.

An origin is one run of one node. It numbers its commands per Paxos group. With ``resolved`` it promises that it has the
outcome of every lower number and will not submit those again. So only the outcomes of in-flight commands are kept. A
restart of the node ends its earlier origins.

Invariant: a Paxos group applies at most one command per origin and counter.
"""

from typing import NamedTuple

from corgi.base.ids import Offset, Origin


class AppendResult(NamedTuple):
    """The result of appending one batch. An ``error`` of 0 means stored; a duplicate has its original offset."""

    error: int
    base_offset: Offset


class Outcome(NamedTuple):
    """The result of one command.

    Attributes:
        error: Non-zero exactly if the command had no effect. It is then the reason, or the first append's error.
        appends: One entry per batch, in order. It is empty if the command was malformed or a guard failed. With
            independent batches, entries may have errors although ``error`` is 0.
        timestamp_ms: The log time at which the command was applied.
        detail: Text for people. It may differ between releases, and is not part of the digest.
    """

    origin: Origin
    counter: int
    error: int
    appends: tuple[AppendResult, ...]
    timestamp_ms: int
    detail: str = ""


class Window:
    """The outcomes of a node's latest run, from counter ``resolved`` on."""

    __slots__ = ("origin", "outcomes", "resolved")

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.resolved = 0
        self.outcomes: dict[int, Outcome] = {}

    def forget_below(self, resolved: int) -> None:
        """Forget the outcomes below ``resolved``, which must be above the current value."""
        outcomes = self.outcomes
        if resolved - self.resolved <= len(outcomes):
            for counter in range(self.resolved, resolved):
                outcomes.pop(counter, None)
        else:
            # The counters have gaps, so visiting the stored ones is faster than counting through the range.
            for counter in [counter for counter in outcomes if counter < resolved]:
                del outcomes[counter]
        self.resolved = resolved


def admit(windows: dict[int, Window], origin: Origin) -> Window | None:
    """Return an origin's window, creating it if necessary. Return None if its node has restarted since."""
    node = origin >> 48
    present = windows.get(node)
    if present is not None and present.origin >= origin:
        return present if present.origin == origin else None
    windows[node] = window = Window(origin)
    return window
