"""JSON Lines input of ``corgi pub --key-column``. The value of a message is its line, unchanged."""

import re
from codecs import BOM_UTF8

import msgspec

from corgi.base.errors import CorgiError
from corgi.cli.messages.input_csv import line_error

# The start of an object or an array, unlike a CSV row that begins with {GUID} or [DATE].
_JSON = re.compile(rb"""\s*+(\{\s*+(["}]|$)|\[\s*+(["{\[\]]|$|-?[\d.]++\s*+,))""")
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_key = msgspec.json.Decoder(str | int).decode


def is_json(line: bytes) -> bool:
    """Return whether the first line with content begins JSON, which cannot be split like a row of CSV."""
    return _JSON.match(line.removeprefix(BOM_UTF8)) is not None


class FieldKeys:
    """Turns each line, in order, into (key, line), or None for a blank line. A key is text or a whole number."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._number = 0

    def __call__(self, line: bytes) -> tuple[bytes, bytes] | None:
        self._number += 1
        if not line.strip():
            return None
        field = self._field_of(line)
        try:
            return str(_decode_key(field)).encode(), line
        except msgspec.DecodeError, UnicodeError, RecursionError:
            shown = bytes(field)[:60].decode(errors="backslashreplace")
            problem = f"has {shown} as its {self._name!r}; a key must be text in UTF-8, or a whole number"
            raise line_error(self._number, problem) from None

    def _field_of(self, line: bytes) -> msgspec.Raw:
        try:
            fields = _decode_fields(line.removeprefix(BOM_UTF8))
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            hint = "write each object on a line of its own, as `jq -c` does; for CSV, add --separator"
            raise CorgiError("invalid-argument", f"line {self._number} is no JSON object: {error}", hint=hint) from None
        if self._name not in fields:
            raise line_error(self._number, f"has no field {self._name!r}; its fields are: {', '.join(fields)[:500]}")
        return fields[self._name]
