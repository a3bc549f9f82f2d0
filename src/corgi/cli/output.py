"""Command output on stdout, as tables or JSON.

Colour is disabled when stdout is not a terminal. rich is imported only for a table that must be wrapped.
"""

import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Annotated, Literal
lazy from shutil import get_terminal_size

from cyclopts import Parameter
lazy from rich.cells import cell_len
lazy from rich.console import Console, Group
lazy from rich.live import Live
lazy from rich.table import Table
lazy from rich.text import Text

from corgi.cli.terminal import printable, say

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
    cells = [[printable(str(cell)) for cell in row] for row in rows]
    if all(len(row) == len(columns) and "\n" not in "".join(row) for row in cells):
        header, *lines = _padded(columns, cells)
        if len(cells) > LAID_OUT_ROWS_MAX or max(map(_width, (title, header, *lines))) <= _line_width():
            bold = "\x1b[1m{}\x1b[0m" if _shows_styles() else "{}"
            print(*(bold.format(text) for text in ((title, header) if title else (header,))), sep="\n")
            print("".join(f"{line}\n" for line in lines), end="", flush=True)
            return
    console = stdout_console()
    if title:
        console.print(Text(title, style="bold"))
    console.print(_table(columns, cells))


def _padded(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the header and the rows as lines with aligned columns."""
    padded = []
    for column, *cells in zip(columns, *rows, strict=True):
        texts = [column.lstrip(">"), *cells]
        widths = list(map(_width, texts))
        widest, pad = max(widths), str.rjust if column.startswith(">") else str.ljust
        padded.append([pad(text, widest + len(text) - width) for text, width in zip(texts, widths, strict=True)])
    return ["  ".join(line).rstrip() for line in zip(*padded, strict=True)]


def _width(text: str) -> int:
    return len(text) if text.isascii() else cell_len(text)


def _line_width() -> int:
    return get_terminal_size().columns if sys.stdout.isatty() else WIDTH_WHEN_PIPED


def _shows_styles() -> bool:
    return sys.stdout.isatty() and os.environ.get("TERM", "dumb") not in ("dumb", "unknown")


@contextmanager
def table_in_place() -> Iterator[Callable[[Sequence[str], Iterable[Sequence[object]], str], None]]:
    """Yield a function that redraws a table in place on the terminal. The last table stays visible."""
    with Live(console=stdout_console(), auto_refresh=False) as live:
        yield lambda columns, rows, title: live.update(
            Group(Text(title, style="bold"), _table(columns, rows)), refresh=True
        )


def _table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(column.lstrip(">"), justify="right" if column.startswith(">") else "left", overflow="fold")
    for row in rows:
        table.add_row(*(Text(printable(str(cell))) for cell in row))
    return table


def stdout_console() -> Console:
    """Return the console for data."""
    return Console(width=None if sys.stdout.isatty() else WIDTH_WHEN_PIPED, highlight=False)


def stderr_console() -> Console:
    """Return the console for messages and progress."""
    return Console(stderr=True, highlight=False)
