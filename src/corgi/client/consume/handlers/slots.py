"""The concurrency limit of a run. An attempt that only waits can lend out its slot, and reclaim one to continue."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol, cast

from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.threads import LENT_MAX
lazy from corgi.client.consume.leases.queue_partition import QueuePartition

FULL_S = 60.0  # for which a job is postponed if too many attempts wait in memory


class Lender(Protocol):
    """An attempt that has lent out its slot."""

    def evict(self, limit_s: float) -> None:
        """End the attempt, and postpone its job for at most this time."""


class Slots:
    """A semaphore in which reclaims come before new attempts.

    Attributes:
        free: The slots for new attempts. If negative, that many reclaims wait.
        on_free: Called when a new attempt could start.
    """

    def __init__(self, count: int) -> None:
        self.free = count
        self.on_free: Callable[[], None] = lambda: None
        self._lenders: dict[Attempt, Lender] = {}
        self._reclaims: deque[asyncio.Future[None]] = deque()

    def take(self) -> None:
        self.free -= 1

    def release(self) -> None:
        self.free += 1
        if not self._reclaims:
            self.on_free()
        elif not (reclaim := self._reclaims.popleft()).done():
            reclaim.set_result(None)

    def lend(self, attempt: Attempt, lender: Lender) -> None:
        """Release an attempt's slot and stop its timeout, or else evict it."""
        if _must_end(attempt):
            lender.evict(0)
        elif len(self._lenders) >= LENT_MAX:
            lender.evict(FULL_S)
        else:
            self._lenders[attempt] = lender
            _count_lent(attempt, 1)
            if attempt.timeout is not None:
                attempt.timeout.reschedule(None)
            self.release()

    def reclaim(self, attempt: Attempt) -> asyncio.Future[None]:
        """Return a future that is done once an attempt that ``is_lent`` has a slot again."""
        del self._lenders[attempt]
        _count_lent(attempt, -1)
        reclaimed = attempt.terms.loop.create_future()
        self.free -= 1
        if self.free < 0:
            self._reclaims.append(reclaimed)
        else:
            reclaimed.set_result(None)
        return reclaimed

    def may_linger(self, attempt: Attempt) -> bool:
        """Return whether an attempt may lend out its slot for a moment, and leave room for those that must stay."""
        return not _must_end(attempt) and len(self._lenders) < LENT_MAX // 2

    def evict(self, attempt: Attempt) -> None:
        """End an attempt if it has lent out its slot."""
        if attempt.is_lent:
            self._lenders[attempt].evict(0)

    def evict_lenders(self) -> None:
        for attempt in list(self._lenders):
            self.evict(attempt)


def _must_end(attempt: Attempt) -> bool:
    return attempt.terms.shutdown.is_due or attempt.is_interrupted


def _count_lent(attempt: Attempt, change: int) -> None:
    """Exempt an attempt that only waits from its partition's credit and from the limit of threads, or undo that."""
    attempt.is_lent = change > 0
    cast("QueuePartition", attempt.messages[0].held).count_lent(change)
    if attempt.threads is not None:
        attempt.threads.lent += change
