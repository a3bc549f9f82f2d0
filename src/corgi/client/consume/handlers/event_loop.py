"""Protection of the event loop from handlers that block it.

Heartbeats and acknowledgements run on the same loop as the handlers. ``StartGate`` makes sure that they wait for at
most one blocking handler, and ``BlockingMonitor`` finds out which handler it was.
"""

import logging
import types
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Protocol

from corgi.client.consume.delivered import Delivered, location

logger = logging.getLogger("corgi.client")
ITERATION_S = 0.010  # handlers may start for this long before the loop must poll its sockets again
ADMITTED_MAX = 1 << 14  # more than any run has slots
COMPUTING_S = 0.050  # handlers that do not yield for this long, one after another, are taken to compute
BLOCKED_S = 1.0  # a handler that does not yield for this long is reported
WARNING_INTERVAL_S = 10.0
ENDED = sentinel("ENDED")  # in place of what a coroutine awaits next
REMEMBERED_SESSIONS = 5  # session timeouts for which a blocking attempt is remembered


class StartGate:
    """Limits the handlers that start in one event loop iteration: until ``open_until``, and to a number that wait."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.open_until = -inf
        self._clock = clock
        self._admitted = 0

    def open(self, used_s: float, *, was_idle: bool) -> int:
        """Return how many handlers may be left waiting in this iteration. Each might block when it resumes.

        ``used_s`` is the time for which this run's handlers have occupied the loop since the last call. Other work on
        the loop does not count. The number doubles while that time is short. Otherwise it is 0 once, so that the loop
        first reads its sockets and runs its timers. It begins at 1 again after a pause without messages.
        """
        now = self._clock()
        if used_s > ITERATION_S and self._admitted:
            self._admitted = 0
        elif not self._admitted or (was_idle and now > self.open_until):
            self._admitted = 1
        else:
            self._admitted = min(2 * self._admitted, ADMITTED_MAX)
        self.open_until = now + ITERATION_S
        return self._admitted


class Observed(Protocol):
    """An attempt, as the monitor sees it."""

    messages: Sequence[Delivered[Any]]
    checked_at: float


@dataclass(slots=True)
class BlockingAttempt:
    """An attempt that blocked the loop long enough to put the consumer's session at risk."""

    attempt: int
    revocations: int
    expires_at: float
    succeeded: bool = False


class BlockingMonitor:
    """Reports handlers that block the loop, and remembers attempts whose outcome may be lost with the session.

    Without that memory, such a message would loop forever:

    1. The handler blocks for longer than the session timeout, and then returns.
    2. The session has expired, so the acknowledgement is refused.
    3. The consumer joins again and receives the same message, with no record of the earlier attempt.

    Attributes:
        threshold_s: The shortest block that ``blocked`` wants to know about.
        revocations: How often the consumer has lost leases. The runner counts this.
        attempts: Recent blocking attempts by topic, partition and offset.
    """

    def __init__(self, session_s: float, clock: Callable[[], float]) -> None:
        self.threshold_s = min(COMPUTING_S, session_s / 2)
        self.revocations = 0
        self.attempts: dict[tuple[str, int, int], BlockingAttempt] = {}
        self._session_s = session_s
        self._clock = clock
        self._warned_at = -inf
        self._blocked_until = -inf
        self._computes_until = -inf
        self._used_s = 0.0

    def take_used_s(self) -> float:
        """Return for how long the handlers have occupied the loop since the last call."""
        used_s, self._used_s = self._used_s, 0.0
        return used_s

    @property
    def computes(self) -> bool:
        """Whether handlers have occupied the loop for most of the recent time. A single pause does not count."""
        return self._clock() < self._computes_until

    @types.coroutine
    def observe(self, attempt: Observed, steps: Generator[Any, Any], awaited: object) -> Generator[Any, Any]:
        """Continue a coroutine's ``__await__()`` whose first step has yielded ``awaited``, and check each step."""
        while awaited is not ENDED:
            self.check(attempt)
            thrown = None
            try:
                yield awaited
            except GeneratorExit:
                steps.close()
                raise
            except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
                thrown = error
            attempt.checked_at = self._clock()
            try:
                awaited = next(steps, ENDED) if thrown is None else steps.throw(thrown)
            except StopIteration:
                return
            finally:
                del thrown  # its traceback refers to this frame

    def check(self, attempt: Observed) -> None:
        """Record an attempt that has occupied the event loop for over ``threshold_s``."""
        now = self._clock()
        step_s = now - attempt.checked_at
        self._used_s += step_s
        if step_s > self.threshold_s:
            self.blocked(attempt.messages, step_s)
        attempt.checked_at = now

    def blocked(self, messages: Sequence[Delivered[Any]], duration_s: float) -> None:
        """Record that the handler of these messages did not yield for ``duration_s``."""
        now = self._clock()
        if now - self._blocked_until < 2 * duration_s:
            self._computes_until = now + duration_s
        self._blocked_until = now
        if duration_s <= min(BLOCKED_S, self._session_s / 2):
            return
        if now - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = now
            logger.warning(
                "the handler of %s blocked the event loop for %.1f s, which delays all other handlers. "
                "Use threads=True with a plain function, or asyncio.to_thread",
                location(messages[0]), duration_s,
            )  # fmt: skip
        for earlier in self.attempts.values():
            earlier.expires_at += duration_s
        if duration_s >= self._session_s / 2:
            expires_at = now + REMEMBERED_SESSIONS * self._session_s
            for message in messages:
                self.attempts[_identity(message)] = BlockingAttempt(message.attempt, self.revocations, expires_at)

    def succeeded(self, message: Delivered[Any]) -> None:
        """Record that the message was handled, if one of its attempts has blocked the loop."""
        if (found := self.attempts.get(_identity(message))) is not None:
            found.succeeded = True

    def lost_attempt(self, message: Delivered[Any]) -> BlockingAttempt | None:
        """Return the blocking attempt that has caused this redelivery, if there is one."""
        now = self._clock()
        if self.attempts and next(iter(self.attempts.values())).expires_at <= now:
            self.attempts = {identity: one for identity, one in self.attempts.items() if one.expires_at > now}
        found = self.attempts.get(_identity(message))
        if found is None or found.expires_at <= now:
            return None
        return found if found.revocations < self.revocations else None


def _identity(message: Delivered[Any]) -> tuple[str, int, int]:
    return message.topic, message.partition, message.offset
