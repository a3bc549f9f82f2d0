"""The hand-over of messages from a client's event loop to any thread or foreign event loop."""

import socket
import threading
from collections import deque
from collections.abc import Callable, Iterable

from corgi.base.errors import CorgiError


class Inbox[T]:
    """A thread-safe queue that ends with an error.

    Invariant: the descriptor is readable exactly while items can be taken or the inbox has ended.
    """

    def __init__(self) -> None:
        self.error: CorgiError | None = None
        self._items: deque[T] = deque()
        self._changed = threading.Condition(threading.RLock())  # a signal handler may interrupt its holder
        self._sockets: tuple[socket.socket, socket.socket] | None = None  # unlike a pipe, selectable on every platform
        self._readable = False
        self._closed = False
        self._holds = 0

    def __len__(self) -> int:
        return len(self._items)

    def put(self, items: list[T]) -> None:
        with self._changed:
            self._items += items
            self._signal()
            self._changed.notify(len(items))

    def take(self, limit: int, timeout_s: float | None = 0) -> list[T]:
        """Return up to ``limit`` items, waiting for the first one. Raises the error of an ended inbox."""
        with self._changed:
            if timeout_s != 0:
                self._changed.wait_for(lambda: (self._items and not self._holds) or self.error, timeout_s)
            if self.error is not None:
                raise self.error.copy()
            taken = [self._items.popleft() for _ in range(0 if self._holds else min(limit, len(self._items)))]
            self._signal()
            return taken

    def hold(self, items: list[T]) -> None:
        """Put items back at the front, and let nothing be taken until ``resume`` is called."""
        with self._changed:
            self._items.extendleft(reversed(items))
            self._holds += 1
            self._signal()

    def resume(self) -> None:
        with self._changed:
            self._holds -= 1
            self._signal()
            self._changed.notify_all()

    def remove(self, choose: Callable[[deque[T]], Iterable[T]]) -> list[T]:
        """Remove and return the items that ``choose`` selects from those waiting."""
        with self._changed:
            removed = list(choose(self._items))
            identities = set(map(id, removed))
            self._items = deque([item for item in self._items if id(item) not in identities])
            self._signal()
            return removed

    def end(self, error: CorgiError) -> None:
        """Drop the items, and make every call of ``take`` raise."""
        with self._changed:
            self.error = self.error or error
            self._items.clear()
            self._signal()
            self._changed.notify_all()

    def fileno(self) -> int:
        """Return the descriptor, or -1 after ``close``."""
        with self._changed:
            if self._sockets is None and not self._closed:
                self._sockets = socket.socketpair()
                self._signal()
            return -1 if self._sockets is None else self._sockets[0].fileno()

    def close(self) -> None:
        """Close the descriptor."""
        with self._changed:
            sockets, self._sockets, self._closed = self._sockets, None, True
        for one in sockets or ():
            one.close()

    def _signal(self) -> None:
        wanted = bool(self._items and not self._holds) or self.error is not None
        if self._sockets is not None and wanted != self._readable:
            self._readable = wanted
            if wanted:
                self._sockets[1].send(b"\0")
            else:
                self._sockets[0].recv(1)
