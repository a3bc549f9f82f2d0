"""CSV input of ``corgi pub --key-column``: finding the header, the separator, the end of each row, and its key.

The value of a message is its row, unchanged, so only the key is interpreted. The ``csv`` module does not fit: it cannot
return a row's original text, report whether a field was quoted, or read a field above 128 KiB without a global setting.
"""

import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.limits import LARGE_BATCH_BYTES_MAX

SEPARATORS = ",;\t|"  # tried in this order
HEADER_LINES = 50  # the header must be among these first lines
_DECLARATION = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)  # Excel's optional first line
_FENCE = "```"  # of a Markdown code block
_BOM = "\ufeff"  # in the middle of concatenated files
_ZERO_BYTES = "has zero bytes; for UTF-16 without a byte order mark, add --encoding utf-16-le or utf-16-be"


class Field(NamedTuple):
    text: str
    quoted: bool = False


class CsvFormat(NamedTuple):
    """The options: ``column`` is a number from 1 or a name in the header. ``separator`` is None unless it was given."""

    column: str
    separator: str | None = None

    @property
    def has_header(self) -> bool:
        return not (self.column.isascii() and self.column.isdigit())

    def separator_of(self, line: bytes) -> str | None:
        """Return the file's separator, given its first non-blank line. Return None for a blank line."""
        if self.separator is not None:
            return self.separator
        text = _decode(line)
        if declared := _DECLARATION.fullmatch(text):
            return declared[1]
        if _is_blank(text, SEPARATORS):
            return None
        if not self.has_header:
            return ","
        headers = {one: _split(text, one) for one in SEPARATORS}
        found = [one for one, header in headers.items() if _matches(self.column, header)]
        return max(found or headers, key=lambda one: len(headers[one]))


def skip_titles(lines: Iterator[list[bytes]], form: CsvFormat, note: Callable[[str], None]) -> Iterator[list[bytes]]:
    """Blank the title and comment lines above the header, which is the one among the first that has the key column.

    If the first line with content has that column, nothing is read ahead. Raises CorgiError "invalid-argument" if the
    header is ambiguous. If there is none, ``ColumnKeys`` reports that.
    """
    head: list[bytes] = []
    if form.has_header:
        for some in lines:
            head += some
            first = next(_content(head[:HEADER_LINES], form), None)
            if len(head) >= HEADER_LINES or (first is not None and first.has_key and not first.comment):
                break
        if titles := _titles(list(_content(head[:HEADER_LINES], form)), form.column):
            for title in titles:
                head[title.number - 1] = b""
            first_number, last_number = titles[0].number, titles[-1].number
            which = f"line {last_number}" if len(titles) == 1 else f"lines {first_number} to {last_number}"
            note(f"skipped {which} above the header, starting with {titles[0].text[:60]!r}")
        yield head
    yield from lines


class _Line(NamedTuple):
    """A line that is a title or the header. ``width`` counts its fields that are not empty."""

    number: int
    text: str
    width: int
    has_key: bool
    comment: bool


def _content(lines: list[bytes], form: CsvFormat) -> Iterator[_Line]:
    """Yield the lines that are neither blank nor Excel's declaration of the separator."""
    for number, line in enumerate(lines, 1):
        text, separator = _decode(line), form.separator_of(line)
        if _DECLARATION.fullmatch(text):
            form = form._replace(separator=separator)
        elif separator is not None and not _is_blank(text, separator):
            fields = _split(text, separator)
            comment = fields[0].text.startswith(("# ", "//")) and not _matches(form.column, fields[:1])
            width = sum(bool(field.text) for field in fields)
            yield _Line(number, text.strip(), width, bool(_matches(form.column, fields)), comment)


def _titles(lines: list[_Line], column: str) -> list[_Line]:
    """Return the lines above the header."""
    found = [line for line in lines if line.has_key and not line.comment] or [line for line in lines if line.has_key]
    if not found or found[0] is lines[0]:
        return []
    header, titles = found[0], lines[: lines.index(found[0])]
    hint = "remove the lines above the header, or give the column's number"
    if other := next((line for line in found if line.text != header.text), None):
        text = f"--key-column {column!r} is in lines {header.number} and {other.number}, so the header is ambiguous"
        raise CorgiError("invalid-argument", text, hint=hint)
    adjoining = header.number - titles[0].number == len(titles)
    if adjoining and all(line.width >= header.width > 1 and not line.comment for line in titles):
        text = f"--key-column {column!r} is in line {header.number}, but line {titles[0].number} looks like the header"
        raise CorgiError("invalid-argument", text, hint=f"check the column's name, or {hint}")
    return titles


def join_rows(lines: Iterator[list[bytes]], form: CsvFormat) -> Iterator[list[bytes]]:
    """Join lines that belong to one row because of a quoted line break, which becomes ``\\n``."""
    row: list[bytes] = []  # the lines of the incomplete row
    separator = None
    number = began = size = 0
    for some in lines:
        rows = []
        for line in some:
            number += 1
            separator = separator or form.separator_of(line)
            inside = bool(row) if b'"' not in line else _ends_in_quotes(line, separator or ",", inside=bool(row))
            if not row:
                began, size = number, 0
            row.append(line)
            size += len(line) + 1
            if not inside:
                rows.append(b"\n".join(row))
                row = []
            elif size > LARGE_BATCH_BYTES_MAX:
                raise _open_quote(began)
        yield rows
    if row:
        raise _open_quote(began)


class ColumnKeys:
    """Turns each row, in order, into (key, row), or None for a header or a blank row.

    Spaces around an unquoted key are removed. ``warn`` is called once for each kind of doubtful row.
    """

    def __init__(self, form: CsvFormat, warn: Callable[[str], None]) -> None:
        if form.separator is not None and (len(form.separator) != 1 or form.separator in '"\r\n'):
            what = f"--separator {form.separator!r}: expected one character, other than a quote or a line break"
            raise CorgiError("invalid-argument", what, hint="for example ';', or $'\\t' for a tab")
        self._index = -1 if form.has_header else int(form.column[:9]) - 1
        if not form.has_header and self._index < 0:
            hint = "or use a name from the header line"
            raise CorgiError("invalid-argument", "--key-column counts from 1", hint=hint)
        self._form = form
        self._warn = warn
        self._warned: set[str] = set()
        self._separator: str | None = None
        self._confirmed = form.has_header or form.separator is not None  # the separator is not just the default
        self._header: list[str] = []
        self._width = 0  # the number of columns in the header, or else in the first row
        self._rows = 0
        self._number = 1  # of the next line

    def __call__(self, row: bytes) -> tuple[bytes, bytes] | None:
        number = self._number
        self._number += 1 + row.count(b"\n")
        separator = self._separator = self._separator or self._form.separator_of(row.partition(b"\n")[0])
        text = _decode(row)
        if separator is None or _is_blank(text, separator):
            return None
        self._rows += 1
        if self._rows == 1 and _DECLARATION.fullmatch(text):
            self._confirmed = True
            return None
        fields = _split(text, separator)
        if self._index < 0:
            self._read_header(number, fields)
            return None
        if not self._confirmed:
            self._check_separator(number, fields)
        if self._index >= len(fields):
            raise line_error(number, f"has {len(fields)} columns, the key would be column {self._index + 1}")
        if len(fields) == 1 and (self._width > 1 or text.startswith(_FENCE)):
            raise line_error(number, f"is not a row of the table: {text[:60]!r}")
        key = fields[self._index].text
        if self._header and key == self._header[self._index] and [one.text for one in fields] == self._header:
            return None  # the header of a further, concatenated file
        self._check_row(number, fields, key)
        return key.encode("utf-8", "surrogateescape"), row

    def _read_header(self, number: int, fields: list[Field]) -> None:
        name = self._form.column
        self._header, self._width = [field.text for field in fields], len(fields)
        found = _matches(name, fields)
        columns = ", ".join(self._header)[:500]
        if not found:
            hint = f"its columns are: {columns}. None of the first {HEADER_LINES} lines has that column"
            hint = f"the line {_ZERO_BYTES}" if "\0" in columns else hint
            where = "the first line" if number == 1 else f"line {number}, the first with content"
            raise CorgiError("invalid-argument", f"--key-column {name!r} is not in {where}", hint=hint)
        if len({self._header[index] for index in found}) > 1:
            what = f"--key-column {name!r} matches several columns of the header"
            raise CorgiError("invalid-argument", what, hint=f"spell it exactly as one of: {columns}")
        if len(found) > 1:
            self._warn(f"the header has {len(found)} columns named {name!r}; the key is the first of them")
        self._index = found[0]

    def _check_separator(self, number: int, fields: list[Field]) -> None:
        """Refuse a row that seems to use another separator, until one row has shown that commas are right."""
        suspects = [field.text for field in fields if not field.quoted]
        if self._index < len(fields):
            suspects = [] if fields[self._index].quoted else [fields[self._index].text]
        for other in SEPARATORS[1:] if len(fields) == 1 else ";\t":  # "|" is common within keys
            if any(other in text for text in suspects):
                shown = "$'\\t'" if other == "\t" else repr(other)
                raise CorgiError(
                    "invalid-argument",
                    f"line {number} seems to be separated by {other!r}, not by commas",
                    hint=f"add --separator {shown}, or --separator , if {other!r} is part of the key",
                )
        self._confirmed = len(fields) > 1

    def _check_row(self, number: int, fields: list[Field], key: str) -> None:
        self._width = self._width or len(fields)
        if len(fields) > self._width and any(field.text for field in fields[self._width :]):
            what = f"has {len(fields)} columns instead of {self._width}; check for a title line or missing quotes"
            self._warn_once("width", f"line {number} {what}")
        if not key:
            self._warn_once("empty", f"the key in line {number} is empty; check for a row of units or totals")
        if "\0" in key:
            self._warn_once("zero", f"the key in line {number} {_ZERO_BYTES}")
        if not key.isascii() and any("\udc80" <= character <= "\udcff" for character in key):
            what = "is not UTF-8, and its bytes are used unchanged; add --encoding to get the same keys as for text"
            self._warn_once("encoding", f"the key in line {number} {what}")

    def _warn_once(self, kind: str, text: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            self._warn(text)


def line_error(number: int, problem: str) -> CorgiError:
    return CorgiError("invalid-argument", f"line {number} {problem}", hint="nothing from this line on was published")


def _decode(row: bytes) -> str:
    return row.decode("utf-8", "surrogateescape").removeprefix(_BOM)


def _is_blank(text: str, separators: str) -> bool:
    return not text.strip(f'{separators}" \t').strip()


def _matches(name: str, header: list[Field]) -> list[int]:
    """Return the columns with this name: exactly if possible, else ignoring case, spaces and underscores."""
    exact = [index for index, field in enumerate(header) if field.text == name]
    return exact or [index for index, field in enumerate(header) if _fold(field.text) == _fold(name)]


def _fold(name: str) -> str:
    return re.sub(r"[\s_-]+", "", name).casefold()


@cache
def _field_pattern(separator: str) -> re.Pattern[str]:
    """Match a field: either quoted text, its closing quote and what follows it, or plain text."""
    end = re.escape(separator)
    return re.compile(rf'[^\S{end}]*+"((?:[^"]++|"")*+)("?)([^{end}]*+)|([^{end}]*+)')


def _scan(text: str, separator: str) -> Iterator[re.Match[str]]:
    pattern, at = _field_pattern(separator), 0
    while at <= len(text):
        match = pattern.match(text, at)
        assert match is not None
        yield match
        at = match.end() + 1


def _split(text: str, separator: str) -> list[Field]:
    if '"' not in text:
        return [Field(part.strip()) for part in text.split(separator)]
    return [
        Field(match[4].strip())
        if match[1] is None
        else Field(match[1].replace('""', '"') + match[3].rstrip(), quoted=not match[3].strip())
        for match in _scan(text, separator)
    ]


def _ends_in_quotes(line: bytes, separator: str, *, inside: bool) -> bool:
    """Return whether a row continues on the next line. ``inside``: this line starts inside quotes."""
    *_, last = _scan('"' * inside + _decode(line), separator)
    return last[1] is not None and not last[2]


def _open_quote(number: int) -> CorgiError:
    hint = "close the quote; if the input is not CSV, use --separator without --key-column"
    return CorgiError("invalid-argument", f"the quote opened in line {number} is never closed", hint=hint)
