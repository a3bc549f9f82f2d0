"""Changes of the settled set that no taker made: purges, resets, reopened messages and ended backoffs."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from corgi.base.ids import Offset
from corgi.broker.queues.dispatch.backlog import Backlog
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.broker.queues.dispatch.scanner import Scanner
from corgi.broker.queues.dispatch.withheld import Withheld
from corgi.broker.service.scopes import Scope, scoped


class Rechecks:
    """Brings the queues up to date with the settled set, which the caller has already replaced."""

    __slots__ = ("_backlog", "_queues", "_scanner", "_withheld", "scope")

    def __init__(
        self, backlog: Backlog, queues: ReadyQueues, scanner: Scanner, withheld: Withheld, scope: Scope
    ) -> None:
        self.scope = scope
        self._backlog = backlog
        self._queues = queues
        self._scanner = scanner
        self._withheld = withheld

    @scoped()
    def reopen(self, offsets: Collection[int]) -> None:
        """Deliver these messages again. They were settled, or believed to be."""
        self._scanner.reopen(offsets)

    @scoped()
    def end_backoffs(self, offsets: Iterable[Offset]) -> None:
        """Resume the queues of these messages, whose times in the retry table have been cleared."""
        for offset in offsets:
            self._withheld.pauses.pop(offset, None)
            if offset >= self._backlog.source.log.start and (name := self._backlog.name_at(offset)):
                self._queues.end_wait(name)

    @scoped()
    def resume_waiting(self) -> None:
        """Resume the queues that wait for a message which has been settled or deleted since."""
        self._withheld.forget_gone()
        self._scanner.recheck()

    @scoped()
    def purged(self) -> None:
        """Forget the queues that a purge may have emptied, and resume those that waited for a purged message."""
        self._queues.rescan(self._backlog.settled.floor)
        self.resume_waiting()

    @scoped()
    def reset(self) -> None:
        """Start over, because the settled set was replaced. Messages in flight stay with their takers."""
        self._withheld.pauses.clear()
        self._withheld.too_old = Offset(0)
        for queue in self._queues.unpacked.values():
            queue.until_ms = 0
        self._queues.scanned_to = Offset(0)
        self._queues.rescan(Offset(0))
