"""Storing tasks' results in batches, one at a time, so that each has the results that arrived during the previous one.

A batch is only a shortcut. A result that it fails to store is stored alone, with the errors and retries of any write.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import Context
from typing import NamedTuple

from corgi import Received
from corgi._internal import start_task
from corgi.contrib.jobs.connection import Connection
from corgi.contrib.jobs.results import ResultStore
from corgi.contrib.jobs.workers import current_task

VALUE_BYTES_MAX = 16 * 1024  # a larger result is stored alone
COLLECT_S = 0.005
COLLECTED_MAX = 32
IDLE_ITERATIONS = 10  # of the event loop; Taskiq needs six to start its next task


class Result(NamedTuple):
    """The result of a finished task. With `is_final`, it does not replace a value for which that returns True."""

    task: Received[bytes]
    store: ResultStore
    key: bytes
    value: bytes
    expires_s: float | None = None
    is_final: Callable[[bytes], bool] | None = None


class ResultBatches[T]:
    """The results that wait for a connection's next batch, each with its owner's note about it.

    Args:
        connection: The client, in whose event loop `start` and the callbacks run.
        spawn: Runs a coroutine in the background.
        conclude: Gets each batch afterwards, with the indexes of the results that may not be stored.
        collects: Whether tasks run in that loop too, so that a batch may wait for those that finish at once.
    """

    def __init__(
        self,
        connection: Connection,
        spawn: Callable[[Coroutine[None, None, None]], object],
        conclude: Callable[[Sequence[tuple[Result, T]], set[int]], Awaitable[None]],
        *,
        collects: bool = False,
    ) -> None:
        self._connection = connection
        self._spawn = spawn
        self._conclude = conclude
        self._collects = collects
        self._waiting: deque[tuple[Result, T]] = deque()
        self._is_writing = False
        self._writer: object = None  # the loop holds a task only weakly

    def add(self, result: Result, note: T) -> bool:
        """Queue a result, in any thread. Return whether `start` must be called."""
        self._waiting.append((result, note))
        return not self._is_writing

    def start(self) -> None:
        if not self._is_writing:
            self._is_writing = True
            self._writer = self._spawn(self._write())

    async def _write(self) -> None:
        try:
            while self._waiting:
                if self._collects:
                    await self._collect()
                batches: dict[object, list[tuple[Result, T]]] = {}
                for _ in range(len(self._waiting)):
                    result, _ = entry = self._waiting.popleft()
                    batches.setdefault((result.store, result.expires_s, result.is_final is None), []).append(entry)
                await asyncio.gather(*map(self._store_batch, batches.values()))
        finally:
            self._is_writing = False
        if self._waiting:  # another thread has appended it after the loop's check, and has still seen the flag
            self.start()

    async def _store_batch(self, batch: Sequence[tuple[Result, T]]) -> None:
        first, _ = batch[0]
        current_task.set(first.task)
        failed = set(range(len(batch)))
        if (mq := self._connection.current) is not None:
            put = first.store.put_many if first.is_final is None else first.store.put_many_new
            with suppress(Exception):  # each gets its own error afterwards
                failed = await put(mq, [(one.key, one.value) for one, _ in batch], expires_s=first.expires_s)
        await self._conclude(batch, failed)

    async def _collect(self) -> None:
        """Let the event loop finish more tasks, for as long as it does so without waiting."""
        deadline, idle = time.monotonic() + COLLECT_S, 0
        while idle < IDLE_ITERATIONS and (count := len(self._waiting)) < COLLECTED_MAX and time.monotonic() < deadline:
            await asyncio.sleep(0)
            idle = idle + 1 if len(self._waiting) == count else 0


class AwaitedResults:
    """The batches of an asynchronous worker, whose tasks each wait for their result."""

    def __init__(self, connection: Connection) -> None:
        self._batches = ResultBatches(
            connection, lambda writing: start_task(writing, context=Context()), _report, collects=True
        )

    def add(self, result: Result) -> asyncio.Future[bool]:
        """Return whether the result is stored. If not, the caller stores it."""
        is_stored: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self._batches.add(result, is_stored):
            self._batches.start()
        return is_stored


async def _report(batch: Sequence[tuple[Result, asyncio.Future[bool]]], failed: set[int]) -> None:
    for index, (_, is_stored) in enumerate(batch):
        if not is_stored.done():
            is_stored.set_result(index not in failed)
