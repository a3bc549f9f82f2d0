"""The history writer of a client. It writes each operation when it ends, and unfinished ones as open on exit."""

from pathlib import Path
from typing import Self

from corgi.lab.history.lines import HistoryLine, Line, SendLine, encode_line
from corgi.lab.history.model import OPEN

BUFFER_BYTES = 1 << 20


class Recorder:
    """A history file, used as a context manager."""

    def __init__(self, path: Path, *, at_once: bool = False) -> None:
        """With ``at_once``, lines are unbuffered and survive a kill of the process."""
        self._file = path.open("wb", buffering=0 if at_once else BUFFER_BYTES)
        self._open: dict[tuple[str, str], SendLine] = {}

    def head(self, software: str) -> None:
        """Write the first line of a complete history. Partial files do not have one."""
        self.write(HistoryLine(1, software))

    def write(self, line: Line) -> None:
        self._file.write(encode_line(line))

    def copy(self, part: Path) -> None:
        """Append the lines of another file. Skip an incomplete last line, which a killed writer may leave."""
        for line in part.read_bytes().splitlines(keepends=True):
            if line.endswith(b"\n"):
                self._file.write(line)

    def began(self, send: SendLine) -> None:
        """Remember a send that has started. Its status must be ``open``."""
        assert send.status == OPEN
        self._open[send.process, send.values[0]] = send

    def ended(self, send: SendLine) -> None:
        """Write a send with its outcome."""
        del self._open[send.process, send.values[0]]
        self.write(send)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for send in self._open.values():
            self.write(send)
        self._file.close()
