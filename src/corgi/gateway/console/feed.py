"""Cached results of cluster queries, so that a page never waits long for a large or unavailable cluster."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from corgi._internal import start_task
from corgi.base.errors import CorgiError
from corgi.gateway.problems import error_of

FRESH_S = 0.5
REST_FACTOR = 10  # a query that took t seconds is not repeated for 10t, which bounds the load on the nodes
REST_MAX_S = 10.0
WAIT_S = 0.1  # how long a page waits for a refresh before it shows the previous result
AFTER_PAGE_S = 0.25  # a slow refresh starts this much later, so that it does not delay the page that asked for it


class Feed[T]:
    """The latest result of one query. At most one refresh runs at a time.

    Attributes:
        value: The last successful result, or None.
        error: Why the last refresh failed, or None.
        at: The Unix time of ``value``.
    """

    def __init__(self, query: Callable[[], Awaitable[T]]) -> None:
        self.value: T | None = None
        self.error: CorgiError | None = None
        self.at = 0.0
        self._query = query
        self._due = 0.0
        self._took_s = 0.0
        self._task: asyncio.Task[None] | None = None

    async def get(self, wait_s: float = WAIT_S) -> T | None:
        """Return the value, after waiting up to ``wait_s`` for a refresh if one is due and can finish in time."""
        if self._took_s > wait_s and self.value is not None:
            self.poll(AFTER_PAGE_S)
            return self.value
        self.poll()
        if self._task is not None and not self._task.done():
            await asyncio.wait([self._task], timeout=wait_s)
        return self.value

    def poll(self, delay_s: float = 0.0) -> None:
        """Start a refresh if one is due."""
        if (self._task is None or self._task.done()) and time.monotonic() >= self._due:
            self._task = start_task(self._refresh(delay_s))

    async def renew(self, wait_s: float = 2.0) -> T | None:
        """Query again now, because an action has changed the result."""
        await self.close()
        self._due = self._took_s = 0.0
        return await self.get(wait_s)

    async def close(self) -> None:
        """Cancel a running refresh."""
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    async def _refresh(self, delay_s: float) -> None:
        if delay_s:
            await asyncio.sleep(delay_s)
        started = time.monotonic()
        try:
            self.value, self.error, self.at = await self._query(), None, time.time()
        except Exception as error:  # noqa: BLE001 - `error_of` logs unexpected ones
            self.error = error_of(error)
        now = time.monotonic()
        self._took_s = now - started
        self._due = now + (FRESH_S if self.error else min(max(FRESH_S, REST_FACTOR * self._took_s), REST_MAX_S))
