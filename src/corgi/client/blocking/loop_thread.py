"""An event loop in a background thread, for the synchronous API.

Invariant: every call returns or raises, even if the loop ends during the call.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import os
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, TypeVar

from corgi.base.errors import CorgiError
from corgi.client.consume.handlers.threads import ExitRequest

T = TypeVar("T")


class LoopThread:
    """An event loop that runs in a daemon thread until it is closed or the program exits."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._process = os.getpid()
        self._calls = threading.Lock()  # guards against new calls while the loop ends
        self._ended = False
        self._thread = threading.Thread(target=self._run, name="corgi-client", daemon=True)
        self._thread.start()
        _running.add(self)

    def call(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine on the loop and wait for it. An interrupt cancels it. Raises "closed" if the loop ends."""
        self.check_process()
        if threading.current_thread() is self._thread:
            raise CorgiError("closed", "the client cannot be called from its own event loop thread")
        with self._calls:
            if self._ended:
                raise CorgiError("closed", "the client is closed")
            future = asyncio.run_coroutine_threadsafe(_carrying_exit(make), self.loop)
        try:
            return future.result()
        except concurrent.futures.CancelledError:
            raise CorgiError("closed", "the client was closed during the call") from None
        except ExitRequest as request:
            raise request.error from None
        except BaseException:
            future.cancel()
            raise

    def check_process(self) -> None:
        """Raise "closed" in a forked child, which does not inherit the thread."""
        if self._process != os.getpid():
            raise CorgiError("closed", "this client belongs to the parent process", hint="connect after forking")

    def call_sync(self, function: Callable[[], T]) -> T:
        """Call a plain function in the loop's thread and return its result."""
        return self.call(lambda: _called(function))

    def iterate(self, items: AsyncIterator[T], chunk_size: int) -> Iterator[T]:
        """Iterate over an asynchronous iterator, with one thread switch per chunk."""

        async def next_chunk() -> list[T]:
            chunk: list[T] = []
            async for item in items:
                chunk.append(item)
                if len(chunk) == chunk_size:
                    break
            return chunk

        while chunk := self.call(next_chunk):
            yield from chunk

    def close(self) -> None:
        """Stop the loop and cancel its tasks."""
        if self._process == os.getpid():
            with self._calls:
                if not self._ended:
                    self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join()

    def _run(self) -> None:
        try:
            self.loop.run_forever()
        finally:
            with self._calls:
                self._ended = True
            self.loop.run_until_complete(_cancel_all())
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
            self.loop.close()


async def _called(function: Callable[[], T]) -> T:
    return function()


async def _carrying_exit(make: Callable[[], Coroutine[Any, Any, T]]) -> T:
    try:
        return await make()
    except (SystemExit, KeyboardInterrupt) as error:
        raise ExitRequest(error) from None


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
        thread.close()
