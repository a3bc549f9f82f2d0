"""Division of one worker's prefetch limit among the partitions of its topics with queues.

The leader of each partition delivers up to that partition's *credit* of unsettled messages. The worker has one
*budget* for all partitions, which starts at its limit. Every ``CHECK_INTERVAL_S``, three rules adjust the credits:

1. Partitions with a backlog share the budget, if handlers are idle. The others keep a small credit.
2. If a message has waited for a free handler for ``WAIT_CHECKS`` checks, the worker is overloaded. It returns all
   unstarted messages so that other workers can take them, pauses the partitions with a backlog, and shrinks its
   budget to its rate of starts. It keeps messages that it is about to start, since returning those would only have
   them delivered again.
3. Paused partitions resume as handlers become free, least recently served first.

A handler that computes occupies the event loop, so fewer run at once than the concurrency allows. The budget therefore
follows the number of handlers that are seen to run, and such a worker is overloaded as soon as it has far more messages
than that, or it would keep a whole burst from the other processes. On a narrow link, the budget follows the throughput
too (``downlink``).

Each refill of a credit costs a consensus round. Unless the caller sets the limit, it therefore rises to the number of
messages that the worker starts between two checks. If a backlog has raised the budget above ``RESTING_PREFETCH_MAX``,
the credits fall to that total when it ends, unless the change would be less than the factor ``HYSTERESIS``.

This module does no I/O and reads no clock.
"""

from collections import deque
from collections.abc import Sequence
from math import ceil, inf
from typing import Protocol

from corgi.base.limits import MIB
from corgi.wire.queue_bounds import ROOM_MAX

CHECK_INTERVAL_S = 0.1
WAIT_CHECKS = 3
KEEP_CHECKS = 10  # an overloaded worker keeps its ready messages if it will start them all within this many checks
COMPUTING_CHECKS = 3  # the same for a worker whose handlers compute, which does not wait for WAIT_CHECKS either
BACKLOG_CHECKS = 2  # consecutive checks at its credit after which a partition has a backlog
PREFETCH_PER_HANDLER = 4
PREFETCH_MIN = 16
BATCHES_PER_HANDLER = 3  # one that waits, one that runs, and one whose acknowledgement is being stored
FAST_PREFETCH_MAX = 16_000
FAST_PER_PARTITION = 4_000  # when a worker dies, its leader takes these back in one step
RESTING_PREFETCH_MAX = 4_000  # kept for the next burst, whose jobs may be slow or large
RESTING_RATE = 500  # starts per check, below which a fast backlog counts as ended
FAST_PER_HANDLER = 250  # after a crash, each of them waits for a round before it starts (``suspects``)
RATE_WEIGHT = 0.3  # of the latest interval in the average rate
AMPLE_BYTES = 4 * MIB  # a leader has no more than this in transit to a worker
LINK_HYSTERESIS = 2.5  # the measurement is noisy, and a change of credit voids the deliveries in transit
HYSTERESIS = 1.5  # a credit changes only by at least this factor, since each change costs a request


class CreditedPartition(Protocol):
    """A partition as the prefetch policy sees it."""

    @property
    def credit(self) -> int: ...

    @property
    def held_count(self) -> int:
        """The number of messages that count against the credit."""
        ...

    @property
    def ready_since(self) -> int | None:
        """The value of ``Prefetch.checks`` when the oldest startable message became ready, if there is one."""
        ...

    @property
    def ready_count(self) -> int:
        """The number of messages that wait only for a free handler."""
        ...

    @property
    def has_unstarted(self) -> bool: ...

    def set_credit(self, credit: int, *, return_unstarted: bool = False) -> None: ...


class _Usage:
    __slots__ = ("full_checks", "peak", "started_at")

    def __init__(self) -> None:
        self.peak = 0  # most messages held since the last check
        self.full_checks = 0
        self.started_at = -1


def prefetch_limit(concurrency: int, batch: int = 1) -> int:
    """Return how many messages a worker with slow handlers may hold, including those that are running."""
    waiting = max(PREFETCH_MIN, PREFETCH_PER_HANDLER * concurrency)
    return max(concurrency + waiting, BATCHES_PER_HANDLER * batch * concurrency)


def even_credit(budget: int, partitions: int) -> int:
    """Return each partition's share of a budget, rounded up."""
    return min(-(-budget // max(partitions, 1)), ROOM_MAX)


class Prefetch:
    """The credits of one worker. ``checks`` counts the calls of ``check``."""

    def __init__(
        self, partitions: Sequence[CreditedPartition], concurrency: int, bytes_max: int, limit: int = 0, batch: int = 1
    ) -> None:
        """``limit`` is the largest budget. By default it leaves several messages waiting for each handler."""
        self.checks = 0
        self._usage = {partition: _Usage() for partition in partitions}
        self._concurrency = concurrency
        self._batch = batch
        self._slots = concurrency * batch  # messages that can run at once
        self._bytes_max = bytes_max
        self._budget = self._limit = limit or prefetch_limit(concurrency, batch)
        self._fast_limit = limit or min(FAST_PREFETCH_MAX, FAST_PER_HANDLER * self._slots)
        self._resting_limit = max(self._limit, RESTING_PREFETCH_MAX)
        self._share = even_credit(self._budget, len(partitions))
        self._is_raised = False  # the budget has exceeded the resting limit, and the credits may still do so
        self._paused: deque[CreditedPartition] = deque()
        self._started = 0  # since the last check
        self._rate = 0.0  # starts per check
        self._message_bytes = 1.0
        self._knows_size = False
        self._ahead_bytes = inf
        self._starved = False

    @property
    def active(self) -> bool:
        """Whether further checks are needed before the next delivery."""
        if self._paused or self._is_raised:
            return True
        return any(usage.peak or usage.full_checks for usage in self._usage.values())

    def add(self, partition: CreditedPartition) -> None:
        """Give a partition a share of the budget, unless it has one."""
        if partition not in self._usage:
            self._usage[partition] = _Usage()
            if not partition.credit:
                partition.set_credit(self.first_credit(0))

    def remove(self, partition: CreditedPartition) -> None:
        """Take a partition's credit and its unstarted messages away, unless that was done."""
        if self._usage.pop(partition, None) is not None:
            partition.set_credit(0, return_unstarted=True)
        if partition in self._paused:
            self._paused.remove(partition)

    def first_credit(self, added: int) -> int:
        """Return the credit for each of some partitions that will be added."""
        return self._share_among(len(self._usage) + added)

    def delivered(self, partition: CreditedPartition, count: int, size: int) -> None:
        """Record a delivery of ``count`` messages in ``size`` bytes."""
        usage = self._usage.get(partition)
        if usage is None:  # a delivery that was in transit when the partition was deselected
            return
        usage.peak = max(usage.peak, partition.held_count)
        if count:
            self._message_bytes = (self._message_bytes + size / count) / 2
            self._knows_size = True

    def started(self, partition: CreditedPartition, count: int = 1) -> None:
        self._started += count
        if partition in self._usage:
            self._usage[partition].started_at = self.checks

    def starved(self) -> None:
        """Record that a free handler found no message."""
        self._starved = True
        if self._paused:
            self._resume(1)

    def check(
        self, *, idle: bool, running: int | None = None, ahead_bytes: float = inf, computes: bool = False
    ) -> None:
        """Apply the rules.

        Args:
            idle: Whether a handler is free, or waits for its batch to fill.
            running: The number of handlers that have messages, if it is known.
            ahead_bytes: The number of bytes that may be in transit to the worker.
            computes: Whether the handlers occupy the event loop. A free one could then start nothing.
        """
        self.checks += 1
        idle = idle and not computes
        started, starved = self._started, self._starved or idle
        self._started, self._starved = 0, False
        self._rate += (started - self._rate) * RATE_WEIGHT
        for partition, usage in self._usage.items():
            usage.full_checks = usage.full_checks + 1 if usage.peak >= partition.credit else 0
        waits = [since for partition in self._usage if (since := partition.ready_since) is not None]
        has_surplus = computes and self._ready_count() > COMPUTING_CHECKS * max(started, 1)
        overloaded = has_surplus or (bool(waits) and self.checks - min(waits) > WAIT_CHECKS and not idle)
        if overloaded and self._budget > self._limit:  # the handlers are no longer fast
            self._rate = min(self._rate, started)
        if starved and not overloaded:  # the budget has limited the rate, so the average would raise it only slowly
            self._rate = max(self._rate, started)
        sustainable = self._usable_slots(running) + int(self._rate)
        budget = sustainable if overloaded else max(self._budget, sustainable)
        if idle and budget < self._slots:  # a small budget keeps the rate low, which then cannot raise it
            budget += 1
        by_size = max(self._concurrency, int(self._bytes_max / self._message_bytes))
        self._budget = min(budget, max(self._limit, min(sustainable, self._fast_limit)), by_size)
        self._is_raised |= self._budget > self._resting_limit
        self.fit_link(running, ahead_bytes)
        if overloaded:
            self._pause(keeps=not has_surplus and self._ready_count() <= KEEP_CHECKS * min(self._rate, started))
        else:
            self._rebalance(starved=starved)
            self._resume(len(self._paused) if idle else started)
        for partition, usage in self._usage.items():
            usage.peak = partition.held_count

    def fit_link(self, running: int | None, ahead_bytes: float) -> None:
        """Lower the budget and the credits to match the link's throughput."""
        if not self._ahead_bytes / LINK_HYSTERESIS < ahead_bytes < self._ahead_bytes * LINK_HYSTERESIS:
            self._ahead_bytes = ahead_bytes
        ahead = self._ahead_bytes / self._message_bytes if self._knows_size else 1
        by_link = (running or 0) * self._batch + max(1, ahead)
        if self._ahead_bytes >= AMPLE_BYTES or by_link >= self._budget:
            return
        self._budget = int(by_link)
        self._share = min(self._share, self._budget)
        receiving = [partition for partition, usage in self._usage.items() if usage.peak] or list(self._usage)
        share = even_credit(self._budget, len(receiving))
        for partition in self._usage:
            if partition.credit >= HYSTERESIS * share:
                partition.set_credit(share)

    def _ready_count(self) -> int:
        return sum([partition.ready_count for partition in self._usage])

    def _share_among(self, partitions: int) -> int:
        return min(even_credit(self._budget, partitions), max(self._limit, FAST_PER_PARTITION))

    def _usable_slots(self, running: int | None) -> int:
        """Return how many messages can be expected to run at once. It can double with each check."""
        if running is None:
            return self._slots
        return min(self._slots, (2 * running + 1) * self._batch + int(self._rate))

    def _pause(self, *, keeps: bool) -> None:
        for partition, usage in self._usage.items():
            returns = partition.has_unstarted and not keeps
            if returns or (partition.credit and (usage.full_checks or partition.has_unstarted)):
                partition.set_credit(0, return_unstarted=returns)
        paused = [partition for partition in self._usage if not partition.credit]
        self._paused = deque(sorted(paused, key=lambda partition: self._usage[partition].started_at))
        self._share = self._share_among(len(paused))

    def _resume(self, count: int) -> None:
        for _ in range(min(count, len(self._paused))):
            partition = self._paused.popleft()
            self._usage[partition].full_checks = 0
            partition.set_credit(min(max(self._share, partition.held_count + 1), ROOM_MAX))

    def _rest(self) -> None:
        """Lower the credits that an earlier backlog has raised, once the rate has fallen."""
        if not self._is_raised or self._rate >= RESTING_RATE:
            return
        self._is_raised = False
        total = sum([partition.credit for partition in self._usage])
        if total < HYSTERESIS * self._resting_limit:
            return
        for partition in self._usage:
            credit = ceil(partition.credit * self._resting_limit / total)
            if credit < partition.credit:
                partition.set_credit(credit)

    def _rebalance(self, *, starved: bool) -> None:
        backlogged = sum([usage.full_checks >= BACKLOG_CHECKS for usage in self._usage.values()])
        if not backlogged:
            self._rest()
            return
        share = self._share = self._share_among(backlogged)
        smallest = even_credit(self._budget, 2 * len(self._usage))
        underused = sum([usage.peak for usage in self._usage.values()]) < self._slots
        for partition, usage in self._usage.items():
            credit = partition.credit
            if not credit:
                continue
            if usage.full_checks < BACKLOG_CHECKS:
                if credit >= HYSTERESIS * (target := max(smallest, 2 * usage.peak)):
                    partition.set_credit(target)
            elif (
                credit >= HYSTERESIS * share
                or (starved and share >= HYSTERESIS * credit)
                or (starved and underused and share > credit)
            ):
                partition.set_credit(share)
            elif starved and self.checks - usage.started_at > WAIT_CHECKS and _only_followers_wait(partition):
                # Messages that are queued behind slow ones of their keys use up the credit that other keys need.
                partition.set_credit(credit, return_unstarted=True)


def _only_followers_wait(partition: CreditedPartition) -> bool:
    return partition.ready_since is None and partition.has_unstarted
