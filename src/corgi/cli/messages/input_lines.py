"""Splitting of input into lines or CSV rows, and extraction of message keys."""

from collections.abc import Callable, Iterator

from corgi.base.errors import CorgiError
from corgi.base.limits import LARGE_BATCH_BYTES_MAX
from corgi.cli.messages.input_csv import ColumnKeys, CsvFormat, join_rows, line_error, skip_titles
from corgi.cli.messages.input_files import CHUNK_BYTES, open_source
from corgi.cli.terminal import say

Record = tuple[bytes | None, bytes]  # key, value
KeyOf = Callable[[bytes], Record | None]


def read_chunks(path: str, *, csv: CsvFormat | None = None, encoding: str | None = None) -> Iterator[list[bytes]]:
    """Yield the lines of a file (``-`` for stdin) as they arrive, including empty ones, without line endings.

    LF, CRLF and CR line endings are accepted. If ``csv`` is given, a line break inside quotes becomes
    ``\\n`` within the row, and titles above the header become empty lines.

    Raises CorgiError "invalid-argument" for an unreadable file or an unclosed quote, and "record-too-large" for a line
    that exceeds the batch limit.
    """
    lines = _lines(path, encoding)
    yield from lines if csv is None else join_rows(skip_titles(lines, csv, say), csv)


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
        column: The CSV column that holds the key: a 1-based number, or a name in the header line. The value is the
            whole line.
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
        return ColumnKeys(CsvFormat(column, separator), lambda text: say(f"warning: {text}"))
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
            raise line_error(self._number, f"has no separator {self._separator.decode()!r}")
        return key, value
