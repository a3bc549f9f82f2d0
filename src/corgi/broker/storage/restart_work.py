"""An estimate of the work of the next restart, used to trigger snapshots before a restart would be slow.

A restart reads the log from the earliest segment that any group needs, and applies everything that the snapshots do not
cover. Small values take as long as large ones, so this module counts values and commands, whereas the regular snapshot
interval counts bytes.

Invariant: ``due`` returns no group while the estimate is within the limit.
"""

from collections.abc import Sequence

from corgi.base.ids import GroupId

VALUE_WORK = 2  # reading, indexing and applying a value costs as much as two commands
STEPS = 32  # within the limit
READ_SHARE = 4  # values covered by a snapshot are only read, which costs a quarter


class RestartWork:
    """The restart work of all groups, in commands. At most ``limit`` should be left to a restart."""

    def __init__(self, groups: int, limit: int) -> None:
        self._limit = limit
        self._done = [0] * groups
        self._total = 0
        self._saved = [0] * groups  # the part of _done that the durable snapshot covers
        self._begun = {0: 0}  # total work done when each segment was first seen as the current one

    def add_group(self) -> None:
        self._done.append(0)
        self._saved.append(0)

    def applied(self, group: GroupId, commands: int) -> None:
        """Count an applied value with this many commands."""
        self._done[group] += VALUE_WORK + commands
        self._total += VALUE_WORK + commands

    @property
    def steps(self) -> int:
        """A number that rises whenever enough work has been done to ask ``due`` again."""
        return self._total * STEPS // self._limit

    @property
    def total(self) -> int:
        """The work of all groups since this process started."""
        return self._total

    def done(self, group: GroupId) -> int:
        """Return the work that a snapshot started now would cover."""
        return self._done[group]

    def saved(self, group: GroupId, done: int) -> None:
        """Record a durable snapshot that covers ``done`` work."""
        self._saved[group] = done

    def much(self, group: GroupId) -> bool:
        """Return whether a new snapshot is worthwhile even if the scan would still start at the same segment."""
        return 2 * len(self._done) * (self._done[group] - self._saved[group]) > self._limit

    def due(self, segment: int, first_segments: Sequence[int]) -> list[GroupId]:
        """Return the groups, ordered by how much restart work their snapshots would save; none if within the limit.

        ``segment`` is the log's current segment. ``first_segments`` has the segment at which each group's scan starts.
        """
        here = self._begun.setdefault(segment, sum(self._done))
        oldest = self._before(min(first_segments))
        self._begun = {number: done for number, done in self._begun.items() if number >= oldest}
        read = [(here - self._begun[self._before(first)]) // READ_SHARE for first in first_segments]
        apply = [done - saved for done, saved in zip(self._done, self._saved, strict=True)]
        if sum(apply) + max(read) <= self._limit:
            return []
        return sorted(map(GroupId, range(len(apply))), key=lambda group: -apply[group] - read[group])

    def _before(self, first: int) -> int:
        """Return the last segment up to ``first`` with a recorded total, or else the earliest recorded one.

        The fallback is for a group that was reset, whose scan starts earlier than it used to.
        """
        return max([number for number in self._begun if number <= first], default=min(self._begun))
