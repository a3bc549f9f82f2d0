"""The batching pass that runs once per event loop iteration (a "turn").

After the iteration's events are delivered, the pass does the resulting work, then writes the sockets, and then the
disk. Sockets come first so that peers can start their work while this node writes.

An event calls ``wake``. A connection with output calls ``will_write`` and is flushed with a single system call. If only
output or log records are waiting, the pass skips the work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol


class Writer(Protocol):
    def flush(self) -> None:
        """Write the queued output. Never raises."""
        ...


class Turn:
    """Schedules the pass for one event loop. ``number`` counts the passes."""

    __slots__ = ("_dirty", "_finish", "_scheduled", "_wanted", "_work", "loop", "number")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Callable[[], None],
        finish: Callable[[bool], None] = lambda _: None,
    ) -> None:
        """``work`` is called before the sockets are written. ``finish`` is called after, with whether it was."""
        self.loop = loop
        self._work = work
        self._finish = finish
        self._scheduled = False  # a pass is scheduled, or is running and has not yet reached ``finish``
        self._wanted = False
        self._dirty: list[Writer] = []
        self.number = 0

    def wake(self) -> None:
        """Run the whole pass at the end of this iteration, or of the next one if it is running."""
        self._wanted = True
        if not self._scheduled:
            self._scheduled = True
            self.loop.call_soon(self._run)

    def will_write(self, writer: Writer) -> None:
        """Flush ``writer`` in this iteration's pass. A writer calls this at most once per flush."""
        self._dirty.append(writer)
        if not self._scheduled:
            self._scheduled = True
            self.loop.call_soon(self._run)

    def will_finish(self) -> None:
        """Ensure that ``finish`` is called in this iteration."""
        if not self._scheduled:
            self._scheduled = True
            self.loop.call_soon(self._run)

    def _run(self) -> None:
        self.number += 1
        wanted, self._wanted = self._wanted, False
        try:
            if wanted:
                self._work()
            dirty, self._dirty = self._dirty, []
            for writer in dirty:
                writer.flush()
        finally:
            self._scheduled = False
        self._finish(wanted)
        if self._wanted or self._dirty:
            self.will_finish()
