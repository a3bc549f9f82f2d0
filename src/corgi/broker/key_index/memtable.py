"""The memtable: postings in offset order, collected in memory until they are sealed into a run."""

import sys
from array import array
from bisect import bisect_left
from collections.abc import Collection, Iterable

from corgi.base.ids import LeaderEpoch, Offset
from corgi.base.limits import MIB
from corgi.base.support.lazy_numpy import is_loaded, np
from corgi.broker.key_index.runs import SPAN_MAX, Footer, Postings, RunWriter

MEMTABLE_POSTINGS = 65_536
MEMTABLE_LOG_BYTES = 64 * MIB  # bounds how much of the log a restart reads to rebuild a memtable
SHORT_SEARCH = 512  # up to this many postings are searched without numpy, which costs more per call
SORT_AFTER_SCANS = 32  # sorting the postings costs about as much as this many scans of them
_POSITION_BITS = 17  # a large last batch may have postings beyond that, which are always scanned
_POSITION_MASK = (1 << _POSITION_BITS) - 1
_HASH_MASK = (1 << 63 - _POSITION_BITS) - 1


class Memtable:
    """Covers the offsets from ``first`` to before ``end``. The other attributes are those of a run's footer.

    A search for a key scans the postings. Once the scans have cost as much as sorting would, the postings so far get
    a sorted directory, whose entries are the low bits of a hash followed by its position.
    """

    __slots__ = (
        "_directory", "_scanned", "complete", "end", "epoch", "expiring", "first", "hashes", "log_bytes", "offsets",
    )  # fmt: skip

    def __init__(self, first: Offset, epoch: LeaderEpoch) -> None:
        self.first = self.end = first
        self.epoch = epoch
        self.complete = True
        self.expiring = False
        self.log_bytes = 0
        self.hashes = array("q")
        self.offsets = array("q")
        self._directory = array("q")
        self._scanned = 0  # postings, since the directory was built

    @property
    def full(self) -> bool:
        return len(self.hashes) >= MEMTABLE_POSTINGS or self.log_bytes >= MEMTABLE_LOG_BYTES

    @property
    def memory_bytes(self) -> int:
        return sum([column.itemsize * len(column) for column in (self.hashes, self.offsets, self._directory)])

    def reaches(self, end: int) -> bool:
        """Return whether offsets up to ``end`` fit in the same run as the present postings."""
        return not self.offsets or end - self.offsets[0] < SPAN_MAX

    def add(self, offsets: Collection[int], hashes: Iterable[int]) -> None:
        if isinstance(offsets, range) and len(offsets) > SHORT_SEARCH and is_loaded():
            self.offsets.frombytes(np.arange(offsets.start, offsets.stop, dtype=np.int64).tobytes())
        else:
            self.offsets.fromlist(list(offsets))  # faster than ``extend``
        names = list(hashes)
        is_uniform = len(names) > SHORT_SEARCH and names[0] is names[-1] and names.count(names[0]) == len(names)
        self.hashes += array("q", names[:1]) * len(names) if is_uniform else array("q", names)

    def find(self, key_hash: int, first: int, limit: int) -> list[int]:
        """Return the first ``limit`` offsets of a key at or after ``first``."""
        start = bisect_left(self.offsets, first)
        following = self.hashes[start : start + limit]
        if following and following[-1] == key_hash and following == array("q", [key_hash]) * len(following):
            return self.offsets[start : start + limit].tolist()  # as in a topic without keys
        if self._scanned > SORT_AFTER_SCANS * len(self.hashes):
            self._sort()
        if start >= len(self._directory):
            return self._scan(key_hash, start, limit)
        found = self._look_up(key_hash, start, limit)
        if len(found) < limit and len(self._directory) < len(self.hashes):
            found += self._scan(key_hash, len(self._directory), limit - len(found))
        return found

    def _sort(self) -> None:
        hashes = np.frombuffer(self.hashes, np.int64)[: _POSITION_MASK + 1]
        entries = (hashes & _HASH_MASK) << _POSITION_BITS | np.arange(len(hashes))
        self._directory = array("q", np.sort(entries).tobytes())
        self._scanned = 0

    def _look_up(self, key_hash: int, start: int, limit: int) -> list[int]:
        """Search the directory, from the position ``start`` on."""
        directory, hashes, offsets = self._directory, self.hashes, self.offsets
        prefix = (key_hash & _HASH_MASK) << _POSITION_BITS
        found: list[int] = []
        for i in range(bisect_left(directory, prefix | start), len(directory)):
            position = directory[i] - prefix
            if position > _POSITION_MASK or len(found) >= limit:
                break
            if hashes[position] == key_hash:
                found.append(offsets[position])
        return found

    def _scan(self, key_hash: int, start: int, limit: int) -> list[int]:
        if len(self.hashes) - start > SHORT_SEARCH and is_loaded():
            self._scanned += len(self.hashes) - start
            positions = (np.frombuffer(self.hashes, np.int64)[start:] == key_hash).nonzero()[0][:limit]
            return [self.offsets[start + i] for i in positions.tolist()]
        hashes = self.hashes[start:]
        if key_hash.to_bytes(8, sys.byteorder, signed=True) not in hashes.tobytes():  # much faster than the loop
            return []
        return [self.offsets[i] for i, one in enumerate(hashes, start) if one == key_hash][:limit]

    def between(self, first: int, end: int) -> tuple[list[int], list[int]]:
        """Return the offsets from ``first`` to before ``end`` that hold a message, and their hashes."""
        start, stop = bisect_left(self.offsets, first), bisect_left(self.offsets, end)
        return self.offsets[start:stop].tolist(), self.hashes[start:stop].tolist()

    def by_offset(self) -> Postings:
        return Postings(np.array(self.hashes, np.int64), np.array(self.offsets, np.int64))

    def by_hash(self) -> Postings:
        hashes, offsets = self.by_offset()
        order = np.argsort(hashes, kind="stable")
        return Postings(hashes[order], offsets[order])

    def encode(self, owner: int) -> bytes:
        """Return the file of a run with these postings."""
        base = Offset(self.offsets[0]) if self.offsets else self.first
        footer = Footer(
            owner, self.first, self.end, base, self.epoch, self.log_bytes, self.complete, expiring=self.expiring
        )
        writer = RunWriter(footer)
        return b"".join(
            (writer.add(self.by_hash()), writer.next_order(), writer.add(self.by_offset()), writer.finish())
        )
