"""The outbox's relay in a worker.

The relay runs in the client's event loop, where Django forbids queries. A thread of the worker runs them instead. It
fetches them with a blocking call of the client, which also works under gevent.
"""

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import connections

from corgi import Corgi, CorgiError
from corgi.contrib.django.outbox.enqueuing import Outbox
from corgi.contrib.django.outbox.search_path import unpooled
from corgi.contrib.outbox.relay import Relay
from corgi.contrib.outbox.rows import Row


class RelayThread:
    """Runs a relay until ``stop``, also in a new cluster at the same addresses. It is the ``Table`` of that relay."""

    def __init__(self, outbox: Outbox) -> None:
        self._client = outbox.client()
        self._statements = outbox.statements
        self._producer = outbox.producer
        self._queries: asyncio.Queue[tuple[Callable[[], Any], asyncio.Future[Any]] | None] = asyncio.Queue()
        self._caught_up = asyncio.Event()
        self._task = self._client.wait_for(self._start)
        threading.Thread(target=self._serve_queries, name="corgi-outbox", daemon=True).start()

    def has_caught_up(self, timeout_s: float) -> bool:
        """Wait until the relay has tried to send the tasks that it found at its start. Raises CorgiError."""

        async def wait() -> bool:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._caught_up.wait(), timeout_s)
            if self._task.done():
                self._task.result()
            return self._caught_up.is_set()

        return self._client.wait_for(wait)

    def stop(self) -> None:
        with suppress(CorgiError):
            self._client.wait_for(self._stop)

    # Table

    async def oldest(self, producer: str, limit: int) -> list[Row]:
        return await self._query(partial(self._statements.oldest, producer, limit))

    async def delete(self, message_ids: Sequence[str]) -> None:
        await self._query(partial(self._statements.delete, message_ids))

    async def is_abandoned(self, message_id: str) -> bool:
        return await self._query(partial(self._statements.is_abandoned, message_id))

    # In the client's thread

    async def _start(self) -> asyncio.Task[None]:
        return self._client.spawn(self._client.connection.persist(self._relay, "relay the outbox"))

    async def _relay(self, mq: Corgi) -> None:
        await Relay(mq, self, self._producer, self._caught_up.set).run()
        raise CorgiError("closed", "the client of the outbox was closed")  # so that the connection is replaced

    async def _stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        self._queries.put_nowait(None)

    async def _query[T](self, query: Callable[[], T]) -> T:
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._queries.put_nowait((query, result))
        return await result

    # In the worker's thread

    def _serve_queries(self) -> None:
        try:
            with suppress(CorgiError):  # the client is closed
                while (waiting := self._client.wait_for(self._queries.get)) is not None:
                    query, result = waiting
                    self._client.post(_finish, result, *self._attempt(query))
        finally:
            connections.close_all()

    def _attempt(self, query: Callable[[], object]) -> tuple[object, Exception | None]:
        try:
            connection = unpooled(connections[self._statements.alias])
            connection.set_autocommit(True)  # whatever the settings say
            return query(), None
        except Exception as error:  # noqa: BLE001 - raised in the relay
            with suppress(Exception):
                connections.close_all()  # the next query connects again
            return None, error


def _finish(result: asyncio.Future[Any], value: object, error: Exception | None) -> None:
    if result.cancelled():
        return
    if error is None:
        result.set_result(value)
    else:
        result.set_exception(error)
