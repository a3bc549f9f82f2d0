"""Non-blocking reads of the log from the page cache, on the event loop, which is cheaper than a thread switch.

Nothing here waits for the disk. A read misses if the data is not cached or the file system lacks RWF_NOWAIT. A file is
opened only after a reader thread has accessed it.
"""

import os
from collections.abc import Container, Iterable
from pathlib import Path

from corgi.base.limits import MIB
from corgi.server.runtime import nowait
from corgi.server.runtime.buffers import uncleared
from corgi.server.runtime.segments import segment_path

LENGTH_MAX = 4 * MIB  # per read: about 1 ms with its checksum
OPEN_MAX = 16  # files kept open


class CachedSegments:
    """Page cache reader for one log. ``freed`` segments are being deleted. ``usable`` is False if unsupported."""

    def __init__(self, folder: Path, freed: Container[int]) -> None:
        self._folder = folder
        self._freed = freed
        self._files: dict[int, int] = {}  # segment number to descriptor, evicted in FIFO order
        self.usable = nowait.read is not None

    def read(self, number: int, offset: int, length: int) -> bytearray | None:
        """Return the bytes if they are all in the page cache, else None."""
        fd = self._files.get(number)
        if fd is None or nowait.read is None or length > LENGTH_MAX:
            return None
        data = uncleared(length)
        try:
            found = nowait.read(fd, data, offset)
        except BlockingIOError:
            return None
        except OSError:  # this file system does not support RWF_NOWAIT
            self.close()
            return None
        return data if found == length else None

    def is_open(self, number: int) -> bool:
        return number in self._files

    def open(self, number: int) -> None:
        """Open a segment that a thread has just read, so that the open does not block."""
        if not self.usable or number in self._files or number in self._freed:
            return
        try:
            fd = os.open(segment_path(self._folder, number), os.O_RDONLY)
        except OSError:  # deleted, or out of descriptors: the threads keep reading it
            return
        if len(self._files) >= OPEN_MAX:
            self.forget([next(iter(self._files))])
        self._files[number] = fd

    def forget(self, numbers: Iterable[int]) -> None:
        """Close the files of these segments."""
        for number in self._files.keys() & set(numbers):
            os.close(self._files.pop(number))

    def close(self) -> None:
        """Close all files. Every later read misses."""
        self.usable = False
        self.forget(list(self._files))
