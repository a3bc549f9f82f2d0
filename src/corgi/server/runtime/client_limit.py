"""The client connection limit, derived from the process's limit on open files.

Descriptors for the log, snapshots and peer links are reserved first, because a node that cannot open its next log
segment must stop. A client over the limit gets an error that explains it. An unidentified connection may be a peer, so
a few are always accepted, and the oldest is dropped when there are too many.

Invariant: with the client limit reached, FILES_KEPT files can still be opened.
"""

import errno
import logging
from collections.abc import Sized
from typing import Protocol

from corgi.base.errors import CorgiError
from corgi.base.limits import FILES_KEPT, NEWCOMERS_MAX, PEERS_KEPT
from corgi.server.runtime import platform

NO_FILES = frozenset({errno.EMFILE, errno.ENFILE})  # transient, and not a disk fault
FILES_RETRY_S = 0.05
WARN_ABOVE = 0.8  # share of the limit

logger = logging.getLogger("corgi.net")


class Abortable(Protocol):
    """A connection."""

    def abort(self) -> None: ...


class ClientLimit:
    """Counts the clients of all of a node's listeners against one limit."""

    def __init__(self, files: int | None = None) -> None:
        """``files`` overrides the process's limit on open files."""
        self.files = platform.file_limit() if files is None else files
        self.peers: Sized = ()  # each has two links
        self._free = self.files - platform.open_files()
        self._clients: set[Abortable] = set()
        self._newcomers: dict[Abortable, None] = {}  # unidentified or refused connections, oldest first
        self._warned = False

    @property
    def limit(self) -> int:
        free = max(self._free - 2 * max(len(self.peers) - PEERS_KEPT, 0), 0)
        return max(free - FILES_KEPT, free // 4)

    @property
    def taken(self) -> int:
        return len(self._clients)

    def opened(self, connection: Abortable) -> None:
        """Register a new, unidentified connection."""
        self._newcomers[connection] = None
        if len(self._newcomers) > NEWCOMERS_MAX and len(self._clients) + len(self._newcomers) > self.limit:
            oldest = next(iter(self._newcomers))
            del self._newcomers[oldest]
            oldest.abort()

    def admit(self, connection: Abortable) -> None:
        """Admit a connection as a client. Raises CorgiError "overloaded" at the limit."""
        if len(self._clients) >= self.limit:
            raise CorgiError(
                "overloaded",
                f"the node accepts at most {self.limit} clients, because it is limited to {self.files} open files",
            )
        self._newcomers.pop(connection, None)
        self._clients.add(connection)
        self._warn()

    def closed(self, connection: Abortable) -> None:
        """Unregister a connection that has closed or is a peer link."""
        self._newcomers.pop(connection, None)
        self._clients.discard(connection)

    def _warn(self) -> None:
        """Warn once each time the client count approaches the limit."""
        if len(self._clients) < self.limit * WARN_ABOVE:
            self._warned = self._warned and len(self._clients) > self.limit * WARN_ABOVE / 2
        elif not self._warned:
            self._warned = True
            logger.warning(
                "%d of at most %d clients are connected; the limit results from this process's limit of %d "
"open files: raise it with ulimit -n or LimitNOFILE=", len(self._clients), self.limit, self.files
            )  # fmt: skip
