"""The stored outbox of a worker's app. The application has no place to start it, since the command owns the process."""

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from corgi.client.corgi import Connecting, Corgi, options_of
from corgi.client.tasks import start_task
from corgi.client.worker import logs

PATIENCE_S = 5.0  # after which the jobs start, since not all of them need the database
RETRY_S = 5.0


@asynccontextmanager
async def running(outbox: Any, mq: Corgi | None) -> AsyncIterator[None]:
    """Run an outbox during the block. ``mq`` is the worker's client, unless the environment names its cluster."""
    if not hasattr(outbox, "_start_in_worker"):
        yield
        return
    like_worker = None if mq is None else Connecting(options_of(mq), mq.endpoint)

    def choose(servers: object, options: Mapping[str, Any]) -> object:
        """A relay without a cluster of its own must not send to another one than the worker's."""
        if mq is None or servers is not None or options.get("profile") is not None:
            return servers
        return mq.servers if options else like_worker

    starting = start_task(_start(partial(outbox._start_in_worker, choose)))
    try:
        await asyncio.wait([starting], timeout=PATIENCE_S)
        yield
    finally:
        starting.cancel()
        if hasattr(outbox, "close"):  # Django's relay ends with the process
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
