"""Splitting of input into lines or CSV rows, and extraction of message keys."""

from collections.abc import Callable, Iterator
from itertools import chain

from corgi.base.errors import CorgiError
from corgi.base.limits import LARGE_BATCH_BYTES_MAX
from corgi.cli.messages.input_csv import ColumnKeys, CsvFormat, join_rows, line_error, skip_titles
from corgi.cli.messages.input_files import CHUNK_BYTES, open_source
from corgi.cli.terminal import say
lazy from corgi.cli.messages.input_json import FieldKeys, is_json

Record = tuple[bytes | None, bytes]  # key, value
KeyOf = Callable[[bytes], Record | None]


def read_chunks(path: str, *, csv: CsvFormat | None = None, encoding: str | None = None) -> Iterator[list[bytes]]:
    """Yield the lines of a file (``-`` for stdin) as they arrive, including empty ones, without line endings.

    LF, CRLF and CR line endings are accepted. If ``csv`` is given, a line break inside quotes becomes
    ``\\n`` within the row, and titles above the header become empty lines, unless the file is JSON Lines.

    Raises CorgiError "invalid-argument" for an unreadable file or an unclosed quote, and "record-too-large" for a line
    that exceeds the batch limit.
    """
    lines = _lines(path, encoding)
    if csv is None:
        yield from lines
        return
    head: list[bytes] = []
    first = b""
    while not first and (some := next(lines, None)) is not None:
        head += some
        first = next(filter(bytes.strip, some), b"")
    lines = chain([head], lines)
    yield from lines if _is_json_lines(csv, first) else join_rows(skip_titles(lines, csv, say), csv)


def _is_json_lines(form: CsvFormat, first_line: bytes) -> bool:
    return form.separator is None and is_json(first_line)


def _lines(path: str, encoding: str | None) -> Iterator[list[bytes]]:
    pieces: list[bytes] = []  # of the incomplete line
    size, ended = 0, False  # until an LF is seen, CR may be the line ending
    number = 1  # of the incomplete line
    with open_source(path, encoding) as stream:
        while chunk := stream.read1(CHUNK_BYTES):
            if b"\n" not in chunk and size + len(chunk) <= LARGE_BATCH_BYTES_MAX:
                pieces.append(chunk)  # joined once, so that a long line takes linear time
                size += len(chunk)
                continue
            *lines, rest = b"".join([*pieces, chunk]).split(b"\n")
            ended = ended or bool(lines)
            if not lines and len(rest) > LARGE_BATCH_BYTES_MAX:
                if ended or b"\r" not in rest:
                    raise CorgiError("record-too-large", f"line {number} has more than {LARGE_BATCH_BYTES_MAX} bytes")
                *lines, rest = rest.split(b"\r")
            pieces, size = [rest], len(rest)
            number += len(lines)
            if lines:
                yield [line.rstrip(b"\r") for line in lines]
    rest = b"".join(pieces).rstrip(b"\r")
    if rest:
        yield [rest] if ended else rest.split(b"\r")


def key_reader(*, key: str | None = None, column: str | None = None, separator: str | None = None) -> KeyOf:
    """Return a function that turns each line, in order, into (key, value), or None for a header or empty line.

    Args:
        key: A fixed key for all lines.
        column: The CSV column that holds the key: a 1-based number, or a name in the header line. In JSON Lines, it
            is the name of a field. The value is the whole line.
        separator: The column separator (default: that of the header, or a comma). Without ``column``, the line is split
            into key and value at its first occurrence.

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
        return _ByColumn(CsvFormat(column, separator))
    if separator is not None:
        return _BySeparator(separator.encode())
    fixed = key.encode() if key is not None else None
    return lambda line: (fixed, line) if line else None


class _ByColumn:
    """Reads CSV or JSON Lines, as the first line with content shows."""

    def __init__(self, form: CsvFormat) -> None:
        self._form = form
        self._columns = ColumnKeys(form, lambda text: say(f"warning: {text}"))
        self._fields = FieldKeys(form.column)
        self._chosen: KeyOf | None = None

    def __call__(self, line: bytes) -> Record | None:
        if self._chosen is None and not line.strip():
            return self._columns(line) or self._fields(line)  # both count the line
        if self._chosen is None:
            self._chosen = self._fields if _is_json_lines(self._form, line) else self._columns
        return self._chosen(line)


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
            raise line_error(self._number, f"has no separator {self._separator.decode()!r}")
        return key, value
