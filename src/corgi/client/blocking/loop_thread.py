"""An event loop in a background thread, for the synchronous API. ``calls`` states what each call guarantees."""

import asyncio
import atexit
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress

from corgi.client.blocking.limits import CLOSING, REQUESTS, Limit
lazy from corgi.client.blocking.calls import Calls, ThreadWaiter
lazy from corgi.client.transport.shell import FINISH_TIMEOUT_S


class LoopThread:
    """An event loop that runs in a daemon thread until it is closed or the program exits.

    The default limits of its calls are infinite until a client sets ``calls.options``.
    """

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.calls = Calls(self.loop, ThreadWaiter, "closed")
        self._thread = threading.Thread(target=self._run, name="corgi-client", daemon=True)
        self._thread.start()
        _running.add(self)

    def call[T](self, make: Callable[[], Awaitable[T]], limit: Limit = REQUESTS) -> T:
        """Run a coroutine on the loop and wait for it, as ``Calls.run`` does."""
        return self.calls.run(make, limit)

    def call_sync[T](self, function: Callable[[], T], limit: Limit = REQUESTS) -> T:
        """Call a plain function in the loop's thread and return its result."""
        return self.calls.run(lambda: _called(function), limit)

    def iterate[T](self, items: AsyncIterator[T], chunk_size: int, limit: Limit = REQUESTS) -> Iterator[T]:
        """Iterate with one thread switch per chunk. An error is raised after the items before it."""

        async def next_chunk() -> tuple[list[T], Exception | None]:
            chunk: list[T] = []
            try:
                async for item in items:
                    chunk.append(item)
                    if len(chunk) == chunk_size:
                        break
            except Exception as error:
                if not chunk:
                    raise
                return chunk, error
            return chunk, None

        while True:
            chunk, error = self.call(next_chunk, limit)
            yield from chunk
            if error is not None:
                raise error
            if not chunk:
                return

    def stop(self) -> None:
        """Have the loop stop and cancel its tasks, without waiting."""
        if not self.calls.is_inherited:
            with suppress(RuntimeError):  # the loop is closed
                self.loop.call_soon_threadsafe(self._stop)

    def close(self, limit: Limit = CLOSING) -> None:
        """Like ``stop``, and wait for the thread's end, unless it is stuck."""
        self.stop()
        if self.calls.wait_for_end(limit):
            self._thread.join()

    def _stop(self) -> None:
        if not self.calls.is_refusing:  # a second stop would interrupt the cleanup
            self.calls.is_refusing = True
            self.loop.stop()

    def _run(self) -> None:
        self.calls.begin()
        try:
            self.loop.run_forever()
        finally:
            self._clean_up()

    def _clean_up(self) -> None:
        self.calls.is_refusing = True
        try:
            self.loop.run_until_complete(_cancel_all())
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
            self.loop.close()
        finally:
            self.calls.end()


async def _called[T](function: Callable[[], T]) -> T:
    return function()


async def _cancel_all() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


_running: weakref.WeakSet[LoopThread] = weakref.WeakSet()


@atexit.register
def _end_all() -> None:
    """At exit, let unclosed clients flush their pending messages."""
    for thread in list(_running):
        thread.close(Limit(stall=FINISH_TIMEOUT_S))
