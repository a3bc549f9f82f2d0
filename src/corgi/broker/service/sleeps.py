"""Timers for coroutines (``driver``)."""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import NamedTuple, override

from corgi.base.errors import CorgiError
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.waits import Deadline

POLL_S = 0.05


class _Sleep(NamedTuple):
    until: float
    number: int  # keeps sleeps with the same end in order
    ended: Future[None]


class Sleeps(Service):
    """A sleep is kept until its end even if its coroutine is stopped, so it should be short."""

    def __init__(self, host: ServiceHost) -> None:
        self._clock = host.clock
        self._heap: list[_Sleep] = []
        self._count = 0

    def sleep(self, seconds: float) -> Future[None]:
        """Wait for at least this long."""
        return self.at_most(Future(), seconds)

    def at_most(self, event: Future[None], seconds: float) -> Future[None]:
        """Complete ``event`` after this time unless that has happened, and return it."""
        self._count += 1
        heappush(self._heap, _Sleep(self._clock.now() + seconds, self._count, event))
        self.wake()
        event.when_done(lambda _: self.wake())  # the deadline may be obsolete
        return event

    def within[T](self, operation: Future[T], seconds: float) -> Future[T]:
        """Fail ``operation`` with "timeout" unless it is done after this time, and return it."""
        timer = self.sleep(seconds)
        timer.when_done(lambda _: operation.fail(CorgiError("timeout")))
        operation.when_done(lambda _: timer.finish())
        return operation

    async def until(self, condition: Callable[[], bool], deadline: Deadline) -> None:
        """Check a condition every POLL_S, until it holds or the deadline has passed."""
        while not (condition() or deadline.passed):
            await self.sleep(POLL_S)

    @override
    def next_deadline(self) -> float | None:
        while self._heap and self._heap[0].ended.done:
            heappop(self._heap)
        return self._heap[0].until if self._heap else None

    @override
    def advance(self, now: float) -> None:
        """End the sleeps that are due. One that begins meanwhile ends in a later iteration, however short it is."""
        newest = self._count
        while self._heap and self._heap[0].until <= now and self._heap[0].number <= newest:
            heappop(self._heap).ended.resolve(None)
