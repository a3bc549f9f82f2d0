"""Splitting of input into lines or CSV rows, and extraction of message keys."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterator

from corgi.base.errors import CorgiError
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.cli.input_files import CHUNK_BYTES, open_source

Record = tuple[bytes | None, bytes]  # key, value
KeyOf = Callable[[bytes], Record | None]


def read_chunks(path: str, *, quoted: str | None = None) -> Iterator[list[bytes]]:
    """Yield the lines of a file (``-`` for stdin) as they arrive, including empty ones, without line endings.

    LF, CRLF and CR line endings are accepted. If ``quoted`` is given, the input is CSV with that separator, and a line
    break inside quotes becomes ``\\n`` within the row.

    Raises CorgiError "invalid-argument" for an unreadable file or an unclosed quote, and "record-too-large" for a line
    that exceeds the batch limit.
    """
    lines = _lines(path)
    yield from lines if quoted is None else _rows(lines, quoted.encode())


def _lines(path: str) -> Iterator[list[bytes]]:
    rest, ended = b"", False  # until an LF is seen, CR may be the line ending
    number = 1  # of the incomplete line
    with open_source(path) as stream:
        while chunk := stream.read1(CHUNK_BYTES):
            *lines, rest = (rest + chunk).split(b"\n")
            ended = ended or bool(lines)
            if not lines and len(rest) > BATCH_BYTES_MAX:
                if ended or b"\r" not in rest:
                    raise CorgiError("record-too-large", f"line {number} has more than {BATCH_BYTES_MAX} bytes")
                *lines, rest = rest.split(b"\r")
            number += len(lines)
            if lines:
                yield [line.rstrip(b"\r") for line in lines]
    rest = rest.rstrip(b"\r")
    if rest:
        yield [rest] if ended else rest.split(b"\r")


def _rows(lines: Iterator[list[bytes]], separator: bytes) -> Iterator[list[bytes]]:
    """Join lines that belong to one CSV row because of a quoted line break."""
    row: list[bytes] = []  # the lines of the incomplete row
    number = began = size = 0
    for some in lines:
        rows = []
        for line in some:
            number += 1
            inside = _ends_in_quotes(line, separator, inside=bool(row))
            if not row:
                began, size = number, 0
            row.append(line)
            size += len(line) + 1
            if not inside:
                rows.append(b"\n".join(row))
                row = []
            elif size > BATCH_BYTES_MAX:
                raise _open_quote(began)
        yield rows
    if row:
        raise _open_quote(began)


def _open_quote(number: int) -> CorgiError:
    hint = "close the quote; if the input is not CSV, use --separator without --key-column"
    return CorgiError("invalid-argument", f"the quote opened in line {number} is never closed", hint=hint)


def _ends_in_quotes(line: bytes, separator: bytes, *, inside: bool) -> bool:
    """Return whether a CSV row continues on the next line. ``inside``: this line starts inside quotes."""
    at = 0
    if not inside and line.startswith(b'"'):
        inside, at = True, 1
    while True:
        at = line.find(b'"' if inside else separator + b'"', at)
        if at < 0:
            return inside
        if not inside:
            inside, at = True, at + 2
        elif line[at + 1 : at + 2] == b'"':  # an escaped quote
            at += 2
        else:
            inside, at = False, at + 1


def key_reader(*, key: str | None = None, column: str | None = None, separator: str | None = None) -> KeyOf:
    """Return a function that turns each line, in order, into (key, value), or None for a header or empty line.

    Args:
        key: A fixed key for all lines.
        column: The CSV column that holds the key: a 1-based number, or a name in the header line. The value is the
            whole line.
        separator: The column separator (default: a comma). Without ``column``, the line is split into key and value
            at its first occurrence.

    Raises:
        CorgiError: "invalid-argument". The returned function also raises it, with the line number.
    """
    if key is not None and (column is not None or separator is not None):
        raise CorgiError(
            "invalid-argument", "--key cannot be combined with --key-column or --separator", hint="choose one"
        )
    if separator == "":
        raise CorgiError("invalid-argument", "--separator must not be empty", hint="for a tab: --separator $'\\t'")
    if column is not None:
        return _ByColumn(column, separator or ",")
    if separator is not None:
        return _BySeparator(separator.encode())
    fixed = key.encode() if key is not None else None
    return lambda line: (fixed, line) if line else None


class _BySeparator:
    def __init__(self, separator: bytes) -> None:
        self._separator = separator
        self._number = 0

    def __call__(self, line: bytes) -> Record | None:
        self._number += 1
        if not line:
            return None
        key, found, value = line.partition(self._separator)
        if not found:
            raise _line_error(self._number, f"has no separator {self._separator.decode()!r}")
        return key, value


class _ByColumn:
    def __init__(self, column: str, separator: str) -> None:
        if len(separator) != 1:
            raise CorgiError(
                "invalid-argument", f"--separator {separator!r}: expected one character", hint="for example: ';'"
            )
        self._name = column
        self._separator = separator
        self._index = int(column) - 1 if column.isascii() and column.isdigit() else -1
        self._number = 1  # of the next line
        if column.isascii() and column.isdigit() and self._index < 0:
            raise CorgiError(
                "invalid-argument", "--key-column counts from 1", hint="or use a name from the header line"
            )

    def __call__(self, line: bytes) -> Record | None:
        number = self._number
        self._number += 1 + line.count(b"\n")
        if not line:
            return None
        cells = _columns(line, self._separator)
        if self._index < 0:
            self._find(cells)
            return None
        if self._index >= len(cells):
            raise _line_error(number, f"has {len(cells)} columns, the key would be column {self._index + 1}")
        return cells[self._index].encode("utf-8", "surrogateescape"), line

    def _find(self, header: list[str]) -> None:
        if self._name not in header:
            raise CorgiError(
                "invalid-argument",
                f"--key-column {self._name!r} is not in the first line",
                hint="its columns are: " + ", ".join(header),
            )
        self._index = header.index(self._name)


def _columns(line: bytes, separator: str) -> list[str]:
    text = line.decode("utf-8", "surrogateescape")
    if '"' not in text:
        return text.split(separator)
    return next(csv.reader([text], delimiter=separator), [])


def _line_error(number: int, problem: str) -> CorgiError:
    return CorgiError("invalid-argument", f"line {number} {problem}", hint="nothing from this line on was published")
