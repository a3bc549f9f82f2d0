"""Guessing a lost value that has no checksum, because it was stored before feature level 5. The operator must allow it.

A majority voted for the chosen value, and every vote in a higher ballot has the same value. So while any of those
votes survives, the highest vote of all members is the chosen value. If none survives, it may be a value that was never
chosen, and no node can tell the two cases apart.
"""

from corgi.base.ids import Ballot


class Guess:
    """The highest vote for one slot that the members have reported."""

    __slots__ = ("_ballot", "_value")

    def __init__(self) -> None:
        self._ballot = Ballot(0)
        self._value = b""

    def offer(self, ballot: Ballot, value: bytes) -> None:
        if ballot > self._ballot:
            self._ballot, self._value = ballot, value

    def value(self, length: int) -> bytes | None:
        """Return the vote's value, unless there is none or the chosen value is known to have another ``length``."""
        return self._value if self._value and len(self._value) == length else None
