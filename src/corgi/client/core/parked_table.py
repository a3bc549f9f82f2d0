"""The parked keys of a unit that has more than its cursor's metadata holds. They are stored in the cursor's pages.

The table is the symmetric difference of its pages, so a new page has only the changes. It absorbs the newest pages
while they are at most twice its size. A table of n entries therefore has at most log2(n) + 1 pages.
"""

from collections.abc import Iterable
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import NamedTuple

import msgspec

from corgi.base.topics.cursor_pages import PAGE_BYTES_MAX, page_name
from corgi.client.core.parked_keys import Unfinished

ENTRIES_MAX = 40_000  # twice the unsettled messages of a consumer
_ENTRY_BYTES_MAX = 18
_decode = msgspec.msgpack.Decoder(tuple[list[int], list[int | None]]).decode

assert ENTRIES_MAX * _ENTRY_BYTES_MAX < PAGE_BYTES_MAX


class Page(NamedTuple):
    name: str
    entries: frozenset[Unfinished]


class ParkedTable(NamedTuple):
    """Everything below ``end`` is complete, except ``entries``. The oldest page comes first."""

    end: int = 0
    entries: frozenset[Unfinished] = frozenset()
    pages: tuple[Page, ...] = ()

    @classmethod
    def decode(cls, end: int, stored: Iterable[bytes]) -> ParkedTable:
        """Return the table that these pages form. Raises ValueError if one is empty or malformed."""
        pages, entries = [], frozenset[Unfinished]()
        for data in stored:
            steps, digests = _decode(data)
            pages.append(Page(page_name(data), frozenset(zip(accumulate(steps), digests, strict=True))))
            entries ^= pages[-1].entries
        return cls(end, entries, tuple(pages))

    def changed(self, end: int, entries: frozenset[Unfinished]) -> tuple[ParkedTable, bytes]:
        """Return the table with this content, and the page that must be stored for it, or b"" if it needs none."""
        pages, changes = list(self.pages), entries ^ self.entries
        while changes and pages and len(pages[-1].entries) <= 2 * len(changes):
            changes ^= pages.pop().entries
        if not changes:
            return ParkedTable(end, entries, tuple(pages)), b""
        data = _encode(changes)
        return ParkedTable(end, entries, (*pages, Page(page_name(data), changes))), data


NO_TABLE = ParkedTable()


def _encode(entries: Iterable[Unfinished]) -> bytes:
    """Encode the distances between the offsets, and then the digests."""
    ordered = sorted(entries, key=lambda entry: (entry[0], entry[1] or 0))
    steps = [offset - previous for previous, offset in pairwise([0, *map(itemgetter(0), ordered)])]
    return msgspec.msgpack.encode((steps, [digest for _, digest in ordered]))
