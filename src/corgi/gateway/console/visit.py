"""The request that a page receives, and the results that it can return. Pages do not depend on the web framework."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from corgi import Corgi
from corgi.base.errors import CorgiError
from corgi.gateway.console.charts import WINDOWS
from corgi.gateway.console.decoding import Decoding
from corgi.gateway.console.feed import Feed
from corgi.gateway.console.formats import url
from corgi.gateway.console.monitor import Monitor
from corgi.integration import OFFSET_MAX

ROWS = 50  # per page of a list
FIELDS_MAX = 1_000


class Fields:
    """The fields of a query string or form. Bytes that are not UTF-8 survive as surrogate escapes."""

    def __init__(self, encoded: bytes) -> None:
        try:
            text = encoded.decode(errors="surrogateescape")
            self.pairs = parse_qsl(text, keep_blank_values=True, errors="surrogateescape", max_num_fields=FIELDS_MAX)
        except ValueError:
            raise CorgiError("invalid-argument", f"a request may have at most {FIELDS_MAX} fields") from None
        self._values = dict(self.pairs)

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def __getitem__(self, name: str) -> str:
        """Return a field, or "" if it is missing."""
        return self._values.get(name, "")

    def all(self, name: str) -> list[str]:
        """Return every value of a repeated field."""
        return [value for key, value in self.pairs if key == name]

    def raw(self, name: str) -> bytes:
        """Return a field as bytes."""
        return self[name].encode(errors="surrogateescape")

    def number(self, name: str, default: int | None = None) -> int:
        """Return a field as a non-negative integer. Raises "invalid-argument"."""
        text = self[name].strip()
        if not text and default is not None:
            return default
        if not (text.isascii() and text.isdigit() and len(text) < 20 and int(text) < OFFSET_MAX):
            message = f"{name} must be a whole number, not {text[:40]!r}"
            raise CorgiError("invalid-argument", message, hint="go back and correct it")
        return int(text)


class Page(NamedTuple):
    """A template and its values."""

    template: str
    values: Mapping[str, Any]


class Redirect(NamedTuple):
    """The next page after an action, and a notice to show on it."""

    to: str
    notice: str = ""


class Download(NamedTuple):
    """A file. Its name must not come from the cluster."""

    name: str
    media_type: str
    chunks: AsyncIterator[bytes]


class Slice(NamedTuple):
    """One page of a list, and the links to its neighbours."""

    rows: Sequence[Any]
    first: int
    total: int
    previous: str
    next: str


@dataclass(slots=True)
class Visit:
    """A request for a page. ``form`` is None for GET, and has passed the CSRF check otherwise."""

    path: str
    query: Fields
    form: Fields | None
    mq: Corgi
    monitor: Monitor
    decoding: Decoding = field(default_factory=lambda: Decoding(None))
    feeds: list[Feed[Any]] = field(default_factory=list)  # those that the page shows, for notes on stale data

    async def load(self, *feeds: Feed[Any]) -> None:
        """Wait briefly until the feeds are fresh."""
        self.feeds += feeds
        await asyncio.gather(*[feed.get() for feed in feeds])

    def link(self, **changes: object) -> str:
        """Return this page's address with other query fields. None removes a field."""
        return url(self.path, **{**dict(self.query.pairs), **changes})

    def slice(self, rows: Sequence[Any]) -> Slice:
        """Return the rows of the requested page."""
        skip = min(self.query.number("skip", 0), max(len(rows) - 1, 0) // ROWS * ROWS)
        previous = self.link(skip=max(skip - ROWS, 0)) if skip else ""
        following = self.link(skip=skip + ROWS) if skip + ROWS < len(rows) else ""
        return Slice(rows[skip : skip + ROWS], skip, len(rows), previous, following)

    @property
    def window_s(self) -> float:
        """The time range of the charts."""
        return WINDOWS.get(self.query["window"], WINDOWS["5m"])


Result = Page | Redirect | Download
View = Callable[[Visit], Awaitable[Result]]


def page(template: str, **values: Any) -> Page:
    """Render ``template`` with these values."""
    return Page(template, values)


def confirm(title: str, effects: Sequence[str], button: str, back: str, **values: Any) -> Page:
    """Ask before an action. The form is posted to the same address, with the fields in ``hidden``."""
    return page("confirm", title=title, effects=effects, button=button, back=back, **{"hidden": {}, **values})
