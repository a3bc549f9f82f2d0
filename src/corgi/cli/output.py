"""Command output on stdout, as tables or JSON.

Colour is disabled when stdout is not a terminal. rich is imported lazily, so JSON output does not pay for it.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Literal

from cyclopts import Parameter

from corgi.cli.terminal import printable, say

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

Form = Literal["table", "json"]
OutputOption = Annotated[Form, Parameter(name=("--output", "-o"), help="Output format.")]

WIDTH_WHEN_PIPED = 200  # columns; wide enough that piped output is not truncated
LAID_OUT_ROWS_MAX = 200  # rich needs 0.3 ms for each row, so longer tables are only padded, and never wrapped


def print_json(document: object) -> None:
    """Print one JSON document on one line and flush it, so that a pipe's reader receives it immediately."""
    sys.stdout.write(json.dumps(document, ensure_ascii=False) + "\n")
    sys.stdout.flush()


def report_done(output: str, document: object, text: str) -> None:
    """Report what a command has done: as a JSON document, or as a message on stderr."""
    if output == "json":
        print_json(document)
    else:
        say(text)


def print_value(output: str, document: object, value: object) -> None:
    """Print a command's single result on stdout: as a JSON document, or as one line."""
    if output == "json":
        print_json(document)
    else:
        print(value)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]], *, title: str = "") -> None:
    """Print a table. Columns whose name starts with ">" are right-aligned."""
    from rich.text import Text

    console = stdout_console()
    if title:
        console.print(Text(title, style="bold"))
    cells = [[printable(str(cell)) for cell in row] for row in rows]
    if len(cells) <= LAID_OUT_ROWS_MAX or any(len(row) != len(columns) or "\n" in "".join(row) for row in cells):
        console.print(_table(columns, cells))
        return
    header, *lines = _padded(columns, cells)
    console.print(Text(header, style="bold"), soft_wrap=True)
    print("\n".join(lines), flush=True)


def _padded(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the header and the rows as lines with aligned columns."""
    from rich.cells import cell_len

    padded = []
    for column, *cells in zip(columns, *rows, strict=True):
        texts = [column.lstrip(">"), *cells]
        widths = [len(text) if text.isascii() else cell_len(text) for text in texts]
        widest, pad = max(widths), str.rjust if column.startswith(">") else str.ljust
        padded.append([pad(text, widest + len(text) - width) for text, width in zip(texts, widths, strict=True)])
    return ["  ".join(line).rstrip() for line in zip(*padded, strict=True)]


@contextmanager
def table_in_place() -> Iterator[Callable[[Sequence[str], Iterable[Sequence[object]], str], None]]:
    """Yield a function that redraws a table in place on the terminal. The last table stays visible."""
    from rich.console import Group
    from rich.live import Live
    from rich.text import Text

    with Live(console=stdout_console(), auto_refresh=False) as live:
        yield lambda columns, rows, title: live.update(
            Group(Text(title, style="bold"), _table(columns, rows)), refresh=True
        )


def _table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(column.lstrip(">"), justify="right" if column.startswith(">") else "left", overflow="fold")
    for row in rows:
        table.add_row(*(Text(printable(str(cell))) for cell in row))
    return table


def stdout_console() -> Console:
    """Return the console for data."""
    from rich.console import Console

    return Console(width=None if sys.stdout.isatty() else WIDTH_WHEN_PIPED, highlight=False)


def stderr_console() -> Console:
    """Return the console for messages and progress."""
    from rich.console import Console

    return Console(stderr=True, highlight=False)
