"""Input from files and stdin, decompressed and converted to UTF-8.

Only a byte order mark or a given encoding causes a conversion; other bytes pass unchanged. Input is streamed as it
arrives.
"""

from __future__ import annotations

import codecs
import io
from collections.abc import Callable, Iterator
from itertools import chain
from typing import IO, TYPE_CHECKING, cast, override

lazy from xopen import xopen

from corgi.base.errors import CorgiError
from corgi.base.support.text import marked_encoding

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

CHUNK_BYTES = 64 * 1024
STDIN = ("-", "/dev/stdin")  # the default, and the name that main.py substitutes for "-"
_HEAD_BYTES = 6  # the longest signature or byte order mark


def open_source(path: str, encoding: str | None = None) -> io.BufferedReader:
    """Open a file, or stdin for "-". Opening and reading both raise CorgiError "invalid-argument".

    ``encoding`` is that of input without a byte order mark.
    """
    try:
        raw = io.FileIO(0, closefd=False) if path in STDIN else io.FileIO(path)
    except OSError as error:
        raise unreadable(path, error) from None
    return io.BufferedReader(_ChunkReader(_converted(path, raw, encoding), raw), CHUNK_BYTES)


def check_encoding(name: str | None) -> None:
    """Raise CorgiError "invalid-argument" unless Python has a text encoding of this name."""
    if name is None:
        return
    try:
        "".encode(name)
    except LookupError, ValueError:
        hint = "use a name such as utf-16-le, cp1252 or latin-1"
        raise CorgiError("invalid-argument", f"--encoding {name!r} is not a text encoding", hint=hint) from None


def unreadable(path: str, error: Exception) -> CorgiError:
    """Build the error for a file that cannot be read."""
    why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    if isinstance(error, UnicodeError):
        why = f"it is not valid {getattr(error, 'encoding', 'text')} ({getattr(error, 'reason', error)})"
    name = "stdin" if path in STDIN else f"the file {path!r}"
    return CorgiError("invalid-argument", f"{name} cannot be read: {why}", hint="check the path and the file")


class _ChunkReader(io.RawIOBase):
    """A file object over an iterator of byte chunks. Closing it closes the source."""

    def __init__(self, pieces: Iterator[bytes], source: io.RawIOBase | None = None) -> None:
        self._pieces = pieces
        self._source = source
        self._left = memoryview(b"")

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: WriteableBuffer, /) -> int:
        into = memoryview(buffer).cast("B")
        while not self._left:
            piece = next(self._pieces, None)
            if piece is None:
                return 0
            self._left = memoryview(piece)
        size = min(len(into), len(self._left))
        into[:size] = self._left[:size]
        self._left = self._left[size:]
        return size

    @override
    def close(self) -> None:
        if self._source is not None:
            self._source.close()
        super().close()


def _converted(path: str, raw: io.FileIO, encoding: str | None) -> Iterator[bytes]:
    try:
        _, pieces = _peek(_read_chunks(raw))
        # This stream has no name, so only its content decides whether it is compressed.
        with xopen(io.BufferedReader(_ChunkReader(pieces), CHUNK_BYTES), "rb", threads=0) as stream:
            head, pieces = _peek(_read_chunks(stream))
            marked = marked_encoding(head)
            if (encoding := marked or encoding) is None:
                yield from pieces
                return
            errors = "surrogateescape" if marked == "utf-8-sig" else "strict"  # only that mark is removed
            for text in codecs.iterdecode(pieces, encoding, errors):
                yield text.encode(errors=errors)
    except Exception as error:  # noqa: BLE001 - each of xopen's decompressors has its own errors
        raise unreadable(path, error) from None


def _read_chunks(stream: io.RawIOBase | io.BufferedIOBase | IO[bytes]) -> Iterator[bytes]:
    """Yield chunks as soon as they are available."""
    read = cast("Callable[[int], bytes]", getattr(stream, "read1", stream.read))
    while piece := read(CHUNK_BYTES):
        yield piece


def _peek(pieces: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Return a first chunk that splits no signature, and all the chunks. A short first line is not held back."""
    head = b""
    while len(head) < _HEAD_BYTES and b"\n" not in head and (piece := next(pieces, b"")):
        head += piece
    return head, chain([head], pieces)
