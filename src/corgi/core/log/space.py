"""Per-segment accounting of live values and bytes, and of which segments exist.

A value is live while an index refers to a batch in it. The slot tables (``log.slots``) track that, and report here each
value that becomes live, dies or moves.
"""

from collections.abc import Iterable

from corgi.base.errors import check
from corgi.base.ids import Position


class Space:
    """Live values and bytes by segment number."""

    __slots__ = ("_bytes", "_died", "_gone", "_squares", "_values", "oldest", "segment_bytes")

    def __init__(self, segment_bytes: int) -> None:
        self.segment_bytes = segment_bytes
        self._values: dict[int, int] = {}
        self._bytes: dict[int, int] = {}
        self._squares: dict[int, int] = {}  # the sum of the squared lengths
        self._died: dict[int, int] = {}  # bytes since the start, in segments that still have live values
        self.oldest = 0  # the first existing segment
        self._gone: set[int] = set()  # later segments that no longer exist

    def present(self, segments: Iterable[int]) -> None:
        """Set the existing segments, at least one. Segments created later are assumed to exist too."""
        numbers = set(segments)
        self.oldest = min(numbers)
        self._gone = set(range(self.oldest, max(numbers))) - numbers

    def freed(self, segment: int) -> None:
        """Record that a segment was deleted."""
        check(not self._values.get(segment), f"segment {segment} was freed with live values in it")
        self._gone.add(segment)
        self.oldest = max(self.oldest, 1)  # a new log starts with segment 1
        while self.oldest in self._gone:
            self._gone.discard(self.oldest)
            self.oldest += 1

    def add(self, position: Position, length: int) -> None:
        """Count a live value at ``position``."""
        segment = position // self.segment_bytes
        if segment not in self._values:
            self._values[segment] = self._bytes[segment] = self._squares[segment] = self._died[segment] = 0
        self._values[segment] += 1
        self._bytes[segment] += length
        self._squares[segment] += length * length

    def remove(self, position: Position, length: int) -> None:
        """Stop counting the value at ``position``."""
        segment = position // self.segment_bytes
        left = self._values[segment] - 1
        if left:
            self._values[segment] = left
            self._bytes[segment] -= length
            self._squares[segment] -= length * length
            self._died[segment] += length
        else:
            del self._values[segment]
            del self._bytes[segment]
            del self._squares[segment]
            del self._died[segment]

    def holds(self, position: Position) -> bool:
        """Return whether the segment that contains ``position`` exists."""
        return position >= 0 and self.has(position // self.segment_bytes)

    def has(self, segment: int) -> bool:
        return segment >= self.oldest and segment not in self._gone

    def lost(self) -> list[int]:
        """Return the missing segments that should contain live values."""
        return [segment for segment in sorted(self._values) if not self.has(segment)]

    def values_in(self, segment: int) -> int:
        return self._values.get(segment, 0)

    def bytes_in(self, segment: int) -> int:
        return self._bytes.get(segment, 0)

    def died_in(self, segment: int) -> int:
        return self._died.get(segment, 0)

    def typical_length(self, segment: int) -> int:
        """Return the expected length of the value that contains a random live byte of the segment."""
        return self._squares.get(segment, 0) // max(1, self.bytes_in(segment))

    @property
    def live_bytes(self) -> int:
        """The total size of the live values in all segments."""
        return sum(self._bytes.values())
