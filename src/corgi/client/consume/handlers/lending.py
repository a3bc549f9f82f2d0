"""The runner of an app, in which an attempt that only waits can lend out its slot.

Lending adds a worker. Reclaiming ends the next worker that is between two jobs, so the concurrency holds throughout.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, Protocol, cast, override

from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.result_runner import ResultRunner
from corgi.client.consume.handlers.threads import LENT_MAX
from corgi.client.consume.leases.held_messages import QueueMessage

FULL_S = 60.0  # for which a job is postponed if too many attempts wait in memory


class Lender(Protocol):
    """An attempt that has lent out its slot."""

    def evict(self, limit_s: float) -> None:
        """End the attempt, and postpone its job for at most this time."""


class LendingRunner(ResultRunner):
    """See the module."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._lent: dict[Attempt, Lender] = {}

    def is_interrupted(self, attempt: Attempt) -> bool:
        """Return whether the worker has a reason to end an attempt. The application cancels tasks for its own."""
        return attempt.copy is None or attempt.copy.cancelled or self.is_abandoned(attempt)

    def is_abandoned(self, attempt: Attempt) -> bool:
        """Return whether a lost lease, a timeout or a stop has ended an attempt."""
        return attempt.revoked or (attempt.timeout is not None and attempt.timeout.expired()) or self._is_cancelled()

    def lend(self, attempt: Attempt, lender: Lender) -> None:
        """Let another job have an attempt's slot and stop its timeout, or else evict it."""
        if self._is_ending() or self.is_interrupted(attempt):
            lender.evict(0)
        elif len(self._lent) >= LENT_MAX:
            lender.evict(FULL_S)
        else:
            self._lent[attempt] = lender
            self._count(attempt, 1)
            if attempt.timeout is not None:
                attempt.timeout.reschedule(None)
            if self._reclaims:
                self._return_slot()
            else:
                self._add_worker()

    def reclaim(self, attempt: Attempt) -> asyncio.Future[None]:
        """Return a future that is done once an attempt that ``is_lent`` has a slot again."""
        del self._lent[attempt]
        self._count(attempt, -1)
        self._reclaims.append(reclaimed := self._loop.create_future())
        self.notify()
        return reclaimed

    def may_linger(self, attempt: Attempt) -> bool:
        """Return whether an attempt may lend out its slot for a moment, and leave room for those that must stay."""
        return not (self._is_ending() or self.is_interrupted(attempt)) and len(self._lent) < LENT_MAX // 2

    def restart_timeout(self, attempt: Attempt) -> None:
        if attempt.timeout is not None and attempt.timeout_s and not attempt.timeout.expired():
            attempt.timeout.reschedule(self._loop.time() + attempt.timeout_s)

    @override
    def cancelled(self, messages: Sequence[Delivered[Any]]) -> None:
        """A thread that waits would not notice that its message is marked."""
        super().cancelled(messages)
        for attempt, lender in list(self._lent.items()):
            if self.is_interrupted(attempt) and self._is_in_thread(cast("QueueMessage", attempt.message)):
                lender.evict(0)

    @override
    def _drain(self) -> None:
        super()._drain()
        for lender in list(self._lent.values()):
            lender.evict(0)

    def _count(self, attempt: Attempt, change: int) -> None:
        message = cast("QueueMessage", attempt.message)
        attempt.is_lent = change > 0
        message.held.count_lent(change)
        if self._threads is not None and self._is_in_thread(message):
            self._threads.lent += change
