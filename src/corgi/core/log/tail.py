"""Cache of recent values, which lets followers and consumers at the end of a log avoid disk reads.

Each node has one cache for all groups, bounded in bytes, with FIFO eviction. Evicted values are read from the log.
"""

from collections import OrderedDict

from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import MIB, TAIL_BYTES_MAX

ENTRY_BYTES = 300  # overhead per entry: the key, the table slot and the object
SHRINK_BYTES = 8 * MIB  # evicted at once
SHRUNK_BYTES_MIN = 2 * MIB


class TailCache:
    """A FIFO cache from (group, slot) to value."""

    __slots__ = ("_bytes", "_bytes_max", "_configured_bytes", "_values")

    def __init__(self, bytes_max: int = TAIL_BYTES_MAX) -> None:
        self._values: OrderedDict[tuple[GroupId, Slot], Buffer] = OrderedDict()
        self._bytes = 0
        self._bytes_max = self._configured_bytes = bytes_max

    def put(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        """Insert ``value`` as the newest entry, replacing any for that slot. Oversized values are not cached."""
        if (group, slot) in self._values:
            self.discard(group, slot)
        size = len(value) + ENTRY_BYTES
        if size > self._bytes_max:
            return
        self._values[group, slot] = value
        self._bytes += size
        while self._bytes > self._bytes_max:
            _, oldest = self._values.popitem(last=False)
            self._bytes -= len(oldest) + ENTRY_BYTES

    def shrink(self) -> None:
        """Evict some of the oldest values, and keep the smaller capacity until ``restore``."""
        self._bytes_max = min(self._bytes_max, max(self._bytes - SHRINK_BYTES, SHRUNK_BYTES_MIN))
        while self._bytes > self._bytes_max:
            self.discard(*next(iter(self._values)))

    def restore(self) -> None:
        """Return to the configured capacity."""
        self._bytes_max = self._configured_bytes

    def get(self, group: GroupId, slot: Slot) -> Buffer | None:
        return self._values.get((group, slot))

    def discard(self, group: GroupId, slot: Slot) -> None:
        """Remove a value if it is cached."""
        value = self._values.pop((group, slot), None)
        if value is not None:
            self._bytes -= len(value) + ENTRY_BYTES

    def drop(self, group: GroupId) -> None:
        """Remove all values of a group."""
        for key in [key for key in self._values if key[0] == group]:
            self.discard(*key)

    def __len__(self) -> int:
        return len(self._values)

    @property
    def cached_bytes(self) -> int:
        """The size of all cached values, including overhead."""
        return self._bytes
