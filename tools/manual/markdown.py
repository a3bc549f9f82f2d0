"""Markdown that reads the same in the repository and on the site."""

import html
import re
from collections.abc import Iterable, Sequence


def table(header: Sequence[str], rows: Iterable[Sequence[str]], *, drop_empty_columns: bool = False) -> str:
    """Return a table. The cells must be escaped already."""
    columns = list(zip(header, *rows, strict=True))
    if drop_empty_columns:
        columns = [column for column in columns if any(column[1:])]
    titles, *body = zip(*columns, strict=True)
    return "\n".join(f"| {' | '.join(row)} |" for row in (titles, ["---"] * len(titles), *body))


def escape(text: str) -> str:
    """Turn plain text into one line of Markdown. An underscore within a word needs no escape."""
    line = html.escape(" ".join(text.split()), quote=False)
    return re.sub(r"[*|\[\]\\]|(?<![^\W_])_|_(?![^\W_])", r"\\\g<0>", line)
