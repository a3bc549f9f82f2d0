"""The batching pass that runs once per event loop iteration (a "turn").

After the iteration's events are delivered, the pass does the resulting work, then writes the sockets, and then the
disk. Sockets come first so that peers can start their work while this node writes.

An event calls ``wake``. A connection with output calls ``will_write`` and is flushed with a single system call. If only
output or log records are waiting, the pass skips the work.

After a failover, thousands of clients send a request at once. Only READERS_PER_TURN of them are served between two
passes, and the others wait in order, so that heartbeats and votes are not delayed.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol

READERS_PER_TURN = 64


class Writer(Protocol):
    def flush(self) -> None:
        """Write the queued output. Never raises."""
        ...


class Turn:
    """Schedules the pass. ``number`` counts the passes, and ``readers_left`` the clients to serve before the next."""

    __slots__ = ("_deferred", "_dirty", "_finish", "_scheduled", "_wanted", "_work", "loop", "number", "readers_left")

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
        self._deferred: deque[Callable[[], None]] = deque()
        self.number = 0
        self.readers_left = READERS_PER_TURN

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

    def defer(self, resume: Callable[[], None]) -> None:
        """Call ``resume`` when a client that found no ``readers_left`` may be served."""
        self._deferred.append(resume)
        self.will_finish()

    def _run(self) -> None:
        self.number += 1
        self.readers_left = READERS_PER_TURN
        while self._deferred and self.readers_left:
            self.readers_left -= 1
            self._deferred.popleft()()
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
        if self._wanted or self._dirty or self._deferred:
            self.will_finish()
