"""Watchlists: the partitions that a client polls again and again, and which of them need a visit.

A watchlist stays registered with its partitions between polls. Each partition is either *active*, and then part of the
next poll, or *quiet*. A quiet partition costs nothing until its log changes, which makes it active.

Invariant: while a request is pending, ``parts`` has the part of each active watch, in the same order.
"""

from collections.abc import Callable
from typing import Any

from corgi.base.ports import ClientSession
from corgi.core.delivery.parts import Part
from corgi.core.delivery.ports import AppliedLog


class Watch:
    """One partition of a watchlist. ``part`` is that of its latest poll, and ``log`` is where it is registered."""

    __slots__ = ("log", "part")

    part: Part

    def __init__(self) -> None:
        self.log: AppliedLog | None = None


class Watchlist[W: Watch]:
    """The watches of one reader.

    Attributes:
        on_news: Set while a poll waits. It is called when one of the partitions has changed.
        on_close: Called when the watchlist is closed, by its reader or because the client has disconnected.
    """

    __slots__ = ("_all", "_watches", "active", "client", "on_close", "on_news", "parts")

    def __init__(self, watchlists: Watchlists, client: ClientSession, on_close: Callable[[], None]) -> None:
        self._all = watchlists
        self._watches: dict[W, None] = {}  # those that are registered
        self.client = client
        self.active: dict[W, None] = {}
        self.parts: list[Part] = []
        self.on_news: Callable[[], None] | None = None
        self.on_close = on_close
        watchlists.by_client.setdefault(client, {})[self] = None

    def __len__(self) -> int:
        return len(self._watches)

    def prepare(self, part_of: Callable[[W], Part]) -> None:
        """Give each active watch a new part for the next poll, and register it with that part's log."""
        self.parts = []
        for watch in self.active:
            part = watch.part = part_of(watch)
            self.parts.append(part)
            if part.log is watch.log:
                continue
            self._unregister(watch)
            if part.log is not None:
                watch.log = part.log
                self._watches[watch] = None
                self._all.by_log.setdefault(part.log, {})[watch] = self

    def remove(self, watch: W) -> None:
        """Stop watching a partition. No request may be pending."""
        self.active.pop(watch, None)
        self._unregister(watch)

    def close(self) -> None:
        """Unregister everything. Only the first call has an effect."""
        of_client = self._all.by_client.get(self.client, {})
        if self not in of_client:
            return
        del of_client[self]
        if not of_client:
            del self._all.by_client[self.client]
        for watch in list(self._watches):
            self._unregister(watch)
        self.on_close()
        del self.on_close  # it refers to the reader, which refers to this object

    def _unregister(self, watch: W) -> None:
        if watch.log is None:
            return
        of_log = self._all.by_log[watch.log]
        del of_log[watch]
        if not of_log:
            del self._all.by_log[watch.log]
        del self._watches[watch]
        watch.log = None


class Watchlists:
    """All watchlists of a node."""

    __slots__ = ("by_client", "by_log")

    def __init__(self) -> None:
        self.by_client: dict[ClientSession, dict[Watchlist[Any], None]] = {}
        self.by_log: dict[AppliedLog, dict[Watch, Watchlist[Any]]] = {}

    def changed(self, log: AppliedLog) -> None:
        """Activate the watches of a log that has at least one, and add them to the pending polls."""
        for watch, watchlist in self.by_log[log].items():
            if watch not in watchlist.active:
                watchlist.active[watch] = None
                watchlist.parts.append(watch.part)
            if watchlist.on_news is not None:
                watchlist.on_news()

    def client_closed(self, client: ClientSession) -> None:
        for watchlist in list(self.by_client.get(client, ())):
            watchlist.close()

    def sizes(self) -> list[int]:
        """Return the number of watched partitions in each watchlist."""
        return [len(watchlist) for of_client in self.by_client.values() for watchlist in of_client]
