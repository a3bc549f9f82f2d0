"""Decoding of bytes that may be malformed."""

from collections.abc import Callable

import msgspec


def decode_or_none[D, T](decode: Callable[[D], T], data: D) -> T | None:
    """Return what a msgspec decoder makes of the data, or None if that is malformed."""
    try:
        return decode(data)
    except msgspec.DecodeError, ValueError:  # ValueError: invalid UTF-8
        return None
