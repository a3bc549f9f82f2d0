"""Results that the client's thread stores in batches, while a worker's threads run further tasks.

Invariant: a task is acknowledged only after its result is stored. Until then it stays leased, so the worker's prefetch
limit bounds the number of pending results, and a worker that dies leaves their tasks to be run again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import NamedTuple, cast

from corgi import Corgi, CorgiError, Received
from corgi._internal import limits
from corgi.contrib.jobs.process_client import ProcessClient
from corgi.contrib.jobs.results import ResultStore
from corgi.contrib.jobs.workers import current_task, request

logger = logging.getLogger("corgi.jobs")
VALUE_BYTES_MAX = 16 * 1024  # a task's own thread stores a larger result

_is_failing: ContextVar[bool] = ContextVar("corgi_failing_refused_result", default=False)


class PendingResult(NamedTuple):
    """The result of a finished task. `on_refused` settles the task if the cluster refuses it, and may block."""

    task: Received[bytes]
    store: ResultStore
    key: str
    value: bytes
    expires_s: float
    on_refused: Callable[[Exception], None]


class PendingResults:
    """The pending results of one client. Any thread may call it, but no greenlet."""

    def __init__(self, client: ProcessClient) -> None:
        self._client = client
        self._waiting: deque[PendingResult] = deque()
        self._unstored: dict[int, PendingResult] = {}  # waiting or in flight, by their id()
        self._is_writing = False
        self._progress = asyncio.Event()

    @classmethod
    def of(cls, client: ProcessClient) -> PendingResults:
        return cast("PendingResults", client.shared.get(__name__) or client.shared.setdefault(__name__, cls(client)))

    def add(self, result: PendingResult) -> None:
        """Store a result, and then acknowledge its task. If the client is closed, the task is redelivered."""
        self._unstored[id(result)] = result
        self._waiting.append(result)
        if not self._is_writing:
            with suppress(CorgiError):
                self._client.post(self._start_writing)

    def wait(self, key: str | None = None, limit: limits.Limit = limits.UNLIMITED) -> None:
        """Wait for the results that are pending now, or only for those with this key."""
        if _is_failing.get():  # it would wait for itself
            return
        if results := [one for one in self._unstored.copy().values() if key is None or one.key == key]:
            self._client.wait_for(partial(self._wait_for, results), limit=limit)

    # In the client's thread

    async def _wait_for(self, results: Sequence[PendingResult]) -> None:
        for result in results:
            while id(result) in self._unstored:
                self._progress.clear()
                await self._progress.wait()

    def _start_writing(self) -> None:
        if not self._is_writing:
            self._is_writing = True
            _ = self._client.spawn(self._write(), finish=True)

    async def _write(self) -> None:
        """Store one batch at a time, so that each has the results that have arrived during the previous one."""
        try:
            while self._waiting:
                batches: dict[tuple[ResultStore, float], list[PendingResult]] = {}
                for _ in range(len(self._waiting)):
                    result = self._waiting.popleft()
                    batches.setdefault((result.store, result.expires_s), []).append(result)
                await asyncio.gather(*map(self._store_batch, batches.values()))
        finally:
            self._is_writing = False
        if self._waiting:  # `add` has appended it after the loop's check, and has still seen the flag
            self._start_writing()

    async def _store_batch(self, batch: Sequence[PendingResult]) -> None:
        """Store results that differ only in key and value. After a failure, each waits for the cluster alone."""
        first = batch[0]
        current_task.set(first.task)
        failed = set(range(len(batch)))
        if (mq := self._client.connection.current) is not None:
            with suppress(Exception):  # each gets its own error below
                items = [(one.key, one.value) for one in batch]
                failed = await first.store.put_many(mq, items, expires_s=first.expires_s)
        for index, result in enumerate(batch):
            if index not in failed:
                self._acknowledge(result)
        await asyncio.gather(*(self._store_singly(batch[index]) for index in failed))

    async def _store_singly(self, result: PendingResult) -> None:
        async def put(mq: Corgi) -> None:
            await result.store.put(mq, result.key, result.value, expires_s=result.expires_s)

        current_task.set(result.task)
        try:
            await request(self._client.connection, put)
        except Exception as error:  # noqa: BLE001 - it fails the task, as it would in the task's thread
            _is_failing.set(True)
            try:
                await asyncio.to_thread(result.on_refused, error)
            except Exception:
                logger.exception("a task whose result was refused could not be failed")
            self._forget(result)
        else:
            self._acknowledge(result)

    def _acknowledge(self, result: PendingResult) -> None:
        with suppress(CorgiError):  # it was withdrawn, and the cluster redelivers it
            _ = result.task.ack()
        self._forget(result)

    def _forget(self, result: PendingResult) -> None:
        del self._unstored[id(result)]
        self._progress.set()
