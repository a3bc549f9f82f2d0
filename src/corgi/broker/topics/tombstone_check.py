"""The step of a compaction pass that decides which expired tombstones of a table with several partitions may go.

A tombstone must stay while another partition holds its key, or a read by key would return the deleted value again
(ADR 102). The keys are checked in portions, so only those that must stay take memory.
"""

from collections.abc import Callable, Container, Sequence
from typing import override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.base.records import iter_batch
from corgi.core.state.partitions.compaction import KEY_OVERHEAD_BYTES

PORTION_BYTES = 256 * KIB

FindShadowed = Callable[[Sequence[bytes], Callable[[set[bytes] | None], None]], None]


class TombstoneCheck(Container[bytes]):
    """Contains the keys whose tombstones must stay. If they exceed ``bytes_max``, it contains all keys."""

    def __init__(self, find: FindShadowed, bytes_max: int) -> None:
        self._find = find
        self._bytes_left = bytes_max
        self._kept: set[bytes] = set()
        self._unchecked: list[bytes] = []
        self._unchecked_bytes = 0

    @override
    def __contains__(self, key: object) -> bool:
        return self._bytes_left < 0 or key in self._kept

    @property
    def has_unchecked(self) -> bool:
        return bool(self._unchecked)

    @property
    def is_portion_full(self) -> bool:
        return self._unchecked_bytes >= PORTION_BYTES

    def add(self, batch: Buffer) -> None:
        """Note the keys of a batch's tombstones."""
        try:
            keys = [one.key for one in iter_batch(batch) if one.value is None and one.key is not None]
        except CorgiError:  # compaction leaves such a batch alone
            return
        if self._bytes_left >= 0:
            self._unchecked += keys
            self._unchecked_bytes += _size_of(keys)

    def check(self, done: Callable[[bool], None]) -> None:
        """Check the noted keys, and call ``done`` with whether all partitions could answer."""
        keys, self._unchecked, self._unchecked_bytes = self._unchecked, [], 0

        def found(shadowed: set[bytes] | None) -> None:
            self._kept |= shadowed or set()
            self._bytes_left -= _size_of(list(shadowed or ()))
            done(shadowed is not None)

        self._find(keys, found)


def _size_of(keys: Sequence[bytes]) -> int:
    return sum(map(len, keys)) + KEY_OVERHEAD_BYTES * len(keys)
