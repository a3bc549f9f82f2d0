"""Display of message values as JSON, text or hex, and of task messages by name and arguments."""

import re
from typing import NamedTuple

import msgspec

from corgi import Message
from corgi.gateway.console.formats import text_of

SHOWN_BYTES_MAX = 64 * 1024
HEX_BYTES_MAX = 4 * 1024
TOKENS_MAX = 4_000  # larger documents are not coloured
PREVIEW_CHARACTERS = 160
_TOKEN = re.compile(r'(?P<name>"(?:[^"\\]|\\.)*"(?=:))|(?P<string>"(?:[^"\\]|\\.)*")|(?P<literal>[\w.+-]+)|[^"\w.+-]+')
_BINARY = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")


class Payload(NamedTuple):
    """A value for display.

    Attributes:
        form: "json", "text" or "hex".
        parts: Pieces of plain text, each with its syntax class.
        forms: The forms in which the value can be shown.
        cut: Whether the end was left out.
    """

    form: str
    parts: list[tuple[str, str]]
    forms: tuple[str, ...]
    cut: bool


class Task(NamedTuple):
    """A task of Celery, Django, Dramatiq or Taskiq."""

    name: str
    arguments: str
    id: str


def payload(value: bytes, wanted: str = "", decoded: bytes = b"") -> Payload:
    """Prepare a value in the form ``wanted``, or else in the one that fits best. ``decoded`` is its JSON form."""
    document = _indented(decoded or value) or decoded[:SHOWN_BYTES_MAX].decode(errors="ignore")
    forms = ("json", "text", "hex") if document else ("text", "hex") if _is_text(value) else ("hex", "text")
    form = wanted if wanted in forms else forms[0]
    if form == "json":
        parts = [(token.lastgroup or "", token[0]) for token in _TOKEN.finditer(document)]
        return Payload(
            form, parts if len(parts) <= TOKENS_MAX else [("", document)], forms, len(decoded) > SHOWN_BYTES_MAX
        )
    if form == "text":
        text = value[:SHOWN_BYTES_MAX].decode(errors="backslashreplace")
        return Payload(form, [("", text)], forms, len(value) > SHOWN_BYTES_MAX)
    return Payload(form, [("", _hex_dump(value[:HEX_BYTES_MAX]))], forms, len(value) > HEX_BYTES_MAX)


def preview(value: bytes | None) -> str:
    """Return the start of a value on one line."""
    if value is None:
        return "(tombstone)"
    if _is_text(value[: 4 * PREVIEW_CHARACTERS]):
        return " ".join(text_of(value, PREVIEW_CHARACTERS).split()) or "(empty)"
    return value[:24].hex(" ") + (" …" if len(value) > 24 else "")


def task_of(message: Message[bytes]) -> Task | None:
    """Return the task that the headers of a task adapter describe. The body is never decoded."""
    name = message.header("task")
    if not name:
        return None
    positional = text_of(message.header("argsrepr"), 1_000)
    if positional[:1] + positional[-1:] in ("()", "[]"):
        positional = positional[1:-1].removesuffix(",")
    named = text_of(message.header("kwargsrepr"), 1_000)
    arguments = [part for part in (positional, "" if named in ("", "{}") else f"**{named}") if part]
    return Task(text_of(name), ", ".join(arguments), text_of(message.header("id")))


def _indented(value: bytes) -> str:
    """Return a JSON document with indentation and its numbers unchanged, or "" if it is not one or is too large."""
    if len(value) > SHOWN_BYTES_MAX:
        return ""
    try:
        document = msgspec.json.format(value, indent=2)
        return document.decode() if len(document) <= 4 * SHOWN_BYTES_MAX else ""
    except ValueError, RecursionError, msgspec.DecodeError:
        return ""


def _is_text(value: bytes) -> bool:
    start = value[:SHOWN_BYTES_MAX]
    try:
        start.decode()
    except UnicodeDecodeError as error:
        if error.reason != "unexpected end of data":
            return False
    return _BINARY.search(start) is None


def _hex_dump(value: bytes) -> str:
    rows = [(at, value[at : at + 16]) for at in range(0, len(value), 16)]
    return "\n".join(
        f"{at:04x}  {row.hex(' '):47}  {''.join([chr(b) if 32 <= b < 127 else '.' for b in row])}" for at, row in rows
    )
