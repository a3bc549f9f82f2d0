"""Messages to the user on stderr, and text formatting. Imports little, so that any command can use it cheaply."""

import os
import sys
from typing import TextIO

from corgi.base.errors import CorgiError
from corgi.base.support.formatting import format_bytes, format_duration, plural, printable

__all__ = [
    "discard_output", "format_bytes", "format_duration", "one_line", "plural", "print_error", "printable", "say",
]  # fmt: skip


def is_declined(question: str) -> bool:
    """Ask for confirmation on a terminal. Without one, nothing is asked or declined."""
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        return False
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    return sys.stdin.readline().strip().lower() not in ("y", "yes")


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


def one_line(text: str) -> str:
    """Escape control characters and line breaks."""
    return printable(text).replace("\n", r"\n")


def discard_output(stream: TextIO) -> None:
    """Redirect an unwritable stream to the null device, so that the final flush at exit does not fail."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)
