"""Results that the client's thread stores in batches, while a worker's threads run further tasks.

Invariant: a task is acknowledged only after its result is stored. Until then it stays leased, so the worker's prefetch
limit bounds the number of pending results, and a worker that dies leaves their tasks to be run again.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import cast

from corgi import Corgi, CorgiError, Settlement
from corgi._internal import limits
from corgi.contrib.jobs.process_client import ProcessClient
from corgi.contrib.jobs.result_batches import Result, ResultBatches
from corgi.contrib.jobs.workers import current_task, request

logger = logging.getLogger("corgi.jobs")
OnRefused = Callable[[Exception], None]

_is_failing: ContextVar[bool] = ContextVar("corgi_failing_refused_result", default=False)


class PendingResults:
    """The pending results of one client. Any thread may add to them, but no greenlet.

    Attributes:
        last_ack: The latest acknowledgement of a task whose result was stored here.
    """

    def __init__(self, client: ProcessClient) -> None:
        self._batches = ResultBatches(client.connection, partial(client.spawn, finish=True), self._conclude)
        self._client = client
        self._unstored: dict[int, Result] = {}  # waiting or in flight, by their id()
        self._progress = asyncio.Event()
        self.last_ack: Settlement | None = None

    @classmethod
    def of(cls, client: ProcessClient) -> PendingResults:
        return cast("PendingResults", client.shared.get(__name__) or client.shared.setdefault(__name__, cls(client)))

    def add(self, result: Result, on_refused: OnRefused) -> None:
        """Store a result, and then acknowledge its task. If the client is closed, the task is redelivered.

        If the cluster refuses the result, `on_refused` settles the task. It may block.
        """
        self._unstored[id(result)] = result
        if self._batches.add(result, on_refused):
            with suppress(CorgiError):
                self._client.post(self._batches.start)

    def wait(self, key: bytes | None = None, limit: limits.Limit = limits.UNLIMITED) -> None:
        """Wait for the results that are pending now, or only for those with this key."""
        if results := [one for one in self.unstored() if key is None or one.key == key]:
            self._client.wait_for(partial(self.until_stored, results), limit=limit)

    def unstored(self) -> list[Result]:
        """Return the results that the calling thread must wait for. In `on_refused`, it would wait for itself."""
        return [] if _is_failing.get() else list(self._unstored.copy().values())

    # In the client's thread

    async def until_stored(self, results: Sequence[Result], timeout_s: float | None = None) -> None:
        """Wait for results from `unstored`. Raises CorgiError "timeout"."""
        if not results:
            return
        try:
            async with asyncio.timeout(timeout_s):
                for result in results:
                    while id(result) in self._unstored:
                        self._progress.clear()
                        await self._progress.wait()
        except TimeoutError:
            text = f"the results of earlier tasks were not stored within {timeout_s:g} s; nothing was sent"
            raise CorgiError("timeout", text) from None

    async def _conclude(self, batch: Sequence[tuple[Result, OnRefused]], failed: set[int]) -> None:
        for index, (result, _) in enumerate(batch):
            if index not in failed:
                self._acknowledge(result)
        by_key: dict[bytes, list[int]] = {}
        for index in sorted(failed):
            by_key.setdefault(batch[index][0].key, []).append(index)

        async def store_in_order(indexes: list[int]) -> None:
            for index in indexes:
                await self._store_singly(*batch[index])

        await asyncio.gather(*map(store_in_order, by_key.values()))

    async def _store_singly(self, result: Result, on_refused: OnRefused) -> None:
        async def put(mq: Corgi) -> None:
            if result.is_final is not None:
                stored = await result.store.get(mq, result.key)
                if stored is not None and result.is_final(stored):
                    return
            await result.store.put(mq, result.key, result.value, expires_s=result.expires_s)

        current_task.set(result.task)
        try:
            await request(self._client.connection, put)
        except Exception as error:  # noqa: BLE001 - it fails the task, as it would in the task's thread
            _is_failing.set(True)
            try:
                await asyncio.to_thread(on_refused, error)
            except Exception:
                logger.exception("a task whose result was refused could not be failed")
            self._forget(result)
        else:
            self._acknowledge(result)

    def _acknowledge(self, result: Result) -> None:
        with suppress(CorgiError):  # it was withdrawn, and the cluster redelivers it
            self.last_ack = result.task.ack()
        self._forget(result)

    def _forget(self, result: Result) -> None:
        del self._unstored[id(result)]
        self._progress.set()
