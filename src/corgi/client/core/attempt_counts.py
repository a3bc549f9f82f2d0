"""The attempts of a unit's unfinished messages on a plain topic. They are stored with its checkpoint (``unit_notes``).

A crash uses a message's attempt only if no other suspect was running:

1. A worker dies, and the coordinator tells the next owner. Its first messages are *suspects*.
2. A suspect starts only once a commit has marked it as running.
3. That worker dies too. The next owner finds the marks, and runs each marked message alone, with a mark that says so.
4. That worker dies too. The next owner counts an attempt for the one message that ran alone.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from corgi.client.core.progress import Progress

SUSPECTS_MAX = 10_000  # per unit, after the death of its owner


class Mark(IntEnum):
    """How a suspect was running when the commit was made."""

    NONE = 0
    WITH_OTHERS = 1
    ALONE = 2


class Count(NamedTuple):
    """A message's ``failed`` attempts, and when the next one is due, in seconds since the Unix epoch."""

    failed: int = 0
    due_s: int = 0
    mark: Mark = Mark.NONE


UNTRIED = Count()


class AttemptCounts:
    """The counts of one unit, by offset.

    Attributes:
        charged: The messages whose attempt the previous owner's death has used.
        crashed: The messages that were running when an earlier owner died, and must run alone.
        restored_end: No message from this offset on has a count from an earlier owner, or is a suspect.
    """

    __slots__ = ("_suspects_end", "_suspects_left", "by_offset", "charged", "crashed", "restored_end")

    def __init__(self, stored: Sequence[tuple[int, Count]] = (), suspects_end: int = 0) -> None:
        """``suspects_end`` is the end of the partition if its previous owner has died.

        Otherwise its marks are void: it has given the unit up while suspects were running.
        """
        restored = [
            (at, _after_crash(count) if suspects_end else count._replace(mark=Mark.NONE)) for at, count in stored
        ]
        self.by_offset = {offset: count for offset, count in restored if count != UNTRIED}
        self.charged = {offset for offset, count in stored if suspects_end and count.mark is Mark.ALONE}
        self.crashed = {offset for offset, count in self.by_offset.items() if count.mark}
        self.restored_end = max([suspects_end, *[offset + 1 for offset in self.by_offset]])
        self._suspects_end = suspects_end
        self._suspects_left = SUSPECTS_MAX

    def of(self, offset: int) -> Count:
        return self.by_offset.get(offset, UNTRIED)

    def take_suspect(self, offset: int) -> bool:
        """Return whether a newly read message may have killed the previous owner."""
        self._suspects_left -= 1
        return offset in self.crashed or (offset < self._suspects_end and self._suspects_left >= 0)

    def fail(self, offset: int, failed: int, due_s: int) -> None:
        self.by_offset[offset] = Count(failed, due_s)

    def start(self, offset: int) -> None:
        """Mark a suspect as running."""
        mark = Mark.ALONE if offset in self.crashed else Mark.WITH_OTHERS
        self.by_offset[offset] = self.of(offset)._replace(mark=mark)

    def end(self, offset: int) -> None:
        """Clear a suspect whose attempt has ended without a crash."""
        self.crashed.discard(offset)
        self.charged.discard(offset)
        count = self.by_offset.pop(offset, UNTRIED)
        if count.failed:
            self.by_offset[offset] = count._replace(mark=Mark.NONE)

    def unfinished(self, progress: Progress) -> list[tuple[int, Count]]:
        """Return the counts of suspects and then the oldest ones, and free those of finished messages."""
        is_open, position = progress.open.__contains__, progress.position
        self.by_offset = {at: count for at, count in self.by_offset.items() if at >= position or is_open(at)}
        return sorted(self.by_offset.items(), key=lambda item: (not item[1].mark, item[0]))


def _after_crash(count: Count) -> Count:
    return Count(count.failed + 1, 0, Mark.WITH_OTHERS) if count.mark is Mark.ALONE else count
