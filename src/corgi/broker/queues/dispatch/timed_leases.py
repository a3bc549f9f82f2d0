"""Timed leases: messages that stay in flight until a deadline, whatever becomes of the consumer that received them.

The retry table records each lease, so a new leader restores it. The messages of one delivery share one object, until
some of them are renewed or settled on their own.

Invariant: a message is in ``TimedLeases.leases`` exactly if it is in the ``offsets`` of that lease.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from heapq import heapify, heappop, heappush
from itertools import count, groupby
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from corgi.base.ids import NodeId, Offset
from corgi.base.jobs.settlements import LEASE_EXPIRED, NEVER_ACKNOWLEDGED
from corgi.base.ports import ClientSession
from corgi.broker.queues.dispatch.queue_state import NO_OFFSET, Flight, Queue
from corgi.broker.service.tasks import NoClient
from corgi.core.state.queues.retry_table import HOLDER_NODE_BITS, LAST_ATTEMPT, RetryTable, is_member

STALE_MAX = 100  # entries of the heap, beyond two for each lease


@dataclass(eq=False, slots=True)
class TimedLease:
    """Messages that have the same holder, attempt and deadline. The log records those three, and ``Try.flags``.

    Attributes:
        holder: See ``holder_number`` and ``member_number``.
        until_ms: The deadline, on the steady clock.
        attempts_max: If the lease lapses in this attempt, its messages become dead letters with ``dead_reason``.
        member: The name of the holder, if it is a member of a share group.
        client: The connection of the worker that received the messages, if this leader delivered them.
        started_ms: When their attempt started, on the steady clock, if that was under this leader.
    """

    holder: int
    attempt: int
    until_ms: int
    attempts_max: int = 0
    dead_reason: str = LEASE_EXPIRED
    member: str = ""
    client: object = None
    started_ms: int | None = None
    offsets: set[Offset] = field(default_factory=set, init=False)


class _Deadline(NamedTuple):
    """An entry of the heap. ``serial`` orders those with the same time."""

    time_ms: int
    serial: int
    lease: TimedLease


def holder_number(worker: str) -> int:
    """Return how the log names a consumer that settles with receipts."""
    return (xxh3_64_intdigest(worker.encode()) >> HOLDER_NODE_BITS + 1 | 1) << HOLDER_NODE_BITS


def member_number(member: str, node: NodeId) -> int:
    """Return how the log names a member of a share group, for the leases that this node grants."""
    return xxh3_64_intdigest(member.encode()) >> HOLDER_NODE_BITS + 1 << HOLDER_NODE_BITS | node


def consumer_of(holder: int) -> int:
    """Return the part of a holder that does not depend on the node that granted the lease."""
    return holder >> HOLDER_NODE_BITS


class TimedLeases:
    """The taker of all timed leases of one consumer group in one partition. It never asks for messages.

    A message whose settlement is being written is in ``out``, but no longer in ``leases``.

    Attributes:
        expired_heads: Leases that have expired while later messages of their queues are still leased. They stay in
            flight, and a poll may take them over. Entries may be stale.
    """

    __slots__ = ("_by_consumer", "_count", "_deadlines", "_serial", "client", "expired_heads", "leases", "out")

    name = "timed lease"
    queue: int | None = None
    run_max = 0

    def __init__(self, tries: RetryTable, elapsed_ms: int, steady_ms: int) -> None:
        self.client: ClientSession = NoClient()
        self.out: dict[Offset, Flight] = {}
        self.leases: dict[Offset, TimedLease] = {}
        self.expired_heads: dict[Offset, None] = {}
        self._by_consumer: dict[int, dict[TimedLease, None]] = {}
        self._count = 0  # of the lease objects
        self._deadlines: list[_Deadline] = []  # a heap; entries may be stale
        self._serial = count()
        # A holder's expired leases are restored with its others. They may precede those in a queue, and a repeated
        # poll must not return the later messages without them. An expired last attempt still needs its dead letter.
        holders = {logged.holder for _, _, logged in tries.leases(elapsed_ms)}
        for first, end, logged in tries.leases(0):
            attempts_max = logged.attempts if logged.flags & LAST_ATTEMPT else 0
            if logged.holder in holders or attempts_max:
                until_ms = logged.not_before_ms - elapsed_ms + steady_ms
                reason = NEVER_ACKNOWLEDGED if is_member(logged.holder) else LEASE_EXPIRED
                lease = TimedLease(logged.holder, logged.attempts, until_ms, attempts_max, reason)
                self.put(list(map(Offset, range(first, end))), lease)

    def put(self, offsets: Collection[Offset], lease: TimedLease) -> None:
        """Give these messages a new lease, which replaces any that they have."""
        if not self.leases.keys().isdisjoint(offsets):
            self._remove(offsets)
        lease.offsets.update(offsets)
        self.leases.update(dict.fromkeys(offsets, lease))
        self._by_consumer.setdefault(consumer_of(lease.holder), {})[lease] = None
        self._count += 1
        self._check_at(lease.until_ms, lease)

    def end(self, offsets: Collection[Offset]) -> list[tuple[TimedLease, list[Offset]]]:
        """End the leases on these messages, and return them as ``grouped`` does. The messages stay in flight."""
        ended = self._remove(offsets)
        for lease, some in ended:
            if not is_member(lease.holder):  # a member holds one message of a queue at a time
                for offset in some:
                    self._check_rest_of_queue(offset)
        return ended

    def grouped(self, offsets: Collection[Offset]) -> list[tuple[TimedLease, list[Offset]]]:
        """Return those of these messages that are leased, joined where neighbours share a lease."""
        first = self.leases.get(next(iter(offsets), NO_OFFSET))
        if first is not None and first.offsets.issuperset(offsets):
            return [(first, list(offsets))]
        return [(lease, list(some)) for lease, some in groupby(offsets, self.leases.get) if lease is not None]

    def leases_of(self, holder: int) -> Collection[TimedLease]:
        """Return the leases of this holder, whichever node granted them."""
        return self._by_consumer.get(consumer_of(holder), ())

    def of_holder(self, holder: int) -> list[Offset]:
        """Return the messages that this holder has leased, in order."""
        return sorted([offset for lease in self.leases_of(holder) for offset in lease.offsets])

    def holds_all(self, holder: int, offsets: Collection[Offset]) -> bool:
        own = self.leases_of(holder)
        return sum([len(some) for lease, some in self.grouped(offsets) if lease in own]) == len(offsets)

    def run_of(self, offset: Offset) -> list[Offset]:
        """Return the leased messages of this message's queue, in order. They expire together."""
        queue = self.out.get(offset)
        in_flight: Sequence[Offset] = queue.out if isinstance(queue, Queue) else [offset]
        return [one for one in in_flight if one in self.leases]

    def pop_expired_head(self, recheck_ms: int) -> Offset:
        """Remove one of ``expired_heads``. If it is still expired at ``recheck_ms``, ``due`` returns it again."""
        offset = next(iter(self.expired_heads))
        del self.expired_heads[offset]
        if (lease := self.leases.get(offset)) is not None:
            self._check_at(recheck_ms, lease)
        return offset

    def due(self, now_ms: int, limit: int) -> list[Offset]:
        """Return messages whose leases have expired, fewer than twice ``limit``. Each is returned at least once."""
        found: set[Offset] = set()
        while self._deadlines and self._deadlines[0].time_ms <= now_ms and len(found) < limit:
            lease = heappop(self._deadlines).lease
            if lease.until_ms <= now_ms:
                if len(lease.offsets) > limit:
                    self.put(sorted(lease.offsets)[limit:], replace(lease))
                found |= lease.offsets
        return sorted(found)

    def _remove(self, offsets: Collection[Offset]) -> list[tuple[TimedLease, list[Offset]]]:
        removed, forget_message = self.grouped(offsets), self.leases.pop
        for lease, some in removed:
            for offset in some:
                forget_message(offset, None)
            if lease.offsets:  # an offset may be named twice
                lease.offsets.difference_update(some)
                if not lease.offsets:
                    self._forget(lease)
        return removed

    def _forget(self, lease: TimedLease) -> None:
        lease.offsets = set()  # the heap may keep the lease for long, and an emptied set keeps its memory
        consumer = consumer_of(lease.holder)
        del self._by_consumer[consumer][lease]
        self._count -= 1
        if not self._by_consumer[consumer]:
            del self._by_consumer[consumer]

    def _check_rest_of_queue(self, offset: Offset) -> None:
        """Have ``due`` return the remaining leases of a message's queue, which may have been waiting for this one."""
        if rest := [self.leases[one] for one in self.run_of(offset)]:
            for lease in dict.fromkeys([rest[0], max(rest, key=lambda one: one.until_ms)]):
                self._check_at(lease.until_ms, lease)

    def _check_at(self, time_ms: int, lease: TimedLease) -> None:
        if len(self._deadlines) > 2 * self._count + STALE_MAX:
            live = [one for leases in self._by_consumer.values() for one in leases]
            self._deadlines = [_Deadline(one.until_ms, next(self._serial), one) for one in live]
            heapify(self._deadlines)
        heappush(self._deadlines, _Deadline(time_ms, next(self._serial), lease))
