"""Input from files and stdin, decompressed and converted to UTF-8.

Bytes that are not text in a recognized encoding pass through unchanged. Input is streamed as it arrives.
"""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import shutil
import tempfile
import zlib
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path
from typing import IO, TYPE_CHECKING, cast

from corgi.base.errors import CorgiError

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

CHUNK_BYTES = 64 * 1024
STDIN = ("-", "/dev/stdin")  # the default, and the name that main.py substitutes for "-"
_BOMS = {  # longest first: the UTF-32 LE mark starts with the UTF-16 LE mark
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF8: "",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
_GUESS_BYTES = 64  # examined to detect UTF-16 without a byte order mark


def open_source(path: str) -> io.BufferedReader:
    """Open a file, or stdin for "-". Opening and reading both raise CorgiError "invalid-argument"."""
    try:
        raw = io.FileIO(0, closefd=False) if path in STDIN else io.FileIO(path)
    except OSError as error:
        raise unreadable(path, error) from None
    return io.BufferedReader(
        _ChunkReader(_with_file_errors(path, _as_utf8(_unpacked(_read_chunks(raw)))), raw), CHUNK_BYTES
    )


def unreadable(path: str, error: Exception) -> CorgiError:
    """Build the error for a file that cannot be read."""
    why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    if isinstance(error, UnicodeError):
        why = f"it starts as {getattr(error, 'encoding', 'text')} but contains invalid data"
    name = "stdin" if path in STDIN else f"the file {path!r}"
    return CorgiError("invalid-argument", f"{name} cannot be read: {why}", hint="check the path and the file")


class _ChunkReader(io.RawIOBase):
    """A file object over an iterator of byte chunks. Closing it closes the source."""

    def __init__(self, pieces: Iterator[bytes], source: io.RawIOBase | None = None) -> None:
        self._pieces = pieces
        self._source = source
        self._left = memoryview(b"")

    def readable(self) -> bool:
        return True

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

    def close(self) -> None:
        if self._source is not None:
            self._source.close()
        super().close()


def _with_file_errors(path: str, pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Convert read and decode errors into errors that name the file."""
    try:
        yield from pieces
    except (OSError, EOFError, UnicodeError, ValueError, zlib.error, lzma.LZMAError) as error:
        raise unreadable(path, error) from None


def _read_chunks(stream: io.RawIOBase | io.BufferedIOBase | IO[bytes]) -> Iterator[bytes]:
    """Yield chunks as soon as they are available."""
    read = cast("Callable[[int], bytes]", getattr(stream, "read1", stream.read))
    while piece := read(CHUNK_BYTES):
        yield piece


def _peek(pieces: Iterator[bytes], marks: tuple[bytes, ...]) -> tuple[bytes, Iterator[bytes]]:
    """Read enough to recognize one of the signatures ``marks``. Return that head and all the chunks."""
    head = b""
    while any(mark.startswith(head) and len(head) < len(mark) for mark in marks):
        piece = next(pieces, None)
        if piece is None:
            break
        head += piece
    return head, chain([head] if head else [], pieces)


def _unpacked(pieces: Iterator[bytes]) -> Iterator[bytes]:
    head, pieces = _peek(pieces, tuple(_PACKED))
    opener = next((opener for mark, opener in _PACKED.items() if head.startswith(mark)), None)
    if opener is None:
        yield from pieces
        return
    with opener(io.BufferedReader(_ChunkReader(pieces), CHUNK_BYTES)) as stream:
        yield from _read_chunks(stream)


def _open_zstd(packed: io.BufferedReader) -> IO[bytes]:
    """Decompress through temporary files, because the library accepts only whole frames."""
    import cramjam

    with tempfile.TemporaryDirectory(prefix="corgi-") as folder:
        source, plain = Path(folder, "packed"), Path(folder, "plain")
        with source.open("wb") as file:
            shutil.copyfileobj(packed, file)
        plain.touch()
        try:
            cramjam.zstd.decompress_into(cramjam.File(str(source)), cramjam.File(str(plain)))
        except cramjam.DecompressionError as error:
            raise ValueError(f"it is corrupt or truncated ({error})") from None
        return plain.open("rb")  # stays readable after the folder is removed


_PACKED: dict[bytes, Callable[[io.BufferedReader], IO[bytes]]] = {
    b"\x1f\x8b": lambda packed: cast("IO[bytes]", gzip.GzipFile(fileobj=packed)),
    b"BZh": lambda packed: cast("IO[bytes]", bz2.BZ2File(packed)),
    b"\xfd7zXZ\x00": lambda packed: cast("IO[bytes]", lzma.LZMAFile(packed)),  # noqa: SIM115 - the caller closes it
    b"\x28\xb5\x2f\xfd": _open_zstd,
}


def _as_utf8(pieces: Iterator[bytes]) -> Iterator[bytes]:
    head, pieces = _peek(pieces, tuple(_BOMS))
    mark = next((mark for mark in _BOMS if head.startswith(mark)), b"")
    encoding = _BOMS[mark] if mark else _guess(head)
    first = next(pieces, b"")[len(mark) :]
    if not encoding:
        if first:
            yield first
        yield from pieces
        return
    decoder = codecs.getincrementaldecoder(encoding)()
    for piece in chain([first], pieces):
        if text := decoder.decode(piece):
            yield text.encode()
    decoder.decode(b"", final=True)


def _guess(head: bytes) -> str:
    """Detect UTF-16 without a byte order mark: in Latin text, every other byte is zero."""
    head = head[:_GUESS_BYTES]
    even, odd = head[::2], head[1::2]
    if len(head) < 4:
        return ""
    if not any(odd) and all(even):
        return "utf-16-le"
    return "utf-16-be" if not any(even) and all(odd) else ""
