"""A cache of the entries of large journals without their values, from which a leader answers ``ReadFlow``.

A status thus need not read the values that are stored with the entries. The workers' updates fill the cache.

Invariant: an entry never changes within one life of its flow and one ballot, and a key names both.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from corgi.base.jobs.flows import Entry, EntryKind
from corgi.base.limits import KIB, MIB
from corgi.broker.queues.flows.journals import READ_BYTES, ROUND_WEIGHT, Journals
from corgi.broker.queues.flows.records import Head

CACHE_BYTES = 8 * MIB  # of one node
ENTRY_BYTES = 300  # besides its value and its texts
LARGE_ENTRIES = 32  # a journal with fewer entries and fewer bytes is quickly read from its log
LARGE_BYTES = 64 * KIB
_WITH_PUBLIC_VALUES = (EntryKind.CALL, EntryKind.SUBMITTED)  # but the digest of a call's arguments is private


@dataclass(slots=True)
class _Outline:
    entries: dict[int, Entry] = field(default_factory=dict)  # by position, with gaps
    size: int = ENTRY_BYTES


def is_large(head: Head) -> bool:
    return head.count >= LARGE_ENTRIES or head.size >= LARGE_BYTES


class Outlines:
    """See the module."""

    def __init__(self) -> None:
        self._outlines: dict[object, _Outline] = {}  # the most recently used comes last
        self._size = 0

    def add(self, journals: Journals, token: bytes, head: Head, first: int, entries: Iterable[Entry]) -> None:
        """Keep the public parts of stored entries, which begin at the position ``first``."""
        key = _key_of(journals, token, head)
        outline = self._remove(key)
        for position, entry in enumerate(entries, first):
            if position not in outline.entries and outline.size + _size_of(public := _public_part(entry)) < CACHE_BYTES:
                outline.entries[position] = public
                outline.size += _size_of(public)
        while self._outlines and self._size + outline.size > CACHE_BYTES:
            self._remove(next(iter(self._outlines)))
        self._outlines[key] = outline
        self._size += outline.size

    async def read(self, journals: Journals, token: bytes, head: Head, first: int) -> list[Entry]:
        """Like ``Journals.entries`` up to the journal's end, but return their public parts. Raises CorgiError."""
        outline = self._outlines.get(_key_of(journals, token, head)) or _Outline()
        positions = range(first, min(head.count, first + ROUND_WEIGHT))
        entries: list[Entry] = []
        size = 0
        for position in positions:
            if size >= READ_BYTES or (entry := outline.entries.get(position)) is None:
                break
            entries.append(entry)
            size += _size_of(entry)
        if not entries:
            end = next((position for position in positions if position in outline.entries), head.count)
            entries = list(map(_public_part, await journals.entries(token, first, end)))
        if is_large(head):
            self.add(journals, token, head, first, entries)
        return entries

    def _remove(self, key: object) -> _Outline:
        if key not in self._outlines:
            return _Outline()
        self._size -= self._outlines[key].size
        return self._outlines.pop(key)


def _key_of(journals: Journals, token: bytes, head: Head) -> object:
    return journals.log.topic, journals.log.partition, journals.part.ballot, token, head.born_ms


def _size_of(entry: Entry) -> int:
    return ENTRY_BYTES + entry.size + len(entry.name) + len(entry.text) + len(entry.state)


def _public_part(entry: Entry) -> Entry:
    if entry.kind in _WITH_PUBLIC_VALUES:
        return replace(entry, supplement=b"", state="")
    return replace(entry, supplement=b"", value=None)
