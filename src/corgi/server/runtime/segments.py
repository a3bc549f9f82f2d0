"""Segment files of the write-ahead log: naming, creating, scanning and repairing.

A segment gets its final name only after its header and its space are durable. A file with a segment name therefore has
its full length and a valid header, and anything else is corruption (``log.recovery``).
"""

import contextlib
import errno
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Position
from corgi.base.limits import MIB
from corgi.core.log.record import (
    DATA_FROM,
    RECORD_HEADER_BYTES,
    Damage,
    LogIdentity,
    check_in_place,
    encode_segment_header,
)
from corgi.server.runtime import platform
from corgi.server.runtime.durable import UNFINISHED, sync_folder

SUFFIX = ".wal"
FIRST_FILL_BYTES = 2 * MIB  # zero-filled at creation, so that the first writes are fast
VECTOR_MAX = 1024  # the kernel's limit on buffers per write
BLOCK_BYTES = 4096  # the unit lost with one bad sector
NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})
_ZEROS = bytes(MIB)


def segment_path(folder: Path, number: int) -> Path:
    return folder / f"{number:016x}{SUFFIX}"


def segment_numbers(folder: Path) -> list[int]:
    """Return the segment numbers in ``folder``, ascending. Raises "log-damaged" for an invalid file name."""
    numbers = []
    for path in folder.iterdir():
        if path.suffix != SUFFIX:
            continue
        try:
            number = int(path.stem, 16)
        except ValueError:
            number = -1
        if number < 1 or path != segment_path(folder, number):
            raise CorgiError("log-damaged", f"{path.name} in the log folder is not a valid segment name")
        numbers.append(number)
    return sorted(numbers)


def make_segment(
    folder: Path, identity: LogIdentity, number: int, segment_bytes: int, salt: int, reused: Path | None = None
) -> None:
    """Durably create a segment with its header and preallocated space, or by erasing a file of ``retire_segments``.

    Raises OSError. ENOSPC leaves no file.
    """
    path = segment_path(folder, number)
    unfinished = reused or path.with_name(path.name + UNFINISHED)
    try:
        fd = os.open(unfinished, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            if reused is None:
                os.ftruncate(fd, 0)
                platform.allocate(fd, segment_bytes)
            write_fully(fd, [encode_segment_header(identity, number, segment_bytes, salt)], 0)
            write_zeros(fd, DATA_FROM, segment_bytes if reused else min(FIRST_FILL_BYTES, segment_bytes))
            platform.sync_file(fd)
        finally:
            os.close(fd)
    except OSError:
        unfinished.unlink(missing_ok=True)
        raise
    unfinished.rename(path)
    sync_folder(folder)


def retire_segments(folder: Path, numbers: Sequence[int]) -> list[Path]:
    """Durably remove segments from the log, and return their files for reuse. A start deletes those that are left.

    A file with a second name is skipped, because that may be somebody's copy of the folder.
    """
    retired = []
    for number in numbers:
        path = segment_path(folder, number)
        with contextlib.suppress(OSError):
            if path.stat().st_nlink == 1:
                retired.append(path.rename(path.with_name(path.name + UNFINISHED)))
    if retired:
        sync_folder(folder)
    return retired


def delete_segments(folder: Path, numbers: Sequence[int]) -> None:
    """Delete segments, oldest first, ignoring those that are already gone."""
    for number in sorted(numbers):
        segment_path(folder, number).unlink(missing_ok=True)
    sync_folder(folder)


def write_fully(fd: int, buffers: Sequence[Buffer], offset: int) -> None:
    """Write all of ``buffers`` at ``offset``, continuing after a short write. Raises OSError."""
    for begin in range(0, len(buffers), VECTOR_MAX):
        vector = buffers[begin : begin + VECTOR_MAX]
        wanted = sum(map(len, vector))
        written = os.pwritev(fd, vector, offset)
        offset += written
        if written < wanted:
            _write_rest(fd, b"".join(vector)[written:], offset)
            offset += wanted - written


def _write_rest(fd: int, data: bytes, offset: int) -> None:
    rest = memoryview(data)
    while rest:
        written = os.pwrite(fd, rest, offset)
        if written <= 0:
            raise OSError(errno.EIO, "the write made no progress")
        rest = rest[written:]
        offset += written


def write_zeros(fd: int, start: int, end: int) -> None:
    """Overwrite [start, end) with zeros. Raises OSError."""
    while start < end:
        step = min(end - start, len(_ZEROS))
        write_fully(fd, [memoryview(_ZEROS)[:step]], start)
        start += step


def first_hole(path: Path, start: int) -> int:
    """Return the first allocated but unwritten offset from ``start`` on, or the file size if there is none."""
    fd = os.open(path, os.O_RDONLY)
    try:
        return os.lseek(fd, start, os.SEEK_HOLE)
    except OSError:
        return os.fstat(fd).st_size
    finally:
        os.close(fd)


def rewrite(fd: int, start: int, end: int) -> None:
    """Read and rewrite [start, end), so that the next sync covers it. Raises OSError."""
    while start < end:
        chunk = os.pread(fd, min(end - start, MIB), start)
        if not chunk:
            raise OSError(errno.EIO, "the segment ends too early")
        write_fully(fd, [chunk], start)
        start += len(chunk)


def repair_record(
    folder: Path, identity: LogIdentity, segment_bytes: int, position: Position, payload: bytes
) -> CorgiError | None:
    """Rewrite and sync a record's payload in place, if its header is intact and matches the payload.

    Returns "record-damaged" otherwise, or "disk-failed" if the write fails.
    """
    number, offset = divmod(position, segment_bytes)
    where = f"the record in segment {number:016x} at offset {offset}"
    try:
        fd = os.open(segment_path(folder, number), os.O_RDWR)
    except OSError as error:
        return CorgiError("record-damaged", f"{where} cannot be written: {error}")
    try:
        found = os.pread(fd, RECORD_HEADER_BYTES, offset - RECORD_HEADER_BYTES)
        check_in_place(os.pread(fd, DATA_FROM, 0), found, payload, identity, number)
    except (OSError, Damage, CorgiError) as error:
        os.close(fd)
        return CorgiError("record-damaged", f"{where} cannot be written in place: {error}")
    try:
        write_fully(fd, [payload], offset)
        platform.sync_data(fd)
    except OSError as error:
        return CorgiError("disk-failed", f"{where} cannot be written: {error}")
    finally:
        os.close(fd)
    return None


def open_segments(folder: Path, first: int = 1) -> Iterator[tuple[int, Buffer]]:
    """Yield (number, content) for each segment from ``first`` on, one at a time and at its actual length.

    The caller must release each before requesting the next. Files are read instead of memory-mapped, so an unreadable
    sector becomes zeros, which fail their checksum, instead of killing the process.
    """
    for number in segment_numbers(folder):
        if number < first:
            continue
        fd = os.open(segment_path(folder, number), os.O_RDONLY)
        try:
            size = os.fstat(fd).st_size
            if size == 0:
                yield number, b""
                continue
            with platform.scratch_memory(size) as content, memoryview(content) as view:
                _read_written_part(fd, view)
                yield number, view
        finally:
            os.close(fd)


def _read_written_part(fd: int, into: memoryview) -> None:
    """Read a file into zeroed memory, except for the allocated space at its end that was never written.

    Some file systems have reported recent data as a hole, so reading also continues until it meets a MiB of zeros.
    """
    written = _written_end(fd, len(into))
    platform.advise(fd, 0, len(into), "SEQUENTIAL")
    for start in range(0, len(into), MIB):
        _read_skipping_bad_blocks(fd, into[start : start + MIB], start)
        if start + MIB >= written and bytes(into[start : start + MIB]) == _ZEROS:
            return


def _written_end(fd: int, size: int) -> int:
    """Return the offset from which the file has only holes, or ``size`` if the file system cannot tell."""
    end = 0
    try:
        while end < size:
            end = max(os.lseek(fd, os.lseek(fd, end, os.SEEK_DATA), os.SEEK_HOLE), end + 1)
    except OSError as error:
        return end if error.errno == errno.ENXIO else size
    return size


def _read_skipping_bad_blocks(fd: int, into: memoryview, offset: int) -> None:
    """Fill ``into`` from ``offset``, leaving unreadable blocks as zeros. Raises any OSError other than EIO."""
    try:
        os.preadv(fd, [into], offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        for start in range(0, len(into), BLOCK_BYTES):
            with contextlib.suppress(OSError):
                os.preadv(fd, [into[start : start + BLOCK_BYTES]], offset + start)
