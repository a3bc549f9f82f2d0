"""How many clients a node takes at a time: as many as its limit of open files allows beside its own work.

The files of the log, of snapshots and of the links to other nodes come first, whoever else is there: a node that cannot
begin the next segment of its log has to stop. A client too many is told so and why; a connection of which is not known
yet whose it is may be another node's, so a few of these are always taken, and the oldest goes when there are more.

Invariant: with all places taken, FILES_KEPT files can still be opened.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import resource
from collections.abc import Sized
from typing import Protocol

from corgi.base.errors import CorgiError
from corgi.base.limits import FILES_KEPT, NEWCOMERS_MAX, PEERS_KEPT

NO_FILES = frozenset({errno.EMFILE, errno.ENFILE})  # it may go in a moment: nothing is wrong with the disk
FILES_RETRY_S = 0.05
WARN_ABOVE = 0.8  # of all places

logger = logging.getLogger("corgi.net")


class Guest(Protocol):
    """A connection."""

    def abort(self) -> None: ...


def raise_file_limit() -> None:
    """Let this process open as many files as it may allow itself."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # as it was then
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


class Places:
    """Of all listeners of a node together. ``taken`` of ``most`` places are."""

    def __init__(self, files: int | None = None) -> None:
        """``files``: how many may be open, if not what the system tells."""
        self.files = resource.getrlimit(resource.RLIMIT_NOFILE)[0] if files is None else files
        self.peers: Sized = ()  # each has two links
        self._free = self.files - len(os.listdir("/proc/self/fd"))
        self._clients: set[Guest] = set()
        self._newcomers: dict[Guest, None] = {}  # the oldest first; those that were refused and have not gone as well
        self._warned = False

    @property
    def most(self) -> int:
        free = max(self._free - 2 * max(len(self.peers) - PEERS_KEPT, 0), 0)
        return max(free - FILES_KEPT, free // 4)

    @property
    def taken(self) -> int:
        return len(self._clients)

    def come(self, guest: Guest) -> None:
        """Somebody has connected."""
        self._newcomers[guest] = None
        if len(self._newcomers) > NEWCOMERS_MAX and len(self._clients) + len(self._newcomers) > self.most:
            oldest = next(iter(self._newcomers))
            del self._newcomers[oldest]
            oldest.abort()

    def take(self, guest: Guest) -> None:
        """It is a client. Raises CorgiError "overloaded" if there is no place for it."""
        if len(self._clients) >= self.most:
            raise CorgiError(
                "overloaded", f"the node takes no more than {self.most} clients: it may have {self.files} open files"
            )
        self._newcomers.pop(guest, None)
        self._clients.add(guest)
        self._warn()

    def leave(self, guest: Guest) -> None:
        """It has gone, or is another node's link."""
        self._newcomers.pop(guest, None)
        self._clients.discard(guest)

    def _warn(self) -> None:
        """Once each time that few places are left."""
        if len(self._clients) < self.most * WARN_ABOVE:
            self._warned = self._warned and len(self._clients) > self.most * WARN_ABOVE / 2
        elif not self._warned:
            self._warned = True
            logger.warning(
                "%d clients of at most %d are there, because this process may have %d open files: raise that limit "
                "(ulimit -n, LimitNOFILE=) before it is reached", len(self._clients), self.most, self.files
            )  # fmt: skip
