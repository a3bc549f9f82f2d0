"""Results that are returned in pages, and the cursors that continue them."""

from __future__ import annotations

from typing import Generic, TypeVar

import msgspec

from corgi.base.errors import CorgiError

T = TypeVar("T")
_DIGITS_MAX = 18


class Page(msgspec.Struct, Generic[T], frozen=True):
    """A part of a long result.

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
