"""Lines to publish, and which part of a line is its key."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterator

from corgi.base.errors import CorgiError
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.cli.input_files import CHUNK_BYTES, open_source

Record = tuple[bytes | None, bytes]  # key, value
KeyOf = Callable[[bytes], Record | None]


def read_chunks(path: str, *, quoted: str | None = None) -> Iterator[list[bytes]]:
    """The lines of a file (``-``: stdin) without their ends, as they arrive, empty ones too.

    Lines end as on Unix, Windows or old Macs. ``quoted``: they are rows of CSV whose columns end at this character, and
    a row goes on behind a line break in quotes, which becomes ``\\n``.
    Raises CorgiError "invalid-argument" when the file cannot be read or a quote never ends, "record-too-large" when a
    line never ends.
    """
    lines = _lines(path)
    yield from lines if quoted is None else _rows(lines, quoted.encode())


def _lines(path: str) -> Iterator[list[bytes]]:
    rest, ended = b"", False  # whether a line has ended by \\n: else \\r may be what ends them
    number = 1  # of the line that has not ended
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
    """Put together what a line break in quotes has parted."""
    row: list[bytes] = []  # the lines of one that has not ended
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
    hint = "close it, or, where quotes mean nothing, use --separator without --key-column"
    return CorgiError("invalid-argument", f"the quote that begins in line {number} has no end", hint=hint)


def _ends_in_quotes(line: bytes, separator: bytes, *, inside: bool) -> bool:
    """Whether a row of CSV goes on in the next line; ``inside``: a quoted column has begun in an earlier one."""
    at = 0
    if not inside and line.startswith(b'"'):
        inside, at = True, 1
    while True:
        at = line.find(b'"' if inside else separator + b'"', at)
        if at < 0:
            return inside
        if not inside:
            inside, at = True, at + 2
        elif line[at + 1 : at + 2] == b'"':  # a quote in the text
            at += 2
        else:
            inside, at = False, at + 1


def key_reader(*, key: str | None = None, column: str | None = None, separator: str | None = None) -> KeyOf:
    """What makes (key, value) of a line, called for each line in order; None for what is not published: a header, and
    empty lines.

    ``key``: the same for all. ``column``: a number (from 1), or a name in the first line, which is then the header;
    columns end at ``separator`` (default a comma; quotes count as in CSV), and the value is the whole line.
    ``separator`` alone: the key stands before its first occurrence, the value behind.
    Raises CorgiError "invalid-argument", also when called, then naming the line.
    """
    if key is not None and (column is not None or separator is not None):
        raise CorgiError("invalid-argument", "--key excludes --key-column and --separator", hint="choose one")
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
                "invalid-argument", f"--separator {separator!r}: columns end at one character", hint="choose one"
            )
        self._name = column
        self._separator = separator
        self._index = int(column) - 1 if column.isascii() and column.isdigit() else -1
        self._number = 1  # of the next line
        if column.isascii() and column.isdigit() and self._index < 0:
            raise CorgiError("invalid-argument", "--key-column counts from 1", hint="or name it as the first line does")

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


def _line_error(number: int, what: str) -> CorgiError:
    return CorgiError("invalid-argument", f"line {number} {what}", hint="nothing from this line on was published")
