"""Reads of objects, through a cache of their own so that they never compete with reads from the disk (ADR 47).

A reader takes an object in many small parts, and each miss would download all of it again. So an object stays cached
while it is in use, and further objects wait for their turn. While the store fails, reads wait and are retried.

Invariant: the cache and the downloads together hold at most CACHED_OBJECTS objects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice

from corgi.base.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.base.objects import ObjectStore, is_intact, is_object
from corgi.base.ports import Clock

CACHED_OBJECTS = 8
DOWNLOADS_MAX = 4
AHEAD_OBJECTS = 3  # for each reader
IDLE_S = 0.5  # an object that nobody has read for this long may be evicted,
HELD_S = 5.0  # and so may one that was cached for this long, so that slow readers take turns with others
KEPT_S = 60.0  # after that, its memory is freed in any case
RETRY_S = 1.0
LOST_S = 10.0  # how long a missing or damaged object is reported without asking the store again
WAITERS_MAX = 1_000  # for one object

Done = Callable[[bytes | CorgiError], None]
_Key = tuple[GroupId, Slot]


class _Cached:
    __slots__ = ("content", "evictable_at", "held_until")

    def __init__(self, content: bytes, now: float) -> None:
        self.content = content
        self.held_until = now + HELD_S
        self.evictable_at = now + IDLE_S


class ObjectCache:
    """``name_of`` returns an object's name, and ``on_lost`` receives an object that is missing or damaged.

    Attributes:
        problem: Why the latest download failed, or "".
        lost: The objects that were missing or damaged when they were last read.
    """

    def __init__(
        self,
        store: ObjectStore | None,
        clock: Clock,
        name_of: Callable[[GroupId, Slot], str],
        on_lost: Callable[[GroupId, str], None],
    ) -> None:
        self.problem = ""
        self.lost: dict[_Key, tuple[CorgiError, float]] = {}
        self.downloads = self.downloaded_bytes = 0
        self._store = store
        self._clock = clock
        self._name_of = name_of
        self._on_lost = on_lost
        self._cached: dict[_Key, _Cached] = {}
        self._wanted: dict[_Key, list[Done]] = {}  # in the order of their turns
        self._downloading: dict[_Key, list[Done]] = {}
        self._dropped: set[_Key] = set()  # among those two
        self._retry_at = 0.0

    @property
    def size(self) -> int:
        return sum([len(cached.content) for cached in self._cached.values()])

    @property
    def waiting(self) -> int:
        """The number of objects that readers wait for."""
        return len(self._wanted) + sum(map(bool, self._downloading.values()))

    def read(self, group: GroupId, slot: Slot, done: Done) -> Buffer | CorgiError | None:
        """Return the object or "record-lost". Otherwise return None, and call ``done`` later."""
        key, now = (group, slot), self._clock.now()
        if (cached := self._cached.get(key)) is not None:
            cached.evictable_at = min(now + IDLE_S, cached.held_until)
            return cached.content
        if key in self.lost and now < self.lost[key][1]:
            return self.lost[key][0]
        waiters = self._downloading[key] if key in self._downloading else self._wanted.setdefault(key, [])
        if len(waiters) >= WAITERS_MAX:
            return CorgiError("overloaded", "too many requests wait for the object store")
        waiters.append(done)
        self.advance(now)
        return None

    def ahead(self, group: GroupId, slots: Iterable[Slot]) -> None:
        """Download the first few of these objects, as far as that takes nothing away from other readers."""
        now = self._clock.now()
        for slot in filter(is_object, islice(slots, AHEAD_OBJECTS)):
            key = group, slot
            if key in self._cached or key in self._downloading or key in self.lost:
                continue
            if self._wanted or not self._make_space(now, passed_only=True):
                return
            self._download(key, [])

    def passed(self, group: GroupId, slot: Slot) -> None:
        """Note that a reader has reached the end of an object."""
        if (cached := self._cached.get((group, slot))) is not None:
            cached.evictable_at = 0.0
            self.advance(self._clock.now())

    def dropped(self, group: GroupId, slot: Slot) -> None:
        """Note that no index refers to an object any more, so that it is no loss if a download does not find it."""
        key = group, slot
        self.lost.pop(key, None)
        if key in self._downloading or key in self._wanted:
            self._dropped.add(key)
        self.passed(group, slot)

    def advance(self, now: float) -> None:
        """Start the downloads that readers wait for, and free the memory of objects that nobody reads."""
        while self._wanted and self._make_space(now):
            key = next(iter(self._wanted))
            self._download(key, self._wanted.pop(key))
        for key in [key for key, cached in self._cached.items() if now > cached.held_until + KEPT_S]:
            del self._cached[key]

    def next_deadline(self) -> float | None:
        if not self._wanted or self._store is None or len(self._downloading) >= DOWNLOADS_MAX:
            return None
        is_full = len(self._cached) + len(self._downloading) >= CACHED_OBJECTS
        if is_full and not self._cached:
            return None
        return max(self._retry_at, min([one.evictable_at for one in self._cached.values()]) if is_full else 0.0)

    def _make_space(self, now: float, *, passed_only: bool = False) -> bool:
        """Return whether a download may start, after evicting an object if that is necessary and allowed."""
        if self._store is None:
            self.problem = "this node has no object_store setting"
            return False
        if now < self._retry_at or len(self._downloading) >= DOWNLOADS_MAX:
            return False
        if len(self._cached) + len(self._downloading) < CACHED_OBJECTS:
            return True
        oldest = min(self._cached, key=lambda key: self._cached[key].evictable_at, default=None)
        # An object that was downloaded ahead has to wait longer for its reader than one that is in use.
        if oldest is None or self._cached[oldest].evictable_at > now - passed_only * HELD_S:
            return False
        del self._cached[oldest]
        return True

    def _download(self, key: _Key, waiters: list[Done]) -> None:
        assert self._store is not None
        self._downloading[key] = waiters
        self.downloads += 1
        name = self._name_of(*key)
        self._store.get(name, partial(self._arrived, key, name))

    def _arrived(self, key: _Key, name: str, content: bytes | CorgiError | None) -> None:
        waiters, now = self._downloading.pop(key), self._clock.now()
        if isinstance(content, CorgiError):
            self.problem, self._retry_at = content.message, now + RETRY_S
            if waiters:
                self._wanted[key] = waiters
            else:
                self._dropped.discard(key)
            return
        self.problem = ""
        result: bytes | CorgiError
        if content is not None and is_intact(content, *key):
            result = content
            self.downloaded_bytes += len(content)
            self.lost.pop(key, None)
            self._cached[key] = _Cached(content, now)
        elif key in self._dropped:
            result = CorgiError("offset-out-of-range", f"the object {name} has been deleted")
        else:
            result = CorgiError("record-lost", f"the object {name} is {'missing' if content is None else 'damaged'}")
            if key not in self.lost:
                self._on_lost(key[0], result.message)
            self.lost[key] = result, now + LOST_S
        self._dropped.discard(key)
        for done in waiters:
            done(result)
        self.advance(now)
