"""The batching pass that runs once per event loop iteration (a "turn").

After the iteration's events are delivered, the pass does the resulting work, then writes the sockets, and then the
disk. Sockets come first so that peers can start their work while this node writes.

An event calls ``wake``. A connection with output calls ``will_write`` and is flushed with a single system call.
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

    __slots__ = ("_awake", "_dirty", "_finish", "_work", "loop", "number")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Callable[[], None],
        finish: Callable[[], None] = lambda: None,
    ) -> None:
        """``work`` is called before the sockets are written, and ``finish`` after."""
        self.loop = loop
        self._work = work
        self._finish = finish
        self._awake = False
        self._dirty: list[Writer] = []
        self.number = 0

    def wake(self) -> None:
        """Run the pass at the end of this iteration."""
        if not self._awake:
            self._awake = True
            self.loop.call_soon(self._run)

    def will_write(self, writer: Writer) -> None:
        """Flush ``writer`` in the next pass. A writer calls this at most once per flush."""
        self._dirty.append(writer)
        if not self._awake:
            self._awake = True
            self.loop.call_soon(self._run)

    def _run(self) -> None:
        self._awake = False
        self.number += 1
        self._work()
        dirty, self._dirty = self._dirty, []
        for writer in dirty:
            writer.flush()
        self._finish()
