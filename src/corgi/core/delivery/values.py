"""Provides values to readers, immediately from memory or the page cache, or through bounded disk reads.

Up to CACHED_TURN_BYTES per iteration are read from the page cache at once, so a fetch is answered in one pass.

Concurrent requests for a value share one disk read. COLD_BYTES_MAX bounds the values that are being read or have not
yet been taken by their readers; further readers wait in FIFO order. Values then stay in a small cache for the next
reader, or for the same reader with new credit. For a reader in a backlog of small values, up to AHEAD_BYTES are read
ahead into that cache. Objects have a cache and limits of their own, so a slow store delays no other read.

Invariant: memory use is at most COLD_BYTES_MAX, plus one value per tail reader, plus COLD_CACHE_BYTES.
"""

from collections import OrderedDict
from collections.abc import Iterable
from functools import partial
from typing import Protocol

from corgi.base.batches.objects import FIRST_OBJECT
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, Slot
from corgi.base.wake import NO_WAKE
from corgi.core.delivery.limits import (
    AHEAD_BYTES,
    AHEAD_TOTAL_BYTES,
    CACHED_READ_BYTES,
    CACHED_TURN_BYTES,
    COLD_BYTES_MAX,
    COLD_CACHE_BYTES,
    COLD_CACHE_VALUES,
)
from corgi.core.delivery.ports import AppliedLog, BatchEntry, ObjectParts, ReadCachedValue, ReadValue, ValueLength

_Key = tuple[GroupId, Slot]


class Waiter(Protocol):
    def value_ready(self) -> None:
        """Signal that ``Values.get`` should be retried."""
        ...


class _Read:
    """A disk read that is pending, or not yet taken by all its waiters. Insertion order keeps runs deterministic."""

    __slots__ = ("result", "size", "waiters")

    def __init__(self, size: int) -> None:
        self.size = size
        self.result: bytes | CorgiError | None = None
        self.waiters: dict[Waiter, bool] = {}  # True if the value is held until that waiter retries


class Values:
    """Shared by a node's readers. ``cold_reads`` counts disk reads, and ``cold_hits`` cache hits."""

    __slots__ = (
        "_cache",
        "_cache_bytes",
        "_cached_allowance",
        "_length",
        "_object_waiters",
        "_objects",
        "_queue",
        "_read",
        "_read_cached",
        "_reading_bytes",
        "_reads",
        "cold_hits",
        "cold_reads",
        "on_work",
    )

    def __init__(
        self,
        read: ReadValue,
        length: ValueLength,
        read_cached: ReadCachedValue = lambda _group, _slot: None,
        objects: ObjectParts | None = None,
    ) -> None:
        self._objects = objects
        self._object_waiters: dict[_Key, dict[Waiter, None]] = {}
        self._read = read
        self._read_cached = read_cached
        self._cached_allowance = CACHED_TURN_BYTES
        self._length = length
        self._reads: dict[_Key, _Read] = {}
        self._reading_bytes = 0
        self._queue: dict[Waiter, None] = {}
        self._cache: OrderedDict[_Key, Buffer] = OrderedDict()
        self._cache_bytes = 0
        self.cold_reads = 0
        self.cold_hits = 0
        self.on_work = NO_WAKE  # ``admit`` must be called

    def get(
        self, group: GroupId, slot: Slot, waiter: Waiter, *, urgent: bool, pinned: bool = True
    ) -> Buffer | CorgiError | None:
        """Return the value or an error. Return None if the caller must retry after ``waiter.value_ready``.

        ``urgent`` readers are at the tail, where values are in memory, and do not queue behind disk reads. With
        ``pinned``, the value is kept until the waiter retries or is forgotten. A waiter that might do neither passes
        False, and usually finds the value in the cache.
        """
        key = (group, slot)
        if slot >= FIRST_OBJECT:
            return self._get_object(key, waiter)
        if self._reads or self._cache:
            read = self._reads.get(key)
            if read is not None:
                return self._take(key, read, waiter, pinned=pinned)
            cached = self._cache.get(key)
            if cached is not None:
                self._cache.move_to_end(key)
                self.cold_hits += 1
                return cached
            if not urgent and self._reading_bytes >= COLD_BYTES_MAX:
                self._queue[waiter] = None
                return None
        if not urgent and self._cached_allowance > 0 and (found := self._read_cached(group, slot)) is not None:
            self._cached_allowance -= len(found) + CACHED_READ_BYTES
            self.on_work()
            self.cold_reads += 1
            self._keep(key, found)
            return found
        value = self._read(group, slot, partial(self._arrived, key))
        if value is None:
            self._started(key).waiters[waiter] = pinned
        return value

    def ahead(self, group: GroupId, slots: Iterable[Slot]) -> None:
        """Read these values ahead into the cache, within the limits, once the previous read-ahead is consumed."""
        room = min(AHEAD_BYTES, AHEAD_TOTAL_BYTES - self._reading_bytes)
        for slot in slots:
            if slot >= FIRST_OBJECT:
                return
            key = (group, slot)
            room -= self._length(group, slot)
            if room < 0 or key in self._reads or key in self._cache:
                return
            if self._read(group, slot, partial(self._arrived, key)) is not None:
                return  # this and all later values are in memory
            self._started(key)

    def part_of[E: BatchEntry](
        self, group: GroupId, log: AppliedLog, entry: E, offset: Offset, time_ms: int | None = None
    ) -> E:
        """Return the entry to ``get``: for an object the part that ``ObjectParts`` selects, and else the same entry."""
        if entry.slot < FIRST_OBJECT or self._objects is None:
            return entry
        return self._objects.part_of(group, log, entry, offset, time_ms)

    def is_failing(self, group: GroupId, slot: Slot) -> bool:
        """Return whether this is an object that could not be read. Its readers wait while it is tried again."""
        return self._objects is not None and self._objects.is_failing(group, slot)

    def _get_object(self, key: _Key, waiter: Waiter) -> Buffer | CorgiError | None:
        if key not in self._object_waiters:
            value = self._read(*key, partial(self._object_arrived, key))
            if value is not None:
                return value
        self._object_waiters.setdefault(key, {})[waiter] = None
        return None

    def _object_arrived(self, key: _Key, _result: bytes | CorgiError) -> None:
        for waiter in self._object_waiters.pop(key):
            waiter.value_ready()

    def admit(self) -> None:
        """Renew the page cache allowance and wake a queued reader, at the end of an iteration."""
        self._cached_allowance = CACHED_TURN_BYTES
        if self._queue:
            self._wake_next()

    @property
    def can_admit(self) -> bool:
        """Whether a reader is queued although there is capacity. The reader before it may never retry."""
        return bool(self._queue) and self._reading_bytes < COLD_BYTES_MAX

    def _wake_next(self) -> None:
        """Wake the longest-queued reader if there is capacity."""
        if self.can_admit:
            self.on_work()
            waiter = next(iter(self._queue))
            del self._queue[waiter]
            waiter.value_ready()

    def forget(self, waiter: Waiter) -> None:
        """Release everything held for a waiter that has ended or been parked."""
        self._queue.pop(waiter, None)
        for waiters in self._object_waiters.values():
            waiters.pop(waiter, None)
        for key, read in list(self._reads.items()):
            if waiter in read.waiters:
                del read.waiters[waiter]
                if read.result is not None and not read.waiters:
                    self._retire(key, read, read.result)

    @property
    def cached_bytes(self) -> int:
        """Bytes of values that are cached, held or being read."""
        return self._cache_bytes + self._reading_bytes

    def _started(self, key: _Key) -> _Read:
        self._reads[key] = read = _Read(self._length(*key))
        self._reading_bytes += read.size
        self.cold_reads += 1
        return read

    def _take(self, key: _Key, read: _Read, waiter: Waiter, *, pinned: bool) -> bytes | CorgiError | None:
        result = read.result
        if result is None:
            read.waiters[waiter] = pinned
            return None
        read.waiters.pop(waiter, None)
        if not any(read.waiters.values()):
            self._retire(key, read, result)
        return result

    def _arrived(self, key: _Key, result: bytes | CorgiError) -> None:
        read = self._reads[key]
        read.result = result
        waiters = list(read.waiters)
        if isinstance(result, CorgiError):  # an error is kept until a waiter takes it, and uses no capacity
            self._reading_bytes -= read.size
            read.size = 0
        if not any(read.waiters.values()) and (isinstance(result, bytes) or not waiters):
            self._retire(key, read, result)
        for waiter in waiters:
            waiter.value_ready()

    def _retire(self, key: _Key, read: _Read, result: bytes | CorgiError) -> None:
        """Finish a read that all waiters have taken: release its capacity and cache the value."""
        del self._reads[key]
        self._reading_bytes -= read.size
        if isinstance(result, bytes):
            self._keep(key, result)
        self._wake_next()

    def _keep(self, key: _Key, value: Buffer) -> None:
        self._cache[key] = value
        self._cache_bytes += len(value)
        while self._cache_bytes > COLD_CACHE_BYTES or len(self._cache) > COLD_CACHE_VALUES:
            _, oldest = self._cache.popitem(last=False)
            self._cache_bytes -= len(oldest)
