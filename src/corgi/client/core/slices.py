"""Maps records to slices, which let several consumers share a partition by key.

Slices use different hash bits than the partitioner, so one partition's keys spread over all slices.
"""

from corgi.base.topics.murmur2 import CACHED_KEY_BYTES_MAX, CACHED_KEYS_MAX, slice_of

SLICES_MAX = 256
SLICES_SHARED = 16  # default for a group that shares partitions by key


class KeyedSlices(dict[bytes, int]):
    """A mapping from key to slice that caches recently used keys."""

    __slots__ = ("_key_bytes", "count")

    def __init__(self, count: int) -> None:
        super().__init__()
        self.count = count
        self._key_bytes = 0

    def __missing__(self, key: bytes) -> int:
        self._key_bytes += len(key)
        if len(self) >= CACHED_KEYS_MAX or self._key_bytes > CACHED_KEY_BYTES_MAX:
            self.clear()
            self._key_bytes = len(key)
        found = self[key] = slice_of(key, 0, self.count)
        return found
