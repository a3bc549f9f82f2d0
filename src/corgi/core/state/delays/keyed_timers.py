"""The index that finds the timers with one name, whatever the keys of their messages.

An entry is a digest of the timer's name and partition, followed by that of its message's key. The index is derived,
and no part of a snapshot.
"""

from collections.abc import Iterator
from hashlib import blake2b

from corgi.base.jobs.origin_headers import KEY_DIGEST_BYTES, KEY_MARK, KEY_SUFFIX_BYTES, named_timer_id, without_key
from corgi.core.state.delays.timer_order import ENTRY_BYTES, TimerOrder

PARTITION_BYTES = 2  # at the end of a named timer's key (``timer_keys``)
KEYED_BYTES_MIN = len(named_timer_id(0, b"")) + 1 + KEY_SUFFIX_BYTES + PARTITION_BYTES
_NAME_DIGEST_BYTES = ENTRY_BYTES - KEY_DIGEST_BYTES


class KeyedTimers:
    """A set of timers' keys. It ignores those whose names apply to no message's key."""

    __slots__ = ("_entries",)

    def __init__(self) -> None:
        self._entries = TimerOrder()

    def add(self, key: bytes) -> None:
        if (entry := _entry(key)) and entry not in self._entries:
            self._entries.add(entry)

    def discard(self, key: bytes) -> None:
        if entry := _entry(key):
            self._entries.discard(entry)

    def candidates(self, plain: bytes) -> Iterator[bytes]:
        """Yield at least all keys for which ``plain_key`` is ``plain``. The set may change in between."""
        start = prefix = _name_digest(plain)
        while entries := [entry for entry in self._entries.starting_at(start) if entry.startswith(prefix)]:
            for entry in entries:
                yield plain[:-PARTITION_BYTES] + KEY_MARK + entry[_NAME_DIGEST_BYTES:] + plain[-PARTITION_BYTES:]
            start = entries[-1] + b"\0"


def plain_key(key: bytes) -> bytes:
    """Return the key that a partition's named timer would have if its message had no key."""
    return without_key(key[:-PARTITION_BYTES]) + key[-PARTITION_BYTES:]


def _entry(key: bytes) -> bytes:
    plain = plain_key(key)
    return b"" if plain == key else _name_digest(plain) + key[-PARTITION_BYTES - KEY_DIGEST_BYTES : -PARTITION_BYTES]


def _name_digest(plain: bytes) -> bytes:
    return blake2b(plain, digest_size=_NAME_DIGEST_BYTES).digest()
