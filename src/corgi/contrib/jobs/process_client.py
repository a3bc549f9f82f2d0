"""One lazily connected client per process and cluster, for synchronous frameworks that fork.

Invariant: a forked child never uses, closes or frees its parent's clients. It shares their sockets and their epoll
instance, so that would end the parent's sessions. Each use compares the process ID, because not every fork runs
Python's hooks: uWSGI forks in C.
"""

import asyncio
import atexit
import logging
import os
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from contextlib import closing, suppress
from typing import Any

from corgi import Corgi, CorgiError, Receipt
from corgi._internal import (
    Call,
    CallAbandonedError,
    Calls,
    Handover,
    ThreadWaiter,
    Waiter,
    direct_publisher_of,
    green,
    limits,
    start_task,
)
from corgi.contrib.jobs.connection import Cluster, Connection
from corgi.contrib.jobs.tokens import hashable_token

logger = logging.getLogger("corgi.jobs")
CLOSE_S = 5.0  # how long a process that exits waits for its pending acknowledgements and messages
START_S = 60.0  # a new thread that needs longer is deadlocked, as by a lock that its caller holds

_clients: dict[Hashable, ProcessClient] = {}
_inherited: list[ProcessClient] = []


def client_for(url: Cluster, **options: Any) -> ProcessClient:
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
            _keep_if_inherited(client)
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
        connection: The client, for code that runs in its thread.
        shared: State that an adapter keeps per client.
    """

    def __init__(self, url: Cluster, options: dict[str, Any]) -> None:
        self.green = green.uses_gevent()
        self.shared: dict[Hashable, Any] = {}
        self.connection = Connection(url, options)
        self._is_closing = False
        self._new_waiter: Callable[[], Waiter] = green.GreenletWaiter if self.green else ThreadWaiter
        self._tasks: set[asyncio.Task[Any]] = set()
        self._to_finish: set[asyncio.Task[Any]] = set()
        self._loop, self._calls = self._start_thread()

    @property
    def closed(self) -> bool:
        """Whether the client was closed, has lost its thread, or was inherited from the parent process."""
        return self._is_closing or self._calls.is_refusing or self._calls.is_inherited

    def call[T](
        self,
        function: Callable[[Corgi], Awaitable[T]],
        timeout_s: float | None = None,
        *,
        limit: limits.Limit = limits.UNLIMITED,
    ) -> T:
        """Run a coroutine function with the connected client, and wait for its result. An interrupt cancels it.

        Args:
            function: The coroutine function.
            timeout_s: The time after which to give up in any case.
            limit: When to give up without `timeout_s`. Workers wait without a limit.

        Raises:
            CorgiError: An error of the function or of connecting, `timeout`, `closed`, or
                `invalid-argument` in the client's own thread.
        """

        async def connected() -> T:
            return await function(await self.connection.client())

        return self.wait_for(connected, timeout_s, limit=limit)

    def wait_for[T](
        self,
        function: Callable[[], Awaitable[T]],
        timeout_s: float | None = None,
        *,
        limit: limits.Limit = limits.UNLIMITED,
    ) -> T:
        """Like `call`, but do not connect first."""
        if self._is_closing:
            raise _closed()
        return self._calls.run(function, limit if timeout_s is None else limits.at_most(timeout_s))

    def publish_directly(
        self, topic: str, value: bytes, *, key: object, headers: object, priority: object, timeout_s: float | None
    ) -> Receipt | Handover | None:
        """Try to publish from the calling thread. Unless this returns a receipt, continue with `was_stored`."""
        mq = self.connection.current
        if mq is None or self.green or self._is_closing or not self._calls.is_available:
            return None
        return direct_publisher_of(mq).publish(topic, value, key, headers, priority, timeout_s)

    def post(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a plain function in the client's thread, without waiting. Calls keep their order."""
        if not self.closed:
            with suppress(RuntimeError):  # the loop has just been closed
                self._loop.call_soon_threadsafe(function, *arguments)
                return
        raise _closed()

    def stop(self) -> None:
        """Like `close`, without waiting."""
        with suppress(CorgiError):  # it is closed already
            self.post(self._stop)
        self._is_closing = True

    def close(self) -> None:
        """Wait briefly for pending messages and acknowledgements, then disconnect and end the thread."""
        if not self.closed:
            self.stop()
            self._calls.wait_for_end(limits.answered_within(CLOSE_S))

    def _start_thread(self) -> tuple[asyncio.AbstractEventLoop, Calls]:
        started: Call[tuple[asyncio.AbstractEventLoop, Calls]] = Call(self._new_waiter())
        with closing(started.waiter):
            green.start_thread(lambda: self._run(started), green=self.green)
            if not started.waiter.wait(START_S):
                started.is_abandoned = True
                raise CallAbandonedError(
                    "timeout", "the client's thread has not started; nothing was sent", in_doubt=False
                )
        return started.outcome()

    # In the client's thread

    async def connected(self) -> Corgi:
        """Return the connected client. Concurrent calls share one attempt; a call after a failure tries again."""
        return await self.connection.client()

    def spawn[T](self, coroutine: Coroutine[Any, Any, T], *, finish: bool = False) -> asyncio.Task[T]:
        """Start a background task. `close` cancels it, or with `finish` first waits for it."""
        task = start_task(coroutine, loop=self._loop)
        for tasks in (self._tasks, self._to_finish) if finish else (self._tasks,):
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        return task

    def _run(self, started: Call[tuple[asyncio.AbstractEventLoop, Calls]]) -> None:
        try:
            loop = green.new_event_loop(green=self.green)
        except Exception as error:  # noqa: BLE001 - raised in the caller
            started.finish(None, error)
            return
        # A framework would repeat a call that raises "closed", and so block this thread again.
        calls = Calls(loop, self._new_waiter, own_thread_code="invalid-argument")
        calls.options = self.connection.client_options
        calls.begin()
        started.finish((loop, calls), None)
        try:
            if not started.is_abandoned:
                loop.run_forever()
                loop.run_until_complete(self._disconnect())
                loop.run_until_complete(loop.shutdown_asyncgens())
        finally:
            loop.close()
            calls.end()

    def _stop(self) -> None:
        if not self._calls.is_refusing:  # a second stop would interrupt `_disconnect`
            self._calls.is_refusing = True
            self._loop.stop()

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


async def was_stored(sent: Handover | None, timeout_s: float | None) -> bool:
    """Wait for a direct publish, in the client's thread. False means that the message must be published as usual.

    That is also so after a permanent refusal, which may have a remedy, such as creating a deleted topic again.
    """
    try:
        return sent is not None and await sent.receipt(timeout_s) is not None
    except CorgiError as error:
        if error.in_doubt or error.retryable:
            raise
        return False


def _closed() -> CorgiError:
    return CorgiError("closed", "the client is closed, or belongs to the parent process")


def _keep_if_inherited(client: ProcessClient) -> None:
    if client._calls.is_inherited:
        _inherited.append(client)


def _forget_inherited() -> None:
    """Drop the parent's clients at once where a fork allows it, since a later process may get the parent's ID."""
    for client in _clients.values():
        client._is_closing = True
        _inherited.append(client)
    _clients.clear()


@atexit.register
def close_clients() -> None:
    """Close this process's clients. This runs at exit; the next use of `client_for` connects again."""
    while _clients:
        _, client = _clients.popitem()
        _keep_if_inherited(client)
        client.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_inherited)
