"""The ids of timers that ended recently, and whether each was cancelled or published.

Ids are grouped in numbered generations, in the order in which they ended. Expiry only advances the number of the first
live generation, which hides its predecessors' ids at once. Their memory is freed a little at a time afterwards, so that
a burst of timers that expires together does not stall a later command.

Invariant: the live ids depend only on the applied commands. Generation numbers and unfreed ids may differ by replica.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from corgi.core.state.packed_table import BucketRun, FrozenTable, PackedTable

GENERATION_BYTES_MAX = 1024
_NUMBER_BYTES = 6  # a record's head is the number of its generation and one byte for "cancelled"
_CANCELLED = 0x80  # flag in the length byte that precedes each id in a generation


class Ended(NamedTuple):
    """How a timer ended: at elapsed time ``since_ms``, and cancelled or else published."""

    since_ms: int
    cancelled: bool


# The time, the number of ids, and the ids. It is a plain tuple because the garbage collector stops tracking those.
Generation = tuple[int, int, bytes]


class FrozenHistory(NamedTuple):
    """The history at one point in time. ``first`` is the number of the first live generation."""

    table: FrozenTable
    first: int
    live: list[Generation]
    expired: list[Generation]

    def items(self) -> Iterator[tuple[bytes, Ended]]:
        """Yield the live ids in the order in which they ended."""
        for since_ms, _, ids in self.live:
            for id_, cancelled in _ids(ids):
                yield id_, Ended(since_ms, cancelled)


class TimerHistory:
    """A mapping from recently ended ids to how they ended."""

    __slots__ = ("_count", "_expired", "_first", "_live", "_table")

    def __init__(self) -> None:
        self._table = PackedTable(_NUMBER_BYTES + 1)
        self._live: deque[Generation] = deque()
        self._expired: deque[Generation] = deque()  # their ids are still in the table
        self._first = 0
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, id_: bytes) -> bool:
        return self.cancelled(id_) is not None

    def has_any(self, ids: Sequence[bytes]) -> bool:
        """Return whether any of these ids, which have the same length, is remembered."""
        return any(id_ in self for id_ in self._table.present(ids))

    def cancelled(self, id_: bytes) -> bool | None:
        """Return whether a timer was cancelled, or None if its id is not remembered."""
        record = self._table.get(id_)
        if record is None or int.from_bytes(record[:_NUMBER_BYTES], "big") < self._first:
            return None
        return bool(record[_NUMBER_BYTES])

    def add(self, id_: bytes, ended: Ended) -> None:
        """Remember an id that is not remembered now."""
        live = self._live
        entry = bytes((len(id_) | _CANCELLED * ended.cancelled,)) + id_
        if live and live[-1][0] == ended.since_ms and len(live[-1][2]) < GENERATION_BYTES_MAX:
            live[-1] = (ended.since_ms, live[-1][1] + 1, live[-1][2] + entry)
        else:
            live.append((ended.since_ms, 1, entry))
        if self._expired:
            self._table.pop(id_)
        self._table.add(((self._first + len(live) - 1) << 8 | ended.cancelled).to_bytes(_NUMBER_BYTES + 1, "big"), id_)
        self._count += 1

    def remove_last(self, id_: bytes) -> None:
        """Undo the most recent ``add``, which was for this id."""
        since_ms, count, ids = self._live.pop()
        if count > 1:
            self._live.append((since_ms, count - 1, ids[: -len(id_) - 1]))
        self._table.pop(id_)
        self._count -= 1

    def expire(self, until_ms: int) -> None:
        """Forget the ids that ended at or before an elapsed time. There is about one generation per millisecond."""
        live = self._live
        while live and live[0][0] <= until_ms:
            self._count -= live[0][1]
            self._first += 1
            self._expired.append(live.popleft())
        if self._expired and not live:
            self._expired.clear()
            self._table = PackedTable(_NUMBER_BYTES + 1)

    def free(self, count: int) -> None:
        """Free the memory of about ``count`` expired ids."""
        while count > 0 and self._expired:
            _, freed, ids = self._expired.popleft()
            count -= freed
            for id_, _ in _ids(ids):
                if id_ not in self:  # it may have been used again
                    self._table.pop(id_)

    def set_time_back(self, log_time_ms: int) -> None:
        """Limit all recorded times to a corrected log time."""
        self._live = deque([(min(since_ms, log_time_ms), count, ids) for since_ms, count, ids in self._live])

    def items(self) -> Iterator[tuple[bytes, Ended]]:
        return self.freeze().items()

    def freeze(self) -> FrozenHistory:
        """Return the current contents. This copies one reference per bucket and generation."""
        return FrozenHistory(self._table.freeze(), self._first, list(self._live), list(self._expired))

    def load(
        self, runs: Iterable[BucketRun], first: int, live: Iterable[Generation], expired: Iterable[Generation]
    ) -> None:
        """Add parts of a ``FrozenHistory`` that were read from a snapshot, in order. Raises ValueError."""
        for run in runs:
            self._table.load(run)
        self._first = max(self._first, first)
        for generation in live:
            self._live.append(generation)
            self._count += generation[1]
        self._expired.extend(expired)


def _ids(entries: bytes) -> Iterator[tuple[bytes, bool]]:
    at = 0
    while at < len(entries):
        end = at + 1 + (entries[at] & ~_CANCELLED)
        yield entries[at + 1 : end], bool(entries[at] & _CANCELLED)
        at = end
