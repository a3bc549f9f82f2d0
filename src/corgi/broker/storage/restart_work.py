"""What the next start of this node would have to do: snapshots are due before that takes long.

A start reads the log from the earliest segment at which a group's scan begins, and applies what the snapshots do not
hold. Small values take as long as large ones, so this counts values and commands, where the distance between two
snapshots counts bytes. Invariant: ``due`` names nobody while a start would have less to do than it may.
"""

from __future__ import annotations

from collections.abc import Sequence

from corgi.base.ids import GroupId

VALUE_WORK = 2  # to read, place and apply a value takes as long as two commands in it
READ_SHARE = 4  # what a snapshot holds is only read: a quarter of the work


class RestartWork:
    """Of all groups. Work is counted in commands; ``most`` of it may be left to a start."""

    def __init__(self, groups: int, limit: int) -> None:
        self._limit = limit
        self._done = [0] * groups
        self._held = [0] * groups  # of this, by the durable snapshot
        self._begun = {0: 0}  # what was done in all groups when the log was found in a segment

    def add_group(self) -> None:
        self._done.append(0)
        self._held.append(0)

    def applied(self, group: GroupId, commands: int) -> None:
        """A value with so many commands."""
        self._done[group] += VALUE_WORK + commands

    def done(self, group: GroupId) -> int:
        """What a snapshot that begins now will hold."""
        return self._done[group]

    def held(self, group: GroupId, done: int) -> None:
        """A snapshot of the group is durable, which began when so much was ``done``."""
        self._held[group] = done

    def much(self, group: GroupId) -> bool:
        """Whether a new snapshot is worth it, also if the scan begins where it did."""
        return 2 * len(self._done) * (self._done[group] - self._held[group]) > self._limit

    def due(self, segment: int, first_segments: Sequence[int]) -> list[GroupId]:
        """The groups whose snapshots would spare a start the most, the first one before the others; none while little
        is to be done. ``segment`` is the log's present one, ``first_segments``: where each group's scan would begin."""
        here = self._begun.setdefault(segment, sum(self._done))
        oldest = self._before(min(first_segments))
        self._begun = {number: done for number, done in self._begun.items() if number >= oldest}
        read = [(here - self._begun[self._before(first)]) // READ_SHARE for first in first_segments]
        apply = [done - held for done, held in zip(self._done, self._held, strict=True)]
        if sum(apply) + max(read) <= self._limit:
            return []
        return sorted(map(GroupId, range(len(apply))), key=lambda group: -apply[group] - read[group])

    def _before(self, first: int) -> int:
        """The last segment up to ``first`` of which it is known what was done before it, or else the first one: the
        scan of a group that begins from nothing goes further back than it did."""
        return max([number for number in self._begun if number <= first], default=min(self._begun))
