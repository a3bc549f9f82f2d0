"""Reads of objects, through a cache of their own so that they never compete with reads from the disk (ADR 48).

A reader takes a part of an object in many small reads, and each miss would download it again. So a part stays cached
while it is in use, and further parts wait for their turn. An object that fails has a backoff of its own.

Invariants: the cache and the downloads together hold at most the bytes of CACHED_OBJECTS full objects, or one larger
part. Downloads that hang have half as much again. A read fails with "record-lost" only if an operator has declared the
object lost.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import NamedTuple, Protocol

from corgi.base.batches.objects import ObjectStore, is_object
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.base.ports import Clock
from corgi.base.wake import NO_WAKE
from corgi.broker.paxos_groups.object_downloads import Arrival, Download, Fault, Harm
from corgi.broker.paxos_groups.object_parts import Head, PartKey, block_number, head_size, object_of

CACHED_OBJECTS = 7
HEADS_MAX = 256
DOWNLOADS_MAX = 16
SLOW_S = 1.0  # after which a download makes way for others
SLOW_DOWNLOADS_MAX = 32
RETRIES_MAX = 4  # downloads of objects that have failed before
AHEAD_OBJECTS = 3  # for each reader
IDLE_S = 0.5  # a part that nobody has read for this long may be evicted,
PINNED_S = 5.0  # and so may one that was cached for this long, so that slow readers take turns with others
UNWANTED_S = 30.0  # after this much more time, it may also be evicted for a part that is read ahead
KEPT_S = 120.0  # after that, its memory is freed in any case
BACKOFF_S = 0.5
BACKOFF_MAX_S = 8.0
WAITERS_MAX = 1_000  # for one part

Done = Callable[[bytes | CorgiError], None]


class Catalog(Protocol):
    """What the Paxos groups know about their objects."""

    def place_of(self, group: GroupId, slot: Slot) -> tuple[ObjectStore, str]:
        """Return the store and the name of an object."""
        ...

    def is_declared_lost(self, group: GroupId, slot: Slot) -> bool: ...

    def found_harm(self, group: GroupId, fault: Fault) -> None:
        """Report an object that is missing or damaged, and was not known to be."""
        ...


class Trouble(NamedTuple):
    """The latest failure of an object. Damage in one ``part`` does not keep the others from being read."""

    fault: Fault
    part: Slot
    backoff_s: float
    retry_at: float

    def concerns(self, part: Slot) -> bool:
        return self.fault.harm is not Harm.DAMAGED or part in (self.part, object_of(self.part))


class _Cached:
    __slots__ = ("content", "evictable_at", "pinned_until")

    def __init__(self, content: bytes, now: float) -> None:
        self.content = content
        self.pinned_until = now + PINNED_S
        self.evictable_at = now + IDLE_S


class ObjectCache:
    """Objects and their parts (``object_parts``). ``object_bytes`` is the size of a full object.

    Attributes:
        troubles: The objects that failed when they were last read or verified.
        queued: The downloads that wait for their turn.
    """

    def __init__(self, catalog: Catalog, clock: Clock, object_bytes: int) -> None:
        self.troubles: dict[PartKey, Trouble] = {}
        self.downloads = self.downloaded_bytes = 0
        self.bytes_max = CACHED_OBJECTS * object_bytes
        self._catalog = catalog
        self._clock = clock
        self._object_bytes = object_bytes
        self.wake = NO_WAKE
        self._cached: dict[PartKey, _Cached] = {}
        self._heads: OrderedDict[PartKey, Head] = OrderedDict()
        self._used_bytes = 0  # of the cached parts and the running downloads
        self.queued: list[Download] = []  # in the order of their turns
        self._running: dict[Download, float] = {}  # with the time at which each becomes slow
        self._slow: list[Download] = []
        self._waiters: dict[PartKey, list[Done]] = {}  # for each part of a queued or running download
        self._free_at = 0.0

    @property
    def size(self) -> int:
        entries: list[_Cached | Head] = [*self._cached.values(), *self._heads.values()]
        return sum([len(one.content) for one in entries])

    @property
    def waiting(self) -> int:
        """The number of objects that readers wait for."""
        return len({(group, object_of(part)) for (group, part), waiters in self._waiters.items() if waiters})

    def read(self, group: GroupId, part: Slot, done: Done) -> Buffer | CorgiError | None:
        """Return a part if it is cached, or an error. Otherwise return None, and call ``done`` after one attempt.

        That fails with "object-unavailable", and may be repeated at once. A block needs its head to be cached.
        """
        key = group, part
        now = self._clock.now()
        self.wake()
        if (cached := self._cached.get(key)) is not None:
            cached.evictable_at = min(now + IDLE_S, cached.pinned_until)
            return cached.content
        if now < self._retry_at(group, part):
            error = self._error(group, object_of(part))
            if error.code == "record-lost":
                return error
        if key not in self._waiters:
            self.queued.append(self._download_of(group, part))
        waiters = self._waiters.setdefault(key, [])
        if len(waiters) >= WAITERS_MAX:
            return CorgiError("overloaded", "too many requests wait for the object store")
        waiters.append(done)
        self.advance(now)
        return None

    def head(self, group: GroupId, slot: Slot) -> Head | None:
        head = self._heads.get((group, slot))
        if head is not None:
            self._heads.move_to_end((group, slot))
        return head

    def has(self, group: GroupId, part: Slot) -> bool:
        """Return whether a part is cached, or will be downloaded."""
        return (group, part) in self._cached or (group, part) in self._waiters

    def is_failing(self, group: GroupId, slot: Slot) -> bool:
        return (group, slot) in self.troubles

    def is_declared_lost(self, group: GroupId, slot: Slot) -> bool:
        return self._catalog.is_declared_lost(group, slot)

    def ahead(self, group: GroupId, slots: Iterable[Slot]) -> None:
        """Download the first few of these objects ahead."""
        for slot in filter(is_object, islice(slots, AHEAD_OBJECTS)):
            self.download_ahead(Download(group, slot, self._object_bytes))

    def download_ahead(self, download: Download) -> None:
        """Start a download that nobody waits for, unless that takes something away from other readers."""
        group = download.group
        now = self._clock.now()
        if self.has(group, download.parts[0]) or self.is_failing(group, download.slot):
            return
        if not self._due(now) and self._make_space(download.size, now - UNWANTED_S):
            self._waiters.update({(group, part): [] for part in download.parts})
            self._start(download)

    def passed(self, group: GroupId, part: Slot) -> None:
        """Note that a reader has reached the end of a part."""
        self.wake()
        if (cached := self._cached.get((group, part))) is not None:
            now = self._clock.now()
            cached.evictable_at = now - UNWANTED_S
            self.advance(now)

    def dropped(self, group: GroupId, slot: Slot) -> None:
        """Note that no index refers to an object any more."""
        self.troubles.pop((group, slot), None)
        self.wake()
        for download in (*self.queued, *self._running, *self._slow):
            download.obsolete |= (download.group, download.slot) == (group, slot)
        self.passed(group, slot)

    def failed(self, group: GroupId, part: Slot, fault: Fault) -> None:
        """Record that an object could not be read or verified."""
        key = group, object_of(part)
        before = self.troubles.get(key)
        backoff_s = BACKOFF_S if before is None else min(2 * before.backoff_s, BACKOFF_MAX_S)
        self.troubles[key] = Trouble(fault, part, backoff_s, self._clock.now() + backoff_s)
        if fault.harm is not Harm.UNREADABLE and (before is None or before.fault.harm is not fault.harm):
            self._catalog.found_harm(group, fault)

    def advance(self, now: float) -> None:
        """Start the downloads that readers wait for, and free the memory of parts that nobody reads."""
        for download, slow_at in list(self._running.items()):
            if now >= slow_at and self._may_wait_aside(download):
                self._release(download)
                self._slow.append(download)
        while (due := self._due(now)) and self._make_space(due[0].size, now):
            download = due[0]
            self.queued.remove(download)
            self._start(download)
        if self._cached and now >= self._free_at:
            self._free_at = now + PINNED_S
            for key in [key for key, cached in self._cached.items() if now > cached.pinned_until + KEPT_S]:
                self._evict(key)

    def next_deadline(self) -> float | None:
        now = self._clock.now()
        if not (due := self._due(now)):
            times = [self._retry_at(download.group, download.parts[0]) for download in self.queued]
            return min([at for at in times if at > now], default=None)
        times = [slow_at for download, slow_at in self._running.items() if self._may_wait_aside(download)]
        if len(self._running) < DOWNLOADS_MAX:
            times += [now] if self._fits(due[0].size) else [cached.evictable_at for cached in self._cached.values()]
        return min(times, default=None)

    def _may_wait_aside(self, download: Download) -> bool:
        size = download.size + sum([slow.size for slow in self._slow])
        return len(self._slow) < SLOW_DOWNLOADS_MAX and size <= self.bytes_max / 2

    def _release(self, download: Download) -> None:
        del self._running[download]
        self._used_bytes -= download.size

    def _retry_at(self, group: GroupId, part: Slot) -> float:
        trouble = self.troubles.get((group, object_of(part)))
        return trouble.retry_at if trouble is not None and trouble.concerns(part) else 0.0

    def _due(self, now: float) -> list[Download]:
        """Return the queued downloads that may start. Objects that have failed take only a few of the turns."""
        if not self.troubles:
            return self.queued
        retries = sum([self.is_failing(one.group, one.slot) for one in (*self._running, *self._slow)])
        due = [one for one in self.queued if now >= self._retry_at(one.group, one.parts[0])]
        return [one for one in due if retries < RETRIES_MAX or not self.is_failing(one.group, one.slot)]

    def _download_of(self, group: GroupId, part: Slot) -> Download:
        if (number := block_number(part)) is None:
            return Download(group, part, 0 if head_size(part) else self._object_bytes)  # heads have their own limit
        slot = object_of(part)
        return Download.of_blocks(group, slot, self._heads[group, slot], range(number, number + 1))

    def _fits(self, size: int) -> bool:
        return not self._used_bytes or self._used_bytes + size <= self.bytes_max

    def _make_space(self, size: int, evictable_by: float) -> bool:
        """Return whether a download may start, after evicting parts as far as that is necessary and allowed."""
        if len(self._running) >= DOWNLOADS_MAX:
            return False
        while not self._fits(size):
            oldest = min(self._cached, key=lambda key: self._cached[key].evictable_at, default=None)
            if oldest is None or self._cached[oldest].evictable_at > evictable_by:
                return False
            self._evict(oldest)
        return True

    def _evict(self, key: PartKey) -> None:
        self._used_bytes -= len(self._cached.pop(key).content)

    def _start(self, download: Download) -> None:
        self._running[download] = self._clock.now() + SLOW_S
        self._used_bytes += download.size
        store, name = self._catalog.place_of(download.group, download.slot)
        self.downloads += download.start(store, name, partial(self._arrived, download))

    def _arrived(self, download: Download, arrival: Arrival) -> None:
        self.wake()
        if download in self._running:
            self._release(download)
        else:
            self._slow.remove(download)
        self.downloaded_bytes += download.received
        waiters = {part: self._waiters.pop((download.group, part)) for part in download.parts}
        results = self._take(download, arrival)
        for part, calls in waiters.items():
            for done in calls:
                done(results[part])
        self.advance(self._clock.now())

    def _take(self, download: Download, arrival: Arrival) -> dict[Slot, bytes] | dict[Slot, CorgiError]:
        """Keep what has arrived, and return the result for each part."""
        group = download.group
        key = group, download.slot
        if isinstance(arrival, Fault):
            if download.obsolete:
                return dict.fromkeys(download.parts, CorgiError("offset-out-of-range", "the messages were deleted"))
            self.failed(group, download.parts[0], arrival)
            return dict.fromkeys(download.parts, self._error(*key))
        if key in self.troubles and any(map(self.troubles[key].concerns, download.parts)):
            del self.troubles[key]
        if isinstance(arrival, Head):
            self._heads[key] = arrival
            if len(self._heads) > HEADS_MAX:
                self._heads.popitem(last=False)
            return {download.parts[0]: arrival.content}
        for part, content in arrival.items():
            self._cached[group, part] = _Cached(content, self._clock.now())
            self._used_bytes += len(content)
        return arrival

    def _error(self, group: GroupId, slot: Slot) -> CorgiError:
        fault = self.troubles[group, slot].fault
        if fault.harm is not Harm.UNREADABLE and self.is_declared_lost(group, slot):
            return CorgiError("record-lost", f"{fault.text}, and an operator has declared it lost")
        return CorgiError("object-unavailable", f"{fault.text}; see corgi store status")
