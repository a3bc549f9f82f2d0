"""What a taker may receive now, within the limits of its consumer group, and which takers to wake."""

from collections.abc import Collection

from corgi.base.ids import Offset
from corgi.base.jobs.queue_controls import NO_CONTROLS
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.expired import Expired
from corgi.broker.queues.dispatch.handover import Handover
from corgi.broker.queues.dispatch.leases import Leases
from corgi.broker.queues.dispatch.queue_state import Queue, Taker
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.broker.queues.dispatch.scanner import KNOWN_MAX, Scanner
from corgi.broker.queues.dispatch.throttle import Throttle
from corgi.broker.queues.dispatch.turns import Turns
from corgi.broker.queues.dispatch.withheld import Withheld
from corgi.broker.service.scopes import scoped

LONG_RUN_FACTOR = 4  # for a worker that finishes whole runs within one write
EXPIRED_MAX = 10_000  # nothing is delivered while this many expired messages wait to be settled


class Delivery:
    """Decides whether and how much a taker may take. ``Turns`` then selects the messages.

    Attributes:
        purging: The number of purges and changes of a rate in progress. Nothing is delivered meanwhile.
    """

    def __init__(
        self,
        backlog: Backlog,
        leases: Leases,
        queues: ReadyQueues,
        scanner: Scanner,
        handover: Handover,
        withheld: Withheld,
        throttle: Throttle,
        turns: Turns,
        expired: Expired,
        host: DispatcherHost,
    ) -> None:
        self.scope = host.scope
        self.purging = 0
        self.add_reader = queues.read
        self.arrived = queues.arrived
        self._backlog = backlog
        self._leases = leases
        self._queues = queues
        self._scanner = scanner
        self._handover = handover
        self._withheld = withheld
        self._throttle = throttle
        self._turns = turns
        self._expired = expired
        self._host = host
        self._refused_readers: dict[Taker, None] = {}  # by a limit of the group

    @property
    def spare(self) -> int:
        """How many messages the latest ``take`` left for other takers."""
        return self._turns.spare

    @scoped(list)
    def take(self, taker: Taker, limit: int, fewest_queues: bool = False) -> list[Offset]:
        """Return the next messages for a taker, as ``Turns.take`` does, within the limits of the consumer group."""
        if self._handover.reports or self.scope.broken or not self._backlog.source.log.delivers:
            if self._handover.reports and taker.queue is not None:
                self._leases.woken[taker] = None  # the caller holds this back while the dispatcher is blocked
            return []
        self._refresh()
        if self._throttle.controls is NO_CONTROLS and not (self._expired.offsets or self.purging):
            return self._turns.take(taker, limit, fewest_queues)
        allowed = self._allowance(limit)
        if allowed <= 0:
            if taker.queue is not None:
                self._refused_readers[taker] = None
            return []
        if allowed < limit and taker.queue is None:  # leave the other workers their share
            allowed = -(-allowed // max(self._host.takers, 1))
        taken = self._turns.take(taker, allowed, fewest_queues)
        self._throttle.charge(len(taken))
        if allowed < limit and len(taken) == allowed:
            self._turns.spare = max(self._turns.spare, 1)
            self._allowance(1)  # sets the timer, since this taker may not ask again
        return taken

    @scoped(list)
    def take_more(self, taker: Taker, acknowledged: Collection[Offset], limit: int) -> list[Offset]:
        """Replace messages of one queue that a taker is acknowledging, if no other queue waits for a turn.

        One busy key then needs no pause between its runs. As for a reader, the taker keeps the queue meanwhile.
        """
        queue = taker.out.get(next(iter(acknowledged)))
        is_blocked = self._handover.reports or self.scope.broken or self._expired.offsets or self.purging
        is_blocked = is_blocked or self._queues.ready_count or not self._backlog.source.log.delivers
        if (
            not isinstance(queue, Queue)
            or is_blocked
            or self._throttle.controls is not NO_CONTROLS
            or self._leases.busy
        ):
            return []
        unhandled = sum([offset not in acknowledged for offset in queue.out])
        run = min(max(taker.run_max, 2 * len(acknowledged)), LONG_RUN_FACTOR * taker.run_max)
        return self._turns.continue_run(queue, taker, min(limit, run - unhandled))

    @scoped(bool)
    def may_redeliver(self, offset: Offset) -> bool:
        """Return whether a message in flight is the first of its queue, and no control or removal holds it back."""
        queue = self._queues.in_flight(offset)
        is_blocked = self.purging or self._backlog.settled.controls is not NO_CONTROLS or offset in self._withheld
        if queue is None or queue.out[0] != offset or is_blocked or not self._backlog.source.log.delivers:
            return False
        return not self.skips_earlier(offset) and queue.next > offset

    @scoped(bool)
    def skips_earlier(self, offset: Offset) -> bool:
        """Return whether a message waits before those in flight, as one does whose lease expired without a leader."""
        queue = self._leases.in_flight[offset]
        if not isinstance(queue, Queue):
            return False
        first = queue.out[0]
        if queue.next <= first and queue.more:
            self._scanner.look_up(queue, KNOWN_MAX)
        return any(known < first and not self._backlog.is_gone(known) for known in queue.known)

    def nothing_waits_for(self, taker: Taker, offsets: Collection[Offset]) -> bool:
        """Return whether these are all of a taker's messages, and no stored message could follow their settlement."""
        queues = self._queues
        busy = queues.ready_count or self._leases.busy or self._leases.rivals or self._handover.reports
        if busy or self._throttle.controls is not NO_CONTROLS or queues.scanned_to < self._backlog.source.log.end:
            return False
        if len(taker.out) != len(offsets):
            return False
        return not any(isinstance(queue, Queue) and (queue.known or queue.more) for queue in taker.out.values())

    def _allowance(self, limit: int) -> int:
        if self.purging or len(self._expired.offsets) >= EXPIRED_MAX:
            return 0
        return self._throttle.allowance(limit)

    # -- waking takers -------------------------------------------------------------------------------------------------

    @scoped()
    def refresh(self) -> None:
        """Bring the number of ready queues and the woken takers up to date."""
        if not self.scope.broken:
            self._refresh()

    def wake_later(self, taker: Taker) -> None:
        """Include a taker in the next ``pop_woken``."""
        self._leases.woken[taker] = None

    def pop_woken(self) -> dict[Taker, None]:
        """Return the takers that have fewer messages in flight, or whose queue has news, since the last call."""
        woken = self._leases.woken
        self._leases.woken = {}
        return woken

    @scoped(bool)
    def leave(self, taker: Taker) -> bool:
        """Forget a taker. Return whether it was the reader of its queue."""
        self._refused_readers.pop(taker, None)
        self._leases.woken.pop(taker, None)
        return self._queues.leave(taker)

    def _refresh(self) -> None:
        self._throttle.refresh()
        if self._refused_readers and self._allowance(1):
            self._leases.woken.update(self._refused_readers)
            self._refused_readers = {}
        self._queues.refresh()
