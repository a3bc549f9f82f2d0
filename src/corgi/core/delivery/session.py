"""A delivery session: pushes one partition to one subscriber, with credit-based flow control.

A session is in one of two modes:

- "push", at the tail: each batch is sent from memory in the loop iteration that applied it.
- "pull", catching up: chunks sized by the subscriber's credit are sent round-robin with other lagging readers, mostly
  from disk.

A session enters the tail mode when it has been sent the end of the log. It leaves that mode when it is blocked before
reaching the end again: by lack of credit, a client that does not read, or a value that is no longer in memory.
``statistics()`` reports the mode and the number of switches.

Credit is in bytes. Each push deducts its size, and nothing is pushed at zero. A batch may overdraw the credit, so that
one larger than the whole window still gets through. The subscriber grants more after using half of its window, so a
window of W bytes costs one grant per W/2 bytes. One Credit message carries the grants of all its subscriptions.

Invariant: only whole, applied batches are pushed, each once and in offset order.
"""

from collections.abc import Callable
from typing import NamedTuple

from corgi.base.errors import OFFSET_OUT_OF_RANGE
from corgi.base.ids import GroupId, Offset
from corgi.base.ports import ClientSession, Message
from corgi.core.delivery.committed import gather_for_reader, readable_end
from corgi.core.delivery.limits import CREDIT_MAX, FRAME_BATCHES, QUANTUM_BATCHES, QUANTUM_BYTES
from corgi.core.delivery.ports import AppliedLog
from corgi.core.delivery.reads import Gathered
from corgi.core.delivery.turns import Turn
from corgi.core.delivery.values import Values

TAIL = "push"
CATCHING_UP = "pull"
_NOT_PASSED = Offset(-1)


class SessionStatistics(NamedTuple):
    """A snapshot of one session. ``behind`` is the lag: the offsets between its position and the applied end."""

    subscription: int
    mode: str
    offset: Offset
    behind: int
    credit: int
    batches: int
    bytes: int
    switches: int


class DeliveryCounters:
    """Totals over all sessions since the node started."""

    __slots__ = ("batches", "begun", "bytes", "frames", "out_of_credit", "to_catching_up", "to_tail")

    def __init__(self) -> None:
        self.batches = 0
        self.bytes = 0
        self.frames = 0
        self.begun = 0
        self.out_of_credit = 0
        self.to_tail = 0
        self.to_catching_up = 0


class SessionContext(NamedTuple):
    """Dependencies shared by all sessions. ``make_deliver`` builds the protocol message, unknown to this package."""

    values: Values
    counters: DeliveryCounters
    # The last arguments are the offset they follow, the consumer group's filter, and the offset after hidden batches.
    make_deliver: Callable[[int, Offset, tuple[int, ...], Offset, str, Offset], Message]
    wake: Callable[[DeliverySession], None]
    end: Callable[[DeliverySession, int, str], None]


class DeliverySession:
    """One subscription of a client to a partition. ``subscription`` is the client's id for it. Credit is in bytes."""

    __slots__ = (
        "_asked",
        "_context",
        "_index",
        "batches",
        "bytes",
        "client",
        "committed",
        "consumer_group",
        "credit",
        "ended",
        "group",
        "log",
        "member",
        "offset",
        "queued",
        "reported_offset",
        "subscription",
        "switches",
        "tail",
        "waiting",
    )

    def __init__(
        self,
        client: ClientSession,
        subscription: int,
        log: AppliedLog,
        group: GroupId,
        offset: Offset,
        credit: int,
        context: SessionContext,
        *,
        committed: bool = True,
    ) -> None:
        self.client = client
        self.subscription = subscription
        self.consumer_group = ""  # the subscriber's group and member id, for its filter and for monitoring
        self.member = ""
        self.log = log
        self.group = group
        self.offset = offset
        self.credit = credit
        self.committed = committed
        # The position last reported to the subscriber; offsets from here to ``offset`` were filtered.
        self.reported_offset = offset
        self.tail = offset >= readable_end(log, committed=committed)
        self.queued = False
        self.waiting = False  # blocked on a disk read
        self.ended = False
        self.batches = 0
        self.bytes = 0
        self.switches = 0
        self._context = context
        self._asked = False  # a disk read was requested and its value not yet taken
        self._index = -1  # probable index of the batch at ``offset``

    @property
    def urgent(self) -> bool:
        return self.tail

    def statistics(self) -> SessionStatistics:
        return SessionStatistics(
            self.subscription,
            TAIL if self.tail else CATCHING_UP,
            self.offset,
            max(0, self.log.end - self.offset),
            self.credit,
            self.batches,
            self.bytes,
            self.switches,
        )

    def grant(self, credit: int) -> bool:
        """Add credit. Return False, changing nothing, if the total would exceed CREDIT_MAX."""
        if self.credit + credit > CREDIT_MAX:
            return False
        self.credit += credit
        return True

    def value_ready(self) -> None:
        self.waiting = False
        if not self.ended:
            self._context.wake(self)

    def parked(self) -> None:
        self.waiting = False
        self._context.values.forget(self)
        self._note_position(is_blocked=True)

    def run(self, turn: Turn) -> bool:
        """Push one chunk. Return True if another could follow immediately."""
        log = self.log
        if self.ended:
            return False
        if not log.open:
            self._context.end(self, *log.why_ended)
            return False
        if self.waiting:
            return False
        if self.offset < log.start:
            self._context.end(self, OFFSET_OUT_OF_RANGE, f"offset {self.offset} is no longer stored")
            return False
        if self.credit <= 0:
            self._note_position(is_blocked=True)
            return False
        got = gather_for_reader(
            log,
            self.group,
            self.offset,
            bytes_max=min(self.credit, QUANTUM_BYTES, turn.bytes),
            batches_max=min(QUANTUM_BATCHES, turn.batches),
            values=self._context.values,
            waiter=self,
            urgent=self.tail,
            committed=self.committed,
            hint=self._index,
        )
        self._index = got.next_index
        if got.lengths:
            start, self.reported_offset = (
                self.reported_offset,
                max(got.reached, self.reported_offset) if got.reached >= 0 else got.next_offset,
            )
            self._push(got, turn)
            rules = log.filters[self.consumer_group].text if self.consumer_group in log.filters else ""
            passed = got.next_offset if 0 <= got.reached < got.next_offset else _NOT_PASSED
            message = self._context.make_deliver(self.subscription, log.end, tuple(got.lengths), start, rules, passed)
            self.client.push(message, got.buffers)
        elif got.next_offset > self.offset:
            self.offset = got.next_offset
            turn.spend(FRAME_BATCHES, 0)
            if self.consumer_group and log.transactions is not None:
                self._report_passed()
        if got.error is not None:
            self._context.end(self, got.error.kind.number, got.error.message)
            return False
        if self._asked and not got.pending:
            self._context.values.forget(self)  # compaction may have moved the requested batches to another value
        self.waiting = self._asked = got.pending
        is_blocked = got.pending or self.credit <= 0
        self._note_position(is_blocked)
        return not is_blocked and self.offset < readable_end(log, committed=self.committed)

    def _report_passed(self) -> None:
        """Let a consumer group commit past hidden batches. Otherwise their deletion would look like a loss."""
        log = self.log
        rules = log.filters[self.consumer_group].text if self.consumer_group in log.filters else ""
        message = self._context.make_deliver(self.subscription, log.end, (), self.reported_offset, rules, self.offset)
        self.client.push(message, ())

    def _push(self, got: Gathered, turn: Turn) -> None:
        batches, size = len(got.lengths), got.size
        self.offset = got.next_offset
        self.credit -= size
        self.batches += batches
        self.bytes += size
        counters = self._context.counters
        counters.frames += 1
        counters.batches += batches
        counters.bytes += size
        if self.credit <= 0:
            counters.out_of_credit += 1
        turn.spend(got.cost + FRAME_BATCHES, size)

    def _note_position(self, is_blocked: bool) -> None:
        """Update the mode: tail at the end of the log, catching up if blocked (credit, slow client, disk) before it."""
        at_end = self.offset >= readable_end(self.log, committed=self.committed)
        if self.tail:
            if is_blocked and not at_end:
                self.tail = False
                self.switches += 1
                self._context.counters.to_catching_up += 1
        elif at_end:
            self.tail = True
            self.switches += 1
            self._context.counters.to_tail += 1
