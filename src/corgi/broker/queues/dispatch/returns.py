"""Taking messages back from takers: because they are settled, have failed, or were not handled."""

from collections.abc import Collection, Iterable, Sequence
from typing import cast

from corgi.base.ids import Offset
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.handover import Handover
from corgi.broker.queues.dispatch.leases import LeaseReport, Leases
from corgi.broker.queues.dispatch.queue_state import NO_OFFSET, Queue, Taker
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.broker.queues.dispatch.scanner import Scanner
from corgi.broker.queues.dispatch.throttle import Throttle
from corgi.broker.queues.dispatch.withheld import Withheld
from corgi.broker.service.scopes import scoped

Offsets = Collection[int]


class Returns:
    """Ends leases and reports, or moves them to another taker, and files the queues that become free."""

    def __init__(
        self,
        backlog: Backlog,
        leases: Leases,
        queues: ReadyQueues,
        scanner: Scanner,
        handover: Handover,
        withheld: Withheld,
        throttle: Throttle,
        host: DispatcherHost,
    ) -> None:
        self.scope = host.scope
        self.hand_over = leases.hand_over
        self._backlog = backlog
        self._leases = leases
        self._queues = queues
        self._scanner = scanner
        self._handover = handover
        self._withheld = withheld
        self._throttle = throttle
        self._host = host

    @scoped()
    def done(self, offsets: Iterable[int], client: object = None) -> None:
        """Release settled messages. One that another client than ``client`` has in flight stays with that client."""
        queues = self._queues
        handover = self._handover
        if handover.reports:
            offsets = dict.fromkeys(offsets)
            handover.reports = [
                report
                for report in handover.reports
                if report.taker.client is not client or report.offset not in offsets
            ]
        emptied, others = self._leases.release_all(cast("Iterable[Offset]", offsets), client)
        queues.rest_all(emptied)
        for offset in others:
            self._withheld.pauses.pop(offset, None)
            if queues.timers and offset >= self._backlog.source.log.start and (name := self._backlog.name_at(offset)):
                queues.resume_if_settled(name)

    def discard(self, offsets: Sequence[Offset]) -> None:
        """Release messages that turned out to hold nothing to deliver, and have them settled."""
        for offset in offsets:
            self._scanner.skip(offset, offset + 1)
        self.done(offsets)
        self._host.schedule()

    @scoped()
    def failed(self, offset: Offset, until_ms: int, client: object = None) -> Taker | None:
        """Schedule a redelivery, not before ``until_ms``. The later messages of its queue that are in flight return.

        If the index cannot name the queue yet, those are unknown: the worker is returned, and must attach again.
        A message that another client than ``client`` has in flight stays with that client.
        """
        queue = self._queues.in_flight(offset)
        if queue is None:
            taker = next((report.taker for report in self._handover.reports if report.offset == offset), None)
            if taker is not None:
                self._handover.reports.remove(LeaseReport(taker, offset))
                self._withheld.pauses[offset] = until_ms
            return taker
        if reports := self._leases.rivals.get(queue.name):
            reports[:] = [report for report in reports if report.taker.client is not client or report.offset < offset]
        if client is not None and queue.worker is not None and queue.worker.client is not client:
            return None
        self._return(queue, queue.out[queue.out.index(offset) :])
        queue.cleared = offset
        self._queues.wait(queue, until_ms)
        self._queues.rest(queue)
        return None

    def suspect(self, taker: Taker) -> None:
        """Deliver the queues of a worker that has died one message at a time, for a while."""
        for queue in taker.out.values():
            if isinstance(queue, Queue):
                queue.careful = taker.run_max

    @scoped()
    def give_back(self, taker: Taker, kept: Offsets = (), *, locked: bool = True, spent: Offsets = ()) -> None:
        """Like ``put_back``, for all messages and reports of a taker except ``kept``."""
        for reports in (self._handover.reports, *self._leases.rivals.values()):
            reports[:] = [report for report in reports if report.taker is not taker or report.offset in kept]
        self.put_back(taker, [offset for offset in taker.out if offset not in kept], locked=locked, spent=spent)

    @scoped()
    def put_back(self, taker: Taker, offsets: Collection[Offset], *, locked: bool = True, spent: Offsets = ()) -> None:
        """Take back those of these messages that a taker has. This does not count as an attempt.

        ``locked``: their times in the retry table are the taker's leases, which end now. Otherwise they are backoffs,
        which may have been recorded without this dispatcher hearing of the failure, and still apply.
        ``spent``: those that may have started. All others are refunded to the rate limits.
        """
        returned = dict.fromkeys(filter(taker.out.__contains__, offsets))
        self._throttle.refund([offset for offset in returned if offset not in spent])
        for queue in dict.fromkeys(filter(None, map(self._queues.in_flight, returned))):
            of_queue = [offset for offset in queue.out if offset in returned]
            self._return(queue, of_queue)
            queue.cleared = of_queue[0] if locked else NO_OFFSET
            self._queues.rest(queue)

    @scoped()
    def transfer(self, last: Offset, taker: Taker) -> None:
        """Give a message in flight and the earlier ones of its queue to another taker. The later ones return."""
        if (queue := self._queues.in_flight(last)) is not None:
            self._leases.transfer(queue, last, taker)

    def _return(self, queue: Queue, offsets: Sequence[Offset]) -> None:
        self._leases.put_back(queue, offsets)
        for offset in filter(self._backlog.is_removed, offsets):  # no lookup finds them again
            self._scanner.skip(offset, offset + 1)
