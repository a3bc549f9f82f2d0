"""The life cycle of long requests: event streams, WebSockets and long polls.

A stream ends when its client disconnects, when the client accepts no data for too long, or when the gateway stops.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator

from corgi.base.errors import CorgiError
from corgi.gateway.options import GatewayOptions


class Signal:
    """Wakes the one task that waits for it. A notification without a waiter is kept."""

    __slots__ = ("_pending", "_waiter")

    def __init__(self) -> None:
        self._pending = False
        self._waiter: asyncio.Future[None] | None = None

    def notify(self) -> None:
        self._pending = True
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait(self, timeout_s: float) -> None:
        """Return after a notification or the timeout."""
        if not self._pending:
            loop = asyncio.get_running_loop()
            self._waiter = loop.create_future()
            timer = loop.call_later(timeout_s, self.notify)
            try:
                await self._waiter
            finally:
                timer.cancel()
                self._waiter = None
        self._pending = False


class Stream:
    """One long request. ``cleanups`` are called when it has finished."""

    __slots__ = ("_abort", "_ended", "_interrupt", "_slow_s", "cleanups")

    def __init__(self, abort: Callable[[], None], slow_s: float) -> None:
        self.cleanups: list[Callable[[], None]] = []
        self._abort = abort
        self._slow_s = slow_s
        self._interrupt: asyncio.Timeout | None = None
        self._ended = False

    def end(self) -> None:
        """Interrupt the block of ``running``."""
        if self._interrupt is not None and not self._ended:
            self._interrupt.reschedule(0)
        self._ended = True

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run a block until it returns or the stream ends."""
        interrupt = self._interrupt = asyncio.timeout(0 if self._ended else None)
        try:
            async with interrupt:
                yield
        except TimeoutError:
            if not interrupt.expired():
                raise
        finally:
            self._interrupt = None

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Drop the connection if the block, which sends to the client, takes too long."""
        timer = asyncio.get_running_loop().call_later(self._slow_s, self._abort)
        try:
            yield
        finally:
            timer.cancel()


class Streams:
    """The open streams of a gateway."""

    def __init__(self, options: GatewayOptions) -> None:
        self._options = options
        self._open: set[Stream] = set()
        self._stopping = False

    def __len__(self) -> int:
        return len(self._open)

    def open(self, abort: Callable[[], None]) -> Stream:
        """Register a stream. Raises CorgiError "overloaded"."""
        if len(self._open) >= self._options.streams_max:
            message = f"this gateway is serving its limit of {self._options.streams_max} streams and long polls"
            raise CorgiError("overloaded", message, hint="run more gateways, or raise --max-streams")
        stream = Stream(abort, self._options.slow_reader_s)
        self._open.add(stream)
        if self._stopping:
            stream.end()
        return stream

    def close(self, stream: Stream) -> None:
        self._open.remove(stream)
        for cleanup in stream.cleanups:
            cleanup()
        stream.cleanups.clear()

    def stop(self) -> None:
        """End all current and future streams."""
        self._stopping = True
        for stream in self._open:
            stream.end()
