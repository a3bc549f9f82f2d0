"""Markdown that reads the same in the repository and on the site."""

import html
import re
from collections.abc import Iterable, Sequence

LIST_ITEMS_MAX = 6  # so few definitions are a list, which needs no column titles
SHARED_FIELDS_MIN = 2


def table(header: Sequence[str], rows: Iterable[Sequence[str]], *, drop_empty_columns: bool = False) -> str:
    """Return a table. The cells must be escaped already."""
    columns = list(zip(header, *rows, strict=True))
    if drop_empty_columns:
        columns = [column for column in columns if any(column[1:])]
    titles, *body = zip(*columns, strict=True)
    return "\n".join(f"| {' | '.join(row)} |" for row in (titles, ["---"] * len(titles), *body))


def definitions(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table of names, their properties and, last, their descriptions. A few rows become a list."""
    if len(rows) > LIST_ITEMS_MAX:
        return table(header, rows, drop_empty_columns=True)
    return "\n".join(_list_item(header, row) for row in rows)


def _list_item(header: Sequence[str], row: Sequence[str]) -> str:
    name, *cells, description = row
    properties = [
        f"default {cell}" if title == "Default" and cell != "required" else cell
        for title, cell in zip(header[1:-1], cells, strict=True)
        if cell
    ]
    term = f"{name} ({', '.join(properties)})" if properties else name
    return f"- {term}: {description}".replace(r"\|", "|") if description else f"- {term}"


class Fields:
    """The fields of a page's types. Those that an earlier type defines in the same words refer to it."""

    def __init__(self) -> None:
        self._earlier: dict[str, set[tuple[str, ...]]] = {}

    def describe(self, title: str, header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
        """Return ``definitions`` for the type with this heading."""
        own = [tuple(row) for row in rows]
        source = max(self._earlier, key=lambda one: len(self._earlier[one].intersection(own)), default="")
        shared = [row for row in own if row in self._earlier.get(source, ())]
        if len(shared) < SHARED_FIELDS_MIN:
            shared = []
        own = [row for row in own if row not in shared]
        self._earlier[title] = set(own)
        reference = shared and f"As in [{source}](#{anchor(source)}): {names(row[0].strip('`') for row in shared)}."
        return "\n\n".join(filter(None, [definitions(header, own), reference or ""]))


def anchor(heading: str) -> str:
    """Return the fragment of a link to a heading."""
    return re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")


def names(items: Iterable[str]) -> str:
    """Return names as code, separated by commas."""
    return ", ".join(f"`{item}`" for item in items)


def escape(text: str) -> str:
    """Turn plain text into one line of Markdown. An underscore within a word needs no escape."""
    line = html.escape(" ".join(text.split()), quote=False)
    return re.sub(r"[*|\[\]\\]|(?<![^\W_])_|_(?![^\W_])", r"\\\g<0>", line)
