"""Messages to the user on stderr, and text formatting. Imports little, so that any command can use it cheaply."""

from __future__ import annotations

import os
import sys
from typing import TextIO

from corgi.base.errors import CorgiError


def say(text: str) -> None:
    """Write one or more lines to stderr. The text is dropped if stderr cannot be written."""
    try:
        sys.stderr.write(text + "\n")
        sys.stderr.flush()
    except OSError:
        discard_output(sys.stderr)


def print_error(error: CorgiError) -> None:
    """Print ``error: message [code]`` and ``hint: hint``."""
    say(f"error: {printable(error.message)} [{error.code}]")
    if error.hint:
        say(f"hint: {printable(error.hint)}")


def printable(text: str) -> str:
    """Escape control characters in untrusted text, so that it cannot rewrite the terminal."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c == "\n" else f"\\x{ord(c):02x}" for c in text)


def one_line(text: str) -> str:
    """Escape control characters and line breaks."""
    return printable(text).replace("\n", r"\n")


def discard_output(stream: TextIO) -> None:
    """Redirect an unwritable stream to the null device, so that the final flush at exit does not fail."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)


def plural(number: int, noun: str) -> str:
    """Format a count: "1 message", "2 messages"."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def format_duration(seconds: float) -> str:
    """Format a duration: "12 s", "5 min", "3 h", "9 d"."""
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def format_bytes(size: int | None) -> str:
    """Format a size: "512 B", "64 MiB", or "-" if it is unknown."""
    if size is None:
        return "-"
    for unit, name in ((2**30, "GiB"), (2**20, "MiB"), (2**10, "KiB")):
        if size >= 2 * unit:
            return f"{size / unit:.0f} {name}"
    return f"{size} B"
