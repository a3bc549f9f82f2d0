"""The cookies of a request, and the changes to them. A long value is stored in pieces: NAME, NAME_1, NAME_2."""

import itertools
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from litestar.types import Scope

PIECE_BYTES = 3_800  # browsers drop a cookie above 4,096 bytes, and some count its attributes


def cookies_of(scope: Scope) -> dict[str, str]:
    """Return the cookies that have a value. Of two with one name, the first counts, since it has the longer path."""
    cookies: dict[str, str] = {}
    for header, text in scope["headers"]:
        if header == b"cookie":
            for cookie in text.decode("latin-1").split(";"):
                name, _, value = cookie.strip().partition("=")
                if value:
                    cookies.setdefault(name, value)
    return cookies


def joined(cookies: Mapping[str, str], name: str) -> str:
    """Return the whole value of a cookie, or an empty string. Only a full piece has a successor."""
    value = ""
    for piece_name in _piece_names(name):
        piece = cookies.get(piece_name, "")
        value += piece
        if len(piece) != PIECE_BYTES:
            break
    return value


class Change(NamedTuple):
    """A cookie to set. Without an age it lasts until the browser is closed, and an age of 0 deletes it."""

    value: str
    age_s: int | None


class Cookies:
    """The cookies that a browser has sent, and the changes that the response will carry."""

    def __init__(self, scope: Scope) -> None:
        self.received = cookies_of(scope)
        self.changes: dict[str, Change] = {}

    def __getitem__(self, name: str) -> str:
        return joined(self.received, name)

    def set(self, name: str, value: str, age_s: int | None) -> None:
        self.delete(name)
        for start, piece_name in zip(range(0, len(value), PIECE_BYTES), _piece_names(name), strict=False):
            self.changes[piece_name] = Change(value[start : start + PIECE_BYTES], age_s)

    def delete(self, name: str) -> None:
        for piece_name in itertools.takewhile(self.received.__contains__, _piece_names(name)):
            self.changes[piece_name] = Change("", 0)


def _piece_names(name: str) -> Iterator[str]:
    yield name
    for number in itertools.count(1):
        yield f"{name}_{number}"
