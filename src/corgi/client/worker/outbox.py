"""The stored outbox of a worker's app. The application has no place to start it, since the command owns the process."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from corgi.client.worker import logs

PATIENCE_S = 5.0  # after which the jobs start, since not all of them need the database
RETRY_S = 5.0


@asynccontextmanager
async def running(outbox: Any, *, is_default_cluster: bool) -> AsyncIterator[None]:
    """Run an outbox during the block, unless it starts by itself, like Django's.

    ``is_default_cluster`` is whether the environment names the worker's cluster.
    """
    if not hasattr(outbox, "_start_in_worker"):
        yield
        return
    starting = asyncio.create_task(_start(partial(outbox._start_in_worker, is_default_cluster=is_default_cluster)))
    try:
        await asyncio.wait([starting], timeout=PATIENCE_S)
        yield
    finally:
        starting.cancel()
        await _call(outbox.close)


async def _start(start: Callable[[], Any]) -> None:
    while True:
        try:
            await _call(start)
        except Exception as error:  # noqa: BLE001 - of any database driver
            logs.event(logging.WARNING, "waiting-for-outbox", reason=f"{type(error).__name__}: {error}")
            await asyncio.sleep(RETRY_S)
        else:
            return


async def _call(method: Callable[[], Any]) -> None:
    await (method() if inspect.iscoroutinefunction(method) else asyncio.to_thread(method))
