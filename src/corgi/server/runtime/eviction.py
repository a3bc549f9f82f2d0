"""Removal of log data from the page cache when no reader is expected to want it (ADR 30).

Consumers read from leaders. What a node writes as a follower, or copies in the background, would only displace the data
that they do read. Once synced, it is evicted, and the kernel reuses its pages for the next writes. This is only a hint:
evicted data is read from the disk.
"""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from corgi.base.limits import KIB, MIB
from corgi.base.ports import LogRecord, RecordKind
from corgi.server.runtime import platform
from corgi.server.runtime.segments import segment_path

RUN_BYTES_MIN = 64 * KIB  # shorter runs are left alone: they are not worth a system call
JOB_BYTES = 4 * MIB  # runs are collected until they have this much, so that they share a thread switch
RUNS_MAX = 1024  # that wait while the thread is blocked; any more stay cached

Run = tuple[int, int, int]  # segment, offset and length
Background = Callable[[Callable[[], None], Callable[[object], None]], None]  # runs a job off the loop, then a callback


class Evictor:
    """Collects runs of unwanted records, and evicts them in one background job at a time."""

    def __init__(self, folder: Path, segment_bytes: int, background: Background) -> None:
        self._folder = folder
        self._segment_bytes = segment_bytes
        self._background = background
        self._runs: list[Run] = []
        self._bytes = 0
        self._busy = False

    def synced(self, records: Sequence[LogRecord]) -> None:
        """Note the records of one batch, which is now durable."""
        start = end = 0
        for record in records:
            if _is_unwanted(record):
                start, end = start or record.position, record.position + len(record.payload)
            elif start:
                self._add(start, end)
                start = 0
        if start:
            self._add(start, end)
        self._start()

    def _add(self, start: int, end: int) -> None:
        if end - start >= RUN_BYTES_MIN and len(self._runs) < RUNS_MAX:
            self._runs.append((*divmod(start, self._segment_bytes), end - start))
            self._bytes += end - start

    def _start(self) -> None:
        if self._bytes >= JOB_BYTES and not self._busy:
            runs, self._runs, self._bytes, self._busy = self._runs, [], 0, True
            self._background(partial(_evict, self._folder, runs), self._finished)

    def _finished(self, _result: object) -> None:
        self._busy = False


def _is_unwanted(record: LogRecord) -> bool:
    """Return whether this is a vote for another node's proposal, or a copy of older data, in a durable group."""
    voted = record.kind is RecordKind.ACCEPT and record.release is not None
    return not record.lazy and (voted or record.kind in (RecordKind.LEARNED, RecordKind.STORE))


def _evict(folder: Path, runs: Sequence[Run]) -> None:
    for segment in {run[0] for run in runs}:
        with suppress(OSError):  # the segment has been deleted, or there is no file descriptor to spare
            fd = os.open(segment_path(folder, segment), os.O_RDONLY)
            try:
                for _, offset, length in [run for run in runs if run[0] == segment]:
                    platform.advise(fd, offset, length, "DONTNEED")
            finally:
                os.close(fd)
