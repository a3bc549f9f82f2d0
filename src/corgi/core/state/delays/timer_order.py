"""The firing order of one topic's timers, so that a page of them costs the same however many there are.

An entry has 15 bytes: the due time and the offset with which a timer's record starts, and the CRC-32 of its id, which
leads to the record's bucket. Entries are kept in chunks that cover consecutive ranges. A chunk is sorted only when it
is split or read, so adding a timer is an append. The order is derived, and no part of a snapshot.

Invariant: an entry is in the last chunk whose lower bound is not above it, and only the first chunk may be empty.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from corgi.core.state.packed_table import find_field

TIME_BYTES = 11  # of the due time and the offset
ENTRY_BYTES = TIME_BYTES + 4
CHUNK_ENTRIES = 256  # a chunk is split when it has more


class TimerOrder:
    """A sorted collection of entries."""

    __slots__ = ("_bounds", "_chunks")

    def __init__(self) -> None:
        self._bounds = [b""]
        self._chunks = [b""]

    def __contains__(self, entry: bytes) -> bool:
        return _position(self._chunks[bisect_right(self._bounds, entry) - 1], entry) >= 0

    def add(self, entry: bytes) -> None:
        number = bisect_right(self._bounds, entry) - 1
        self._chunks[number] += entry
        count = len(self._chunks[number]) // ENTRY_BYTES
        # The parts of one timer cannot be separated, so a chunk may stay large. It must not be sorted for each of them.
        if count > CHUNK_ENTRIES and not (count - 1) % CHUNK_ENTRIES:
            self._split(number)

    def add_parts(self, time: bytes, hashes: Sequence[bytes]) -> None:
        """Add the entries of one due time and offset."""
        number = bisect_right(self._bounds, time + hashes[0]) - 1
        self._chunks[number] += time + time.join(hashes)
        if len(self._chunks[number]) > CHUNK_ENTRIES * ENTRY_BYTES:
            self._split(number)

    def discard(self, entry: bytes) -> None:
        number = bisect_right(self._bounds, entry) - 1
        chunk = self._chunks[number]
        at = 0 if chunk.startswith(entry) else _position(chunk, entry)
        if at < 0:
            return
        self._chunks[number] = chunk[:at] + chunk[at + ENTRY_BYTES :]
        if number and not self._chunks[number]:
            del self._bounds[number], self._chunks[number]

    def starting_at(self, time: bytes) -> list[bytes]:
        """Return the next entries from this due time and offset on, in order. Those of one time are never separated."""
        for number in range(bisect_right(self._bounds, time) - 1, len(self._chunks)):
            entries = _sorted(self._chunks[number])
            if found := entries[bisect_left(entries, time) :]:
                return found
        return []

    def _split(self, number: int) -> None:
        entries = _sorted(self._chunks[number])
        bound = entries[len(entries) // 2][:TIME_BYTES]
        if middle := bisect_left(entries, bound):
            self._chunks[number : number + 1] = b"".join(entries[:middle]), b"".join(entries[middle:])
            self._bounds.insert(number + 1, bound)


def _sorted(chunk: bytes) -> list[bytes]:
    return sorted([chunk[at : at + ENTRY_BYTES] for at in range(0, len(chunk), ENTRY_BYTES)])


def _position(chunk: bytes, entry: bytes) -> int:
    return find_field(chunk, entry, 0, ENTRY_BYTES)
