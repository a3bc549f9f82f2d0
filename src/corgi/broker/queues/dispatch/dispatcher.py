"""The dispatcher: decides which message goes to which taker, for one consumer group in one partition.

It consists of parts, each with its own state. A part uses only those above it in this list:

    backlog        the messages, and which of them are settled (private)
    leases         which taker has which message in flight (private)
    ready_queues   the state of each queue, and the order of turns (private)
    scanner        finding unsettled messages in the key index
    handover       messages that takers hold from an earlier leader
    in_flight      queries about the messages in flight
    withheld       messages that must wait
    throttle       pauses, concurrency limits and rate limits
    turns          leasing the next messages (private)
    returns        taking messages back, settled or not
    rechecks       following changes of the settled set that no taker made
    expired        messages that expired before they were sent
    delivery       what a taker may receive now, and which takers to wake

Other code reaches the public parts through the attributes of ``Dispatcher``. Operations that change several parts run
in the partition's scope.
"""

from corgi.base.ids import Offset
from corgi.base.jobs.queue_controls import NO_CONTROLS
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.delivery import Delivery
from corgi.broker.queues.dispatch.expired import Expired
from corgi.broker.queues.dispatch.handover import Handover
from corgi.broker.queues.dispatch.in_flight import InFlight
from corgi.broker.queues.dispatch.leases import Leases
from corgi.broker.queues.dispatch.queue_state import CAREFUL_MAX, SHARDS
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.broker.queues.dispatch.rechecks import Rechecks
from corgi.broker.queues.dispatch.returns import Returns
from corgi.broker.queues.dispatch.scanner import Scanner
from corgi.broker.queues.dispatch.sources import Source
from corgi.broker.queues.dispatch.throttle import Throttle
from corgi.broker.queues.dispatch.turns import Turns
from corgi.broker.queues.dispatch.withheld import Withheld
from corgi.broker.service.scopes import scoped
from corgi.core.state.queues.settled import Settled

RUN_MAX = 64  # messages of one queue that a worker receives at once

# Approximate sizes in 64-bit CPython
EMPTY_BYTES = 6_000
UNPACKED_QUEUE_BYTES = 430
PACKED_QUEUE_BYTES = 34
SHARD_BYTES = 380
TIMER_BYTES = 48

assert RUN_MAX <= CAREFUL_MAX


class Dispatcher:
    """Builds the parts, runs their background work, and reports the state of the whole."""

    def __init__(self, source: Source, settled: Settled, host: DispatcherHost) -> None:
        backlog = Backlog(source, settled)
        leases = Leases(backlog)
        queues = ReadyQueues(backlog, leases, host)
        self.scanner = Scanner(backlog, queues, host)
        self.handover = Handover(backlog, leases, queues, host.scope)
        self.in_flight = InFlight(backlog, leases, queues, self.handover, host)
        self.withheld = Withheld(backlog, self.scanner, self.in_flight, host)
        self.throttle = Throttle(backlog, leases, queues, host)
        turns = Turns(backlog, leases, queues, self.scanner, self.withheld, self.throttle, host)
        self.returns = Returns(backlog, leases, queues, self.scanner, self.handover, self.withheld, self.throttle, host)
        self.rechecks = Rechecks(backlog, queues, self.withheld, host)
        self.expired = Expired(backlog, leases, queues, self.withheld, self.throttle, self.returns, self.rechecks)
        self.delivery = Delivery(
            backlog,
            leases,
            queues,
            self.scanner,
            self.handover,
            self.withheld,
            self.throttle,
            turns,
            self.expired,
            host,
        )
        self.is_gone = backlog.is_gone
        self.scope = host.scope
        self._backlog = backlog
        self._leases = leases
        self._queues = queues
        self._turns = turns
        self._host = host

    @property
    def settled(self) -> Settled:
        """The group's settled set, as last applied."""
        return self._backlog.settled

    @settled.setter
    def settled(self, settled: Settled) -> None:
        self._backlog.settled = settled

    @property
    def blocked(self) -> bool:
        """Whether nothing is delivered, because the queue of a message in flight is unknown."""
        return bool(self.handover.reports)

    @property
    def keys_unordered(self) -> bool:
        return self._backlog.keys_unordered

    @property
    def ready_count(self) -> int:
        """The number of queues that are ready for any taker."""
        return self._queues.ready_count

    @property
    def unpacked_count(self) -> int:
        return len(self._queues.unpacked)

    @property
    def memory_bytes(self) -> int:
        """An estimate of its size."""
        queues = self._queues
        packed_bytes = queues.packed.count * PACKED_QUEUE_BYTES + min(queues.packed.count, SHARDS) * SHARD_BYTES
        unpacked_bytes = len(queues.unpacked) * UNPACKED_QUEUE_BYTES
        return EMPTY_BYTES + packed_bytes + unpacked_bytes + len(queues.timers) * TIMER_BYTES

    @property
    def retries_found(self) -> int:
        """How many messages of earlier attempts the turns have found. They may precede a new message without a key."""
        return self._turns.retries_found

    @property
    def needs_scan(self) -> bool:
        """Whether nothing can be delivered until the scan has advanced."""
        return bool(self.scanner.scans_owed) or not self.ready_count

    @property
    def scanned_to(self) -> Offset:
        return self._queues.scanned_to

    @property
    def is_caught_up(self) -> bool:
        """Whether every readable message has been scanned, and none is ready or awaits a report."""
        return self.scanned_to >= self.scanner.readable_end and not (self.ready_count or self.blocked)

    @property
    def is_drained(self) -> bool:
        """Whether every message has been scanned, no queue is ready, and no limit or report could change that."""
        queues = self._queues
        is_plain = self.throttle.controls is self._backlog.settled.controls is NO_CONTROLS
        has_work = queues.ready_count or self.handover.reports or self.scanner.scans_owed
        return is_plain and not has_work and queues.scanned_to >= self._backlog.source.log.end

    # -- background work -----------------------------------------------------------------------------------------------

    @property
    def next_ms(self) -> int | None:
        """When ``step`` is due."""
        timer_ms = self._queues.next_ms
        rate_ms = self.throttle.rate_due_ms
        if rate_ms is None:
            return timer_ms
        return min(rate_ms, timer_ms or rate_ms)

    @scoped()
    def step(self) -> None:
        """Continue the work that earlier calls have left, and resume the queues whose backoff is over."""
        if self.handover.reports:
            self.handover.resolve()
        self.rechecks.check_shards()
        if self._queues.timers:
            self._queues.advance(self._host.steady_ms())

    @scoped()
    def advance(self, now_ms: int) -> None:
        """Resume the queues whose backoff is over."""
        self._queues.advance(now_ms)

    @scoped(bool)
    def scan(self) -> bool:
        """Admit the queues of the next messages. Return whether there were any."""
        return not self.scope.broken and self.scanner.scan()

    @scoped()
    def forget_queues(self) -> None:
        """Free the memory of the queues, until the next scan. There must be no takers."""
        self._queues.forget()
        self.scanner.start_over()
        self.shrink()

    def shrink(self) -> None:
        """Free the tables of messages that are empty. Python keeps each at the largest size that it has had."""
        for table in (self._leases.in_flight, self.withheld.settling, self.withheld.pauses):
            if not table:
                table.clear()

    def take_cost(self) -> int:
        """Return the cost of the work since the last call, in bytes of the delivery schedule's budget."""
        cost = self._backlog.cost
        self._backlog.cost = 0
        return cost
