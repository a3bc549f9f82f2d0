"""Which Paxos groups have changed, so that periodic scans skip the others (ADR 52).

A group *changes* when a value is applied to it, its state is replaced, or its slot table shrinks. A new leader applies
the first value of its term, so gaining the lead is a change. Losing it is not: a scan must check the role of each group
that it visits.

Invariant: a watch returns a group at least once after each change that the node has reported.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

from corgi.base.ids import GroupId
from corgi.core.state.partitions.index import PartitionLog

revision_of: Callable[[PartitionLog], object] = attrgetter(
    "end", "start", "count", "config", "cleaned.commands", "remote_bytes", "mirror"
)
"""Return a value that stays equal for as long as a partition keeps its batches and its settings."""


class GroupChanges[G]:
    """The changes of a node's groups. The node adds their numbers to ``recent``, however many watches there are."""

    def __init__(self, groups: Sequence[G]) -> None:
        """``groups`` is the node's own list, by number, which may grow."""
        self.groups: Final = groups
        self.recent: set[int] = set()
        self._unseen: list[set[int]] = []  # by each watch

    def watch(self) -> GroupWatch[G]:
        """Return a new watch, for which all groups count as changed."""
        unseen: set[int] = set()
        self._unseen.append(unseen)
        return GroupWatch(self, unseen)

    def distribute(self) -> None:
        """Pass the recent changes on to all watches."""
        for unseen in self._unseen:
            unseen.update(self.recent)
        self.recent.clear()


class GroupWatch[G]:
    """The groups that one scan has to visit. They are returned in the order of their numbers."""

    def __init__(self, changes: GroupChanges[G], unseen: set[int]) -> None:
        self._changes = changes
        self._unseen = unseen
        self._selected: set[GroupId] = set()  # those that concerned the last ``select``
        self._known = 0  # groups from this number on are new

    def take(self) -> list[G]:
        """Return the groups that have changed since the last call."""
        groups = self._collect()
        changed = [groups[number] for number in sorted(self._unseen)]
        self._unseen.clear()
        return changed

    def select(self, concerns: Callable[[G], object]) -> list[G]:
        """Return the groups that concern the scan. One that does not is skipped until it changes."""
        groups = self._collect()
        if not (self._unseen or self._selected):
            return []
        numbers = [GroupId(number) for number in sorted(self._unseen | self._selected) if concerns(groups[number])]
        self._unseen.clear()
        self._selected = set(numbers)
        return [groups[number] for number in numbers]

    def reset(self) -> None:
        """Count all groups as changed."""
        self._known = 0
        self._unseen.clear()

    def _collect(self) -> Sequence[G]:
        if self._changes.recent:
            self._changes.distribute()
        groups = self._changes.groups
        if self._known < len(groups):
            self._unseen.update(range(self._known, len(groups)))
            self._known = len(groups)
        return groups
