"""Messages that takers hold from an earlier leader.

If two takers report the same queue, one has lost it, but there is no telling which. The queue is then free only when
both have released it. A message that was purged or deleted while in flight still occupies its queue. If the index has
forgotten it, the report lasts until the taker names the queue or releases the message.

A message that was delivered under ``key_concurrency`` stays a single, even if that has returned to 1 since. Its key
waits for all such messages, and the end of one lease does not end the others.

Invariant: nothing is delivered until the queue of every report is known.
"""

from collections.abc import Collection, Iterable, Mapping

from corgi.base.ids import Offset
from corgi.broker.queues.dispatch.backlog import Backlog
from corgi.broker.queues.dispatch.leases import LeaseReport, Leases
from corgi.broker.queues.dispatch.queue_state import NO_OFFSET, PARKED, Taker, single_name
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.broker.service.scopes import Scope, scoped


class Handover:
    """Turns what takers report after a failover into leases. ``reports`` has those whose queue is still unknown."""

    __slots__ = ("_backlog", "_leases", "_queues", "_unordered", "reports", "scope")

    def __init__(self, backlog: Backlog, leases: Leases, queues: ReadyQueues, scope: Scope) -> None:
        self.scope = scope
        self.reports: list[LeaseReport] = []
        self._backlog = backlog
        self._leases = leases
        self._queues = queues
        self._unordered: set[Offset] = set()  # the reported messages that were delivered as singles

    @property
    def awaits_index(self) -> bool:
        """Whether the index has yet to name the queue of a message in flight."""
        return not all(self._is_deleted(offset) for _, offset in self.reports)

    def unnamed(self, taker: Taker) -> tuple[Offset, ...]:
        """Return the messages of a taker whose queues only that taker can name, because they were deleted."""
        return tuple([offset for holder, offset in self.reports if holder is taker and self._is_deleted(offset)])

    @scoped()
    def keep(self, taker: Taker, offsets: Collection[Offset], unordered: Iterable[Offset] = ()) -> None:
        """Record that a taker still has these messages. It has received the ``unordered`` ones as singles."""
        self._unordered.update(set(unordered).intersection(offsets))
        self._backlog.had_unordered_keys |= bool(self._unordered)
        reported = {report.offset for report in self.reports if report.taker is taker}
        self.reports += [
            LeaseReport(taker, offset) for offset in offsets if offset not in taker.out and offset not in reported
        ]
        self.resolve()

    @scoped()
    def named(self, taker: Taker, names: Mapping[Offset, int | None]) -> None:
        """Accept the queues that a taker names for its deleted messages. None: no message has to wait for it."""
        self.resolve()  # the index may have reached a settled message since the last call, and can then name it
        named = {offset: names[offset] for offset in self.unnamed(taker) if offset in names}
        self.reports = [report for report in self.reports if report.taker is not taker or report.offset not in named]
        for offset, name in named.items():
            self._occupy_deleted(taker, offset, name)

    def resolve(self) -> None:
        """Lease the reported messages whose queue the index can name by now."""
        backlog = self._backlog
        source = backlog.source
        reports = self.reports
        self.reports = []
        for taker, offset in reports:
            if not 0 <= offset < source.log.end:
                continue
            if self._is_unindexed(offset):
                source.wanted = min(source.wanted, offset)
                self.reports.append(LeaseReport(taker, offset))
            elif (name := backlog.name_at(offset)) or not self._is_deleted(offset):
                self._occupy(taker, offset, name)
            elif taker.queue is None:
                self.reports.append(LeaseReport(taker, offset))
            else:
                self._occupy_deleted(taker, offset, taker.queue)
        if not self.reports:
            self._unordered.clear()
        if reports and not self.reports:
            readers = [queue.reader for queue in self._queues.unpacked.values() if queue.reader is not None]
            self._leases.woken.update(dict.fromkeys(readers))

    def _is_unindexed(self, offset: Offset) -> bool:
        """Return whether the index has yet to read this message. A settled one can still be running."""
        source = self._backlog.source
        return source.log.start <= offset and source.covered_to(offset) <= offset

    def _is_deleted(self, offset: Offset) -> bool:
        if self._is_unindexed(offset):
            return False
        return self._backlog.is_gone(offset) or self._backlog.is_removed(offset)

    def _occupy_deleted(self, taker: Taker, offset: Offset, name: int | None) -> None:
        """Lease a message of this queue that the index has forgotten. It still counts for the limits."""
        if name is None:
            return
        if self._backlog.is_unordered(name) or offset in self._unordered:
            single = self._queues.load_or_create(single_name(offset))
            single.parent = name
            name = single.name
        self._occupy(taker, offset, name)

    def _occupy(self, taker: Taker, offset: Offset, name: int | None) -> None:
        if not name:
            return
        if offset in self._unordered:
            name = single_name(offset)
        if (flight := self._queues.in_flight(offset)) is not None:  # a rival may have received it under another limit
            name = flight.name
        queue = self._queues.load_or_create(name)
        if queue.worker is not None and queue.worker is not taker:
            self._leases.rivals.setdefault(name, []).append(LeaseReport(taker, offset))
        elif offset not in self._leases.in_flight:
            lock = self._backlog.settled.tries.get(offset)
            if lock is not None and lock.holder and queue.until_ms != PARKED:  # it waited for this lock to expire
                queue.until_ms, queue.cleared = 0, NO_OFFSET
            self._leases.lease(queue, taker, [offset])
