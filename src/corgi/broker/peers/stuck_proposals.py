"""Detection of a leader whose proposals are not chosen although no link, disk or peer explains the delay."""

from collections.abc import Callable, Iterable

from corgi.base.ids import Ballot, GroupId, Slot
from corgi.broker.paxos_groups.group import Group


class StuckProposals:
    """Counts, for each Paxos group led here, how long its first open slot has waited without a known reason."""

    def __init__(self) -> None:
        self.waits: dict[GroupId, tuple[tuple[Ballot, Slot], float]] = {}
        self.is_any_late = False  # a first open slot was already open at the check before

    def longest_s(self, groups: Iterable[Group], elapsed_s: float, could_vote: Callable[[Group], bool]) -> float:
        """Add ``elapsed_s`` to the waits of the groups in which the others ``could_vote``. Return the longest one."""
        waits = {}
        longest_s = 0.0
        self.is_any_late = False
        for group in groups:
            tenure = group.replica.proposer.tenure
            if tenure is None or not tenure.flights:
                continue
            position = (tenure.ballot, group.replica.learner.prefix)
            before, waited_s = self.waits.get(group.id, (None, 0.0))
            self.is_any_late |= before == position
            if before != position:
                waited_s = 0.0
            elif could_vote(group):
                waited_s += elapsed_s
                longest_s = max(longest_s, waited_s)
            waits[group.id] = (position, waited_s)
        self.waits = waits
        return longest_s
