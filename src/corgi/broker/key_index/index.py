"""The key index of one partition: sealed runs in offset order, followed by a memtable.

The runs may have holes between them, where a file was lost or history has not been indexed yet. Callers ask
``covered_to`` how far they can trust a lookup, and wait for the rest.

Invariant: within a covered range, every stored message has exactly one posting.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from xxhash import xxh3_64_intdigest

from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.ids import Offset
from corgi.base.jobs.job_headers import priority_of
from corgi.base.ports import DerivedFiles
from corgi.broker.key_index.memtable import Memtable
from corgi.broker.key_index.names import KEYLESS, with_priority
from corgi.broker.key_index.runs import Run
from corgi.core.state.partitions.index import PartitionLog

UNREADABLE = 0  # the hash of a message whose batch is damaged on every replica
NOT_WANTED = Offset(2**63 - 1)
SAMPLE_KEYS = 32
SAMPLE_KEY_BYTES_MAX = 1_024
_HASH_MASK = 2**63 - 1


def _end_of(run: Run) -> Offset:
    return run.end


class KeyIndex:
    """Maps key hashes to offsets, and offsets to key hashes. Lookups may raise ``UnreadableRun``.

    Hashes have 63 bits and a seed that clients do not know, so they are treated as unique. See ``names`` for
    messages without a key, and for priorities.

    Attributes:
        wanted: The lowest offset that a consumer is waiting for. Holes are filled from there first, and those in
            object storage only from there.
        oldest_keys: A sample of the first keys in a partition without queues, which shows how it was partitioned.
        grown: Called when the covered ranges have grown.
        shrunk: Receives a range from which removed messages were dropped, and yields the cost of each of its steps.
    """

    __slots__ = (
        "_files", "_pins", "_retired", "_seed", "grown", "log", "oldest_keys", "priorities", "runs", "shrunk", "tail",
        "wanted",
    )  # fmt: skip

    def __init__(
        self, log: PartitionLog, files: DerivedFiles, seed: int, runs: Sequence[Run] = (), start: int = 0
    ) -> None:
        """The memtable begins at ``start``, or after the last run if that is later."""
        self.log = log
        self.priorities = log.settings.priorities
        self.runs = list(runs)
        first = Offset(max(start, runs[-1].end if runs else 0))
        self.tail = Memtable(first, log.epoch_at(Offset(first - 1)))
        self.wanted = NOT_WANTED
        self.oldest_keys: set[bytes] = set()
        self.grown: Callable[[], None] | None = None
        self.shrunk: Callable[[Offset, Offset], Iterator[int]] | None = None
        self._files = files
        self._seed = seed
        self._pins = 0
        self._retired: list[Run] = []

    def hash_of(self, key: bytes) -> int:
        return xxh3_64_intdigest(key, self._seed) & _HASH_MASK or 1

    def hashes_of(self, keys: Sequence[bytes]) -> list[int]:
        """Return the name of each key's queue with priority 0."""
        hashes = list(map(self.hash_of, keys))
        return hashes if self.priorities == 1 else [with_priority(name, 0) for name in hashes]

    def names_of_key(self, key: bytes) -> list[int]:
        """Return the names of a key's queues, highest priority first."""
        name = self.hash_of(key)
        return [name] if self.priorities == 1 else [with_priority(name, one) for one in range(self.priorities)][::-1]

    def name_of(self, key: bytes, priority: int) -> int:
        """Return the name of the queue that holds a key's messages of this priority."""
        name = self.hash_of(key)
        return name if self.priorities == 1 else with_priority(name, min(max(priority, 0), self.priorities - 1))

    def names_of(self, records: Sequence[DecodedRecord]) -> list[int]:
        """Return the name of each record's queue."""
        seed, highest = self._seed, self.priorities - 1
        names = [
            KEYLESS if (key := record.key) is None else xxh3_64_intdigest(key, seed) & _HASH_MASK or 1
            for record in records
        ]
        if not highest:
            return names
        return [
            with_priority(name, min(priority_of(record.headers), highest) if record.headers else 0)
            for name, record in zip(names, records, strict=True)
        ]

    def sample(self, records: Sequence[DecodedRecord]) -> None:
        """Add to ``oldest_keys`` from the first records of a batch."""
        for record in records[: SAMPLE_KEYS - len(self.oldest_keys)]:
            if record.key is not None and len(record.key) <= SAMPLE_KEY_BYTES_MAX:
                self.oldest_keys.add(bytes(record.key))

    def may_expire(self, first: int, end: int) -> bool:
        """Return False if no message from ``first`` to before ``end`` has an expiry time. The range must be covered."""
        if first >= self.tail.first:
            return self.tail.expiring
        return any((part if isinstance(part, Memtable) else part.footer).expiring for part in self._parts(first, end))

    def has_unreadable(self) -> bool:
        """Return whether the key of a stored message is unknown, because its batch is lost."""
        is_complete = self.tail.complete and all(run.footer.complete for run in self.runs)
        return not is_complete and bool(self.find(UNREADABLE, self.log.start, self.log.end, 1)[0])

    def covered_to(self, offset: int) -> Offset:
        """Return the end of the covered range that starts at ``offset``."""
        offset = max(offset, self.log.start)
        if offset < self.tail.first:
            for run in self._runs_from(offset):
                if run.first > offset:
                    break
                offset = run.end
        return Offset(offset if offset < self.tail.first else max(offset, self.tail.end))

    def awaits(self, first: int, end: int) -> bool:
        """Return whether this range is not covered yet, and have it indexed."""
        covered_to = self.covered_to(first)
        if covered_to < end:
            self.wanted = min(self.wanted, covered_to)
        return covered_to < end

    def hole_from(self, offset: int) -> tuple[Offset, Offset] | None:
        """Return the first range at or after ``offset`` that lies before the memtable and that no run covers."""
        first = self.covered_to(offset)
        if first >= self.tail.first:
            return None
        return first, next((run.first for run in self._runs_from(first)), self.tail.first)

    def find(self, key_hash: int, first: int, end: int, limit: int) -> tuple[list[int], Offset]:
        """Return up to ``limit`` offsets of a key from ``first`` to before ``end``, and where to continue.

        The search stops after the first run that has a match, so there may be more although fewer are returned.
        """
        for part in self._parts(first, end):
            if found := part.find(key_hash, first, limit):
                if found[-1] >= end:
                    return found[: bisect_right(found, end - 1)], Offset(end)
                return found, Offset(found[-1] + 1 if len(found) == limit else min(part.end, end))
        return [], Offset(max(first, end))

    def between(self, first: int, end: int) -> tuple[list[int], list[int]]:
        """Return the offsets from ``first`` to before ``end`` that hold a message, and their hashes."""
        offsets: list[int] = []
        hashes: list[int] = []
        for part in self._parts(first, end):
            more_offsets, more_hashes = part.between(first, end)
            offsets += more_offsets
            hashes += more_hashes
        return offsets, hashes

    def hash_at(self, offset: int) -> int | None:
        """Return the hash of the message at this offset, or None if the index has none."""
        return next(iter(self.between(offset, offset + 1)[1]), None)

    def _parts(self, first: int, end: int) -> Iterator[Run | Memtable]:
        if first < self.tail.first:
            for run in self._runs_from(first):
                if run.first >= end:
                    return
                yield run
        if self.tail.first < end:
            yield self.tail

    def _runs_from(self, offset: int) -> list[Run]:
        return self.runs[bisect_right(self.runs, offset, key=_end_of) :]

    # -- changes ------------------------------------------------------------------------------------------------------

    def replace(self, old: Sequence[Run], new: Sequence[Run] = ()) -> None:
        """Remove some runs and add others. The files of removed runs are deleted once nothing pins them."""
        self.runs = sorted([*[run for run in self.runs if run not in old], *new], key=_end_of)
        self._retired += old
        self._delete_retired()

    @contextmanager
    def pinned(self) -> Iterator[list[Run]]:
        """Keep the present runs readable across event loop iterations."""
        self._pins += 1
        try:
            yield self.runs
        finally:
            self._pins -= 1
            self._delete_retired()

    def _delete_retired(self) -> None:
        while self._retired and not self._pins:
            run = self._retired.pop()
            run.unsaved = None
            self._files.delete(run.name)
