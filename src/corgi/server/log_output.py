"""A log handler that never blocks its caller, whatever the reader of the output does.

A thread writes the lines. If its reader stops, up to WAITING_BYTES_MAX wait, and later lines are dropped and counted.
"""

import logging
import os
import select
import threading
import time
from collections import deque
from typing import override

from corgi.base.limits import MIB

WAITING_BYTES_MAX = 1 * MIB
BLOCKED_S = 2.0  # a write that takes this long is reported
FLUSH_S = 1.0  # the longest wait for the reader, when the process ends


class BackgroundHandler(logging.Handler):
    """Writes to a file descriptor. It does not use ``sys.stderr``, whose lock a blocked thread would keep."""

    def __init__(self, fd: int) -> None:
        super().__init__()
        self._fd = fd
        self._changed = threading.Condition()
        self._lines: deque[bytes] = deque()
        self._waiting_bytes = 0  # including the line that is being written
        self._writing_since: float | None = None
        self._dropped = 0
        self._unreported = 0  # dropped lines that the output does not mention yet
        self._is_closed = False
        threading.Thread(target=self._run, name="corgi-output", daemon=True).start()

    def gauges(self) -> dict[str, float]:
        """Return whether the output is blocked, the bytes that wait for it, and the lines that were dropped."""
        since = self._writing_since
        return {
            "output_blocked": float(since is not None and time.monotonic() - since > BLOCKED_S),
            "output_waiting_bytes": self._waiting_bytes,
            "output_lines_dropped": self._dropped,
        }

    @override
    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self._encode(record)
        except Exception:  # noqa: BLE001 - as in every handler, a faulty record must not reach the caller
            self.handleError(record)
            return
        with self._changed:
            if self._lines and self._waiting_bytes + len(line) > WAITING_BYTES_MAX:
                self._dropped += 1
                self._unreported += 1
            else:
                self._queue(line)

    @override
    def flush(self) -> None:
        """Wait until the lines are written, but not for a reader that has stopped."""
        with self._changed:
            self._changed.wait_for(lambda: not self._waiting_bytes, FLUSH_S)

    @override
    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        super().close()

    def _encode(self, record: logging.LogRecord) -> bytes:
        return (self.format(record) + "\n").encode(errors="backslashreplace")

    def _queue(self, line: bytes) -> None:
        self._lines.append(line)
        self._waiting_bytes += len(line)
        self._changed.notify_all()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines or self._is_closed)
                if not self._lines:
                    return
                line = self._lines.popleft()
            self._writing_since = time.monotonic()
            is_written = self._write(line)
            self._writing_since = None
            with self._changed:
                self._waiting_bytes -= len(line)
                self._dropped += not is_written
                if self._unreported and not self._lines:
                    self._report_drops()
                self._changed.notify_all()

    def _write(self, line: bytes) -> bool:
        """Write a whole line. Return False if the output is closed or its disk is full."""
        rest = memoryview(line)
        while rest:
            try:
                rest = rest[os.write(self._fd, rest) :]
            except BlockingIOError:  # another process has made the shared descriptor non-blocking
                select.select((), (self._fd,), ())
            except OSError:
                return False
        return True

    def _report_drops(self) -> None:
        facts = {"lines": self._unreported, "message": "the reader of this output had stopped"}
        fields = {"name": "corgi", "msg": "log-lines-dropped", "levelname": "WARNING", "facts": facts}
        self._unreported = 0
        self._queue(self._encode(logging.makeLogRecord(fields)))
