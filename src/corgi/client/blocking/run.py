"""``run`` in the synchronous API: the asynchronous runner with ``threads=True`` and a ``threading.Event``."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.consume.handlers.runner import RunStatistics
from corgi.client.tasks import start_task

STOP_POLL_S = 0.05


async def run_in_threads(
    run: Callable[..., Awaitable[RunStatistics]],
    handler: Callable[..., Any],
    stop: threading.Event | None,
    options: dict[str, Any],
) -> RunStatistics:
    """Call ``run`` with ``options``, and pass ``stop`` on to it."""
    if stop is not None and not callable(getattr(stop, "is_set", None)):
        raise CorgiError("invalid-argument", f"stop must be a threading.Event, not {stop!r}")
    stopped = asyncio.Event()

    async def watch(stop: threading.Event) -> None:
        while not stop.is_set():  # noqa: ASYNC110 - a threading.Event cannot wake an event loop
            await asyncio.sleep(STOP_POLL_S)
        stopped.set()

    watcher = None if stop is None else start_task(watch(stop))
    try:
        return await run(handler, **{**options, "threads": True, "stop": stopped})
    finally:
        if watcher is not None:
            watcher.cancel()
