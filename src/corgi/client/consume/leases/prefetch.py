"""Division of one worker's prefetch limit among the partitions of its topics with queues.

The leader of each partition delivers up to that partition's *credit* of unsettled messages. The worker has one
*budget* for all partitions, which starts at its limit. Every ``CHECK_INTERVAL_S``, three rules adjust the credits:

1. Partitions with a backlog share the budget, if handlers are idle. The others keep a small credit.
2. If a message has waited for a free handler for ``WAIT_CHECKS`` checks, the worker is overloaded. It returns all
   unstarted messages so that other workers can take them, pauses the partitions with a backlog, and shrinks its
   budget to what it can start promptly.
3. Paused partitions resume as handlers become free, least recently served first.

Each refill of a credit costs a consensus round. Unless the caller sets the limit, it therefore rises to the number of
messages that the worker starts between two checks.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Protocol

from corgi.wire.queue_bounds import ROOM_MAX

CHECK_INTERVAL_S = 0.1
WAIT_CHECKS = 3
BACKLOG_CHECKS = 2  # consecutive checks at its credit after which a partition has a backlog
PREFETCH_PER_HANDLER = 4
PREFETCH_MIN = 16
BATCHES_PER_HANDLER = 3  # one that waits, one that runs, and one whose acknowledgement is being stored
FAST_PREFETCH_MAX = 4_000
FAST_PER_HANDLER = 250  # after a crash, each of them waits for a round before it starts (``suspects``)
RATE_WEIGHT = 0.3  # of the latest interval in the average rate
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
        self._slots = concurrency * batch  # messages that can run at once
        self._bytes_max = bytes_max
        self._budget = self._limit = limit or prefetch_limit(concurrency, batch)
        self._fast_limit = limit or min(FAST_PREFETCH_MAX, FAST_PER_HANDLER * self._slots)
        self._share = even_credit(self._budget, len(partitions))
        self._paused: deque[CreditedPartition] = deque()
        self._started = 0  # since the last check
        self._rate = 0.0  # starts per check
        self._message_bytes = 1.0
        self._starved = False

    @property
    def active(self) -> bool:
        """Whether further checks are needed before the next delivery."""
        return bool(self._paused) or any(usage.peak or usage.full_checks for usage in self._usage.values())

    def delivered(self, partition: CreditedPartition, count: int, size: int) -> None:
        """Record a delivery of ``count`` messages in ``size`` bytes."""
        usage = self._usage.get(partition)
        if usage is None:  # a delivery that was in transit when the partition was deselected
            return
        usage.peak = max(usage.peak, partition.held_count)
        if count:
            self._message_bytes = (self._message_bytes + size / count) / 2

    def started(self, partition: CreditedPartition, count: int = 1) -> None:
        self._started += count
        if partition in self._usage:
            self._usage[partition].started_at = self.checks

    def starved(self) -> None:
        """Record that a free handler found no message."""
        self._starved = True
        if self._paused:
            self._resume(1)

    def check(self, *, idle: bool) -> None:
        """Apply the rules. ``idle`` says whether a handler is free, or waits for its batch to fill."""
        self.checks += 1
        started, starved = self._started, self._starved or idle
        self._started, self._starved = 0, False
        self._rate += (started - self._rate) * RATE_WEIGHT
        for partition, usage in self._usage.items():
            usage.full_checks = usage.full_checks + 1 if usage.peak >= partition.credit else 0
        waits = [since for partition in self._usage if (since := partition.ready_since) is not None]
        overloaded = bool(waits) and self.checks - min(waits) > WAIT_CHECKS and not idle
        if overloaded and self._budget > self._limit:  # the handlers are no longer fast
            self._rate = min(self._rate, started)
        sustainable = self._slots + int(self._rate)
        budget = sustainable if overloaded else max(self._budget, sustainable)
        by_size = max(self._concurrency, int(self._bytes_max / self._message_bytes))
        self._budget = min(budget, max(self._limit, min(sustainable, self._fast_limit)), by_size)
        if overloaded:
            self._pause()
        else:
            self._rebalance(starved=starved)
            self._resume(len(self._paused) if idle else started)
        for partition, usage in self._usage.items():
            usage.peak = partition.held_count

    def _pause(self) -> None:
        for partition, usage in self._usage.items():
            if partition.has_unstarted or (partition.credit and usage.full_checks):
                partition.set_credit(0, return_unstarted=True)
        paused = [partition for partition in self._usage if not partition.credit]
        self._paused = deque(sorted(paused, key=lambda partition: self._usage[partition].started_at))
        self._share = even_credit(self._budget, len(paused))

    def _resume(self, count: int) -> None:
        for _ in range(min(count, len(self._paused))):
            partition = self._paused.popleft()
            self._usage[partition].full_checks = 0
            partition.set_credit(min(max(self._share, partition.held_count + 1), ROOM_MAX))

    def _rebalance(self, *, starved: bool) -> None:
        backlogged = sum([usage.full_checks >= BACKLOG_CHECKS for usage in self._usage.values()])
        if not backlogged:
            return
        share = self._share = even_credit(self._budget, backlogged)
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
