"""Requests that the flows of one worker share, if they ask in the same event loop iteration."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from corgi.client.tasks import start_task


class Gathering[K, T]:
    """Calls ``send`` in a task with the items of one key. They weigh at most ``weight_max``, unless there is one."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, send: Callable[[K, Sequence[T]], Awaitable[None]], weight_max: float
    ) -> None:
        self._loop = loop
        self._send = send
        self._weight_max = weight_max
        self._open: dict[K, tuple[list[T], float]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def add(self, key: K, item: T, weight: float = 1) -> None:
        items, total = self._open.get(key) or ([], 0)
        if not items or total + weight > self._weight_max:
            items, total = [], 0
            self._tasks.add(task := start_task(self._run(key, items), loop=self._loop))
            task.add_done_callback(self._tasks.discard)
        items.append(item)
        self._open[key] = items, total + weight

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _run(self, key: K, items: list[T]) -> None:
        await asyncio.sleep(0)  # an eager task starts before its first item
        if self._open.get(key, (None,))[0] is items:
            del self._open[key]
        await self._send(key, items)
