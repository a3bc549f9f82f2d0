"""Results that are returned in pages, and the cursors that continue them."""

from collections.abc import Awaitable, Callable
from math import inf

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.limits import MIB

PAGE_BYTES = 4 * MIB  # of the messages, results and errors in a page, unless its only item is larger
_DIGITS_MAX = 18


class Page[T](msgspec.Struct, frozen=True):
    """A part of a long result. It has at most about 4 MiB, so it can be shorter than its `limit` although more follows.

    Attributes:
        items: The results.
        next: The `after` argument that returns the next page, or None after the last. It is safe in a URL.
        total: For timers, how many are pending. For a search, the number of offsets to search. Otherwise None.
        scanned: For a search, how many of those offsets it has covered so far. Otherwise None.
    """

    items: list[T]
    next: str | None
    total: int | None = None
    scanned: int | None = None


class _Overflow(Exception):
    """The items that are being loaded do not fit into their page."""


class Load:
    """One attempt to load items. The code that reads them reports their sizes, and is interrupted if they exceed it."""

    def __init__(self, bytes_max: float = inf) -> None:
        self.size = 0
        self.fitting = 0  # the items that were reported within the limit
        self._bytes_max = bytes_max

    def add(self, size: int, *, items: int = 1) -> None:
        self.size += size
        if self.size > self._bytes_max:
            raise _Overflow
        self.fitting += items


class PageBudget:
    """The bytes of one page. Sizes are not known before a read, so a read that is too large is repeated with less.

    Attributes:
        is_full: Whether an item was left out.
    """

    def __init__(self) -> None:
        self.is_full = False
        self._used = 0

    async def fit[T](self, count: int, read: Callable[[int, Load], Awaitable[T]]) -> tuple[int, T]:
        """Read as many of ``count`` items as fit, and return their number with the result. An empty page takes one."""
        while True:
            must_fit = not count or (count == 1 and not self._used)
            load = Load(inf if must_fit else PAGE_BYTES - self._used)
            try:
                result = await read(count, load)
            except _Overflow:
                self.is_full = True
                count = max(min(load.fitting, count // 2), int(not self._used))
            else:
                self._used += load.size
                return count, result


def cursor_of(*numbers: int) -> str:
    """Return a cursor that holds non-negative numbers."""
    return "-".join(map(str, numbers))


def numbers_in(after: object, count: int | None = None) -> list[int]:
    """Return the numbers of a cursor. Raises "invalid-argument", also unless there are ``count`` of them."""
    parts = after.split("-") if isinstance(after, str) and after.isascii() else [""]
    if count not in (None, len(parts)) or not all(part.isdigit() and len(part) <= _DIGITS_MAX for part in parts):
        raise bad_cursor(after)
    return [int(part) for part in parts]


def bad_cursor(after: object) -> CorgiError:
    """Return the error for a malformed cursor."""
    return CorgiError("invalid-argument", f"after must be the next of a previous page, not {after!r:.100}")
