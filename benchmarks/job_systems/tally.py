"""Counting the handled jobs of a worker's processes, in one small shared file for each."""

import mmap
import os
import struct
import threading
import time
from pathlib import Path
from typing import NamedTuple

_RECORD = struct.Struct("qdd")


class Count(NamedTuple):
    """A number of jobs, and the monotonic times of the first and the last."""

    jobs: int
    first_s: float
    last_s: float


class Tally:
    """The handler of every system. It may be created before a fork."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._shared: mmap.mmap | None = None
        self._jobs = 0
        self._first_s = 0.0

    def add(self) -> str:
        """Count a job, and return its result."""
        with self._lock:
            now = time.monotonic()
            if self._shared is None:
                self._shared, self._first_s = self._open(), now
            self._jobs += 1
            _RECORD.pack_into(self._shared, 0, self._jobs, self._first_s, now)
        return "ok"

    def _open(self) -> mmap.mmap:
        with (self._folder / str(os.getpid())).open("w+b") as file:
            file.truncate(_RECORD.size)
            return mmap.mmap(file.fileno(), _RECORD.size)


def total(folder: Path) -> Count:
    """Return the sum over all processes."""
    records = [path.read_bytes() for path in folder.iterdir()]
    counts = [Count(*_RECORD.unpack(record)) for record in records if any(record)]
    first_s = min((count.first_s for count in counts), default=0.0)
    last_s = max((count.last_s for count in counts), default=0.0)
    return Count(sum(count.jobs for count in counts), first_s, last_s)
