"""One lazily connected client per process and cluster, for synchronous frameworks that fork.

Invariant: a forked child never uses, closes or frees its parent's clients. It shares their sockets and their epoll
instance, so that would end the parent's sessions.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from contextlib import suppress
from typing import Any, Generic, TypeVar

from corgi import Corgi, CorgiError
from corgi.contrib.jobs import threads
from corgi.contrib.jobs.connection import Connection
from corgi.contrib.jobs.tokens import hashable_token

logger = logging.getLogger("corgi.jobs")
T = TypeVar("T")
CLOSE_S = 5.0  # how long a process that exits waits for its pending acknowledgements and messages

_clients: dict[Hashable, ProcessClient] = {}
_inherited: list[ProcessClient] = []


def client_for(url: str | None, **options: Any) -> ProcessClient:
    """Return this process's client for a cluster. Call this for each use, because a forked child gets a new one.

    Args:
        url: The `servers` of `corgi.connect`, or None for the cluster that the environment names.
        **options: The other arguments of `corgi.connect`.
    """
    if "token" in options:
        options["token"] = hashable_token(options["token"])
    key = (url, *options.items())
    client = _clients.get(key)
    if client is None or client.closed:
        created = ProcessClient(url, options)
        if client is not None:
            _clients.pop(key, None)
        client = _clients.setdefault(key, created)
        if client is not created:  # another thread was faster
            created.close()
    return client


class ProcessClient:
    """An asynchronous client in a background thread. Any thread or greenlet may call it.

    Attributes:
        green: Whether gevent is in use. The SDK's locks then belong to the client's thread, so even its thread-safe
            methods must be called through `post`.
        closed: Whether the client was closed, or was inherited from the parent process.
        connection: The client, for code that runs in its thread.
        shared: State that an adapter keeps per client.
    """

    def __init__(self, url: str | None, options: dict[str, Any]) -> None:
        self.green = threads.uses_gevent()
        self.closed = False
        self.shared: dict[Hashable, Any] = {}
        self.connection = Connection(url, options)
        self._waiter: Callable[[], Any] = threads.GreenletWaiter if self.green else threads.ThreadWaiter
        self._tasks: set[asyncio.Task[Any]] = set()
        self._to_finish: set[asyncio.Task[Any]] = set()
        self._stopped: list[threads.Waiter] = []
        started: _Call[asyncio.AbstractEventLoop] = _Call(self._waiter())
        threads.start_thread(lambda: self._run(started), green=self.green)
        self._loop = started.outcome(None)

    def call(self, function: Callable[[Corgi], Awaitable[T]], timeout_s: float | None = None) -> T:
        """Run a coroutine function with the connected client, and wait for its result. An interrupt cancels it.

        Raises:
            CorgiError: An error of the function or of connecting, `timeout` after `timeout_s`, or `closed`.
        """

        async def connected() -> T:
            return await function(await self.connection.client())

        return self.wait_for(connected, timeout_s)

    def wait_for(self, function: Callable[[], Awaitable[T]], timeout_s: float | None = None) -> T:
        """Like `call`, but do not connect first."""
        call: _Call[T] = _Call(self._waiter())
        self.post(self._start, call, function)
        try:
            return call.outcome(timeout_s)
        finally:
            if not call.done:
                with suppress(CorgiError):
                    self.post(call.cancel)

    def post(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a plain function in the client's thread, without waiting. Calls keep their order."""
        if not self.closed:
            with suppress(RuntimeError):  # the loop has just been closed
                self._loop.call_soon_threadsafe(function, *arguments)
                return
        raise CorgiError("closed", "the client is closed, or belongs to the parent process")

    def close(self) -> None:
        """Wait briefly for pending messages and acknowledgements, then disconnect and end the thread."""
        if not self.closed:
            waiter = self._waiter()
            self.post(self._stop, waiter)
            self.closed = True
            waiter.wait(CLOSE_S + 1)

    # In the client's thread

    async def connected(self) -> Corgi:
        """Return the connected client. Concurrent calls share one attempt; a call after a failure tries again."""
        return await self.connection.client()

    def spawn(self, coroutine: Coroutine[Any, Any, T], *, finish: bool = False) -> asyncio.Task[T]:
        """Start a background task. `close` cancels it, or with `finish` first waits for it."""
        task = self._loop.create_task(coroutine)
        for tasks in (self._tasks, self._to_finish) if finish else (self._tasks,):
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        return task

    def _run(self, started: _Call[asyncio.AbstractEventLoop]) -> None:
        try:
            loop = threads.new_event_loop(green=self.green)
        except Exception as error:  # noqa: BLE001 - raised in the caller
            started.finish(None, error)
            return
        started.finish(loop, None)
        try:
            loop.run_forever()
            loop.run_until_complete(self._disconnect())
            loop.run_until_complete(loop.shutdown_asyncgens())
        finally:
            loop.close()
            for waiter in self._stopped:
                waiter.wake()

    def _stop(self, waiter: threads.Waiter) -> None:
        if not self._stopped:
            self._loop.stop()
        self._stopped.append(waiter)

    async def _disconnect(self) -> None:
        try:
            async with asyncio.timeout(CLOSE_S):
                if self._to_finish:
                    await asyncio.wait(self._to_finish)
                await self.connection.close()
        except TimeoutError:
            logger.warning("some messages or acknowledgements were not stored before the client closed")
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def _start(self, call: _Call[T], function: Callable[[], Awaitable[T]]) -> None:
        call.task = self._loop.create_task(self._serve(call, function))
        self._tasks.add(call.task)

    async def _serve(self, call: _Call[T], function: Callable[[], Awaitable[T]]) -> None:
        try:
            call.finish(await function(), None)
        except asyncio.CancelledError:
            call.finish(None, CorgiError("closed", "the client was closed during the call"))
        except Exception as error:  # noqa: BLE001 - raised in the caller
            call.finish(None, error)
        finally:
            self._tasks.discard(call.task)


class _Call(Generic[T]):
    """The outcome of a call, on its way from the client's thread to the caller."""

    __slots__ = ("_error", "_result", "_waiter", "done", "task")

    def __init__(self, waiter: threads.Waiter) -> None:
        self.task: asyncio.Task[None] | None = None
        self.done = False
        self._waiter = waiter
        self._result: Any = None
        self._error: Exception | None = None

    def finish(self, result: T | None, error: Exception | None) -> None:
        self._result, self._error, self.done = result, error, True
        self._waiter.wake()

    def cancel(self) -> None:
        if self.task is not None:
            self.task.get_loop().call_soon(self.task.cancel)  # after its first step, so that it cleans up

    def outcome(self, timeout_s: float | None) -> T:
        if not self._waiter.wait(timeout_s):
            raise CorgiError("timeout", f"no answer from the cluster within {timeout_s:g} s")
        if self._error is not None:
            raise self._error
        result: T = self._result
        return result


def _forget_inherited() -> None:
    for client in _clients.values():
        client.closed = True
        _inherited.append(client)
    _clients.clear()


@atexit.register
def close_clients() -> None:
    """Close this process's clients. This runs at exit; the next use of `client_for` connects again."""
    while _clients:
        _clients.popitem()[1].close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_inherited)
