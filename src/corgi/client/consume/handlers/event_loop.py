"""Protection of the event loop from handlers that block it.

Heartbeats and acknowledgements run on the same loop as the handlers. ``StartGate`` makes sure that they wait for at
most one blocking handler, and ``BlockingMonitor`` finds out which handler it was.
"""

import asyncio
import logging
import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Protocol

from corgi.client.consume.delivered import Delivered, location

logger = logging.getLogger("corgi.client")
ITERATION_S = 0.010  # handlers may start for this long before the loop must poll its sockets again
COMPUTING_S = 0.050  # handlers that do not yield for this long, one after another, are taken to compute
BLOCKED_S = 1.0  # a handler that does not yield for this long is reported
WARNING_INTERVAL_S = 10.0
REMEMBERED_SESSIONS = 5  # session timeouts for which a blocking attempt is remembered


class StartGate:
    """Stops all workers from starting handlers after ``open_until``, until the loop has run another iteration."""

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Callable[[], float]) -> None:
        self.open_until = -inf
        self._loop = loop
        self._clock = clock
        self._waiters: deque[asyncio.Future[bool]] = deque()

    async def wait(self) -> None:
        """Return when this worker may start a handler."""
        first = False
        while not first and self._clock() > self.open_until:
            future: asyncio.Future[bool] = self._loop.create_future()
            if not self._waiters:
                self._loop.call_soon(self._open, 1)
            self._waiters.append(future)
            first = await future

    def _open(self, count: int) -> None:
        """Admit ``count`` workers, and twice as many in the next iteration unless one of them blocks."""
        now = self._clock()
        if now > self.open_until:
            count = 1
        self.open_until = now + ITERATION_S
        for number in range(min(count, len(self._waiters))):
            future = self._waiters.popleft()
            if not future.done():
                future.set_result(number == 0)
        if self._waiters:
            self._loop.call_soon(self._open, 2 * count)


class Stopwatch(Protocol):
    """When a task last resumed. The task may also reset that."""

    checked_at: float


@types.coroutine
def observed(
    coroutine: Coroutine[Any, Any, None],
    stopwatch: Stopwatch,
    clock: Callable[[], float],
    threshold_s: float,
    report: Callable[[float], None],
) -> Generator[Any, Any]:
    """Run a coroutine, and report each time that it suspends after occupying the loop for over ``threshold_s``."""
    step: Callable[[Any], Any] = coroutine.send
    send, value = step, None
    while True:
        stopwatch.checked_at = clock()
        try:
            awaited = step(value)
        except StopIteration:
            return
        if clock() - stopwatch.checked_at > threshold_s:
            report(clock() - stopwatch.checked_at)
        step, value = send, None
        try:
            yield awaited
        except GeneratorExit:
            coroutine.close()
            raise
        except BaseException as thrown:  # noqa: BLE001 - passed on to the coroutine
            step, value = coroutine.throw, thrown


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

    @property
    def computes(self) -> bool:
        """Whether handlers have occupied the loop for most of the recent time. A single pause does not count."""
        return self._clock() < self._computes_until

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
