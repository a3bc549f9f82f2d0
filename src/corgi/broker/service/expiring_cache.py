"""A cache with expiry for facts about Paxos groups hosted elsewhere, whose changes this node does not see."""

from collections import OrderedDict
from collections.abc import Callable

from corgi.base.ports import Clock

ENTRIES_MAX = 10_000


class ExpiringCache[K, V]:
    """Keeps the last ENTRIES_MAX entries, each for ``life_s``."""

    __slots__ = ("_clock", "_entries", "_life_s")

    def __init__(self, clock: Clock, life_s: float) -> None:
        self._clock = clock
        self._life_s = life_s
        self._entries: OrderedDict[K, tuple[float, V]] = OrderedDict()

    def get(self, key: K) -> V | None:
        entry = self._entries.get(key)
        if entry is None:
            return None
        expires_at, value = entry
        return value if self._clock.now() < expires_at else None

    def put(self, key: K, value: V) -> None:
        self._entries[key] = self._clock.now() + self._life_s, value
        self._entries.move_to_end(key)
        if len(self._entries) > ENTRIES_MAX:
            self._entries.popitem(last=False)

    def forget(self, key: K) -> None:
        self._entries.pop(key, None)

    def forget_all(self, is_obsolete: Callable[[K], bool]) -> None:
        for key in list(filter(is_obsolete, self._entries)):
            del self._entries[key]
