"""A client that connects on first use, and again when it can no longer work.

The SDK reconnects to its own cluster, also to a new incarnation of it. It never moves to a cluster with another ID. A
worker must, as a restarted process would, so `LazyClient` then replaces the client.
"""

import asyncio
import logging

from corgi.base.errors import CorgiError
from corgi.client.corgi import Connecting, Corgi, connect_with_memory
from corgi.client.tasks import start_task

logger = logging.getLogger("corgi.jobs")
CHECK_S = 1.0  # how often to check for another cluster at the same addresses


class LazyClient:
    """The client of one event loop. In a new event loop, it connects again."""

    def __init__(self, connecting: Connecting) -> None:
        self._connect = connecting
        self._dialing: asyncio.Task[Corgi] | None = None
        self._aborting: asyncio.Task[None] | None = None

    @property
    def current(self) -> Corgi | None:
        """The client, if it is connected. Any thread may read this."""
        task = self._dialing
        return _open_client(task) if task is not None and task.done() else None

    async def client(self) -> Corgi:
        """Return the connected client. Concurrent calls share one attempt; a call after a failure tries again."""
        task, loop = self._dialing, asyncio.get_running_loop()
        if task is None or task.get_loop() is not loop or (task.done() and _open_client(task) is None):
            task = self._dialing = start_task(self._dial(), loop=loop)
            task.add_done_callback(_open_client)  # retrieves the error, in case that every caller has gone
        if not task.done():
            await asyncio.wait((task,))
        if task.cancelled():
            raise CorgiError("closed", "the client was closed while it connected")
        return task.result()

    async def close(self) -> None:
        """Close the client gracefully. The next call of `client` connects again."""
        dialing, self._dialing = self._dialing, None
        if dialing is not None and dialing.get_loop() is asyncio.get_running_loop():
            dialing.cancel()
            await asyncio.wait((dialing,))
            if (mq := _open_client(dialing)) is not None:
                await mq.close()

    async def _dial(self) -> Corgi:
        mq = await connect_with_memory(self._connect)
        self._check(mq)
        return mq

    def _check(self, mq: Corgi) -> None:
        """End a client's calls and receivers with "closed" once its addresses belong to another cluster."""
        error, loop = mq.connection_error, asyncio.get_running_loop()
        if error is not None and error.code == "wrong-cluster":
            logger.warning("connecting again, because another cluster has taken the addresses: %s", error.message)
            # Unlike close(), this does not wait for the old cluster.
            self._aborting = start_task(mq.__aexit__(type(error), error, None), loop=loop)
        elif not mq.closed:
            loop.call_later(CHECK_S, self._check, mq)


def _open_client(dialed: asyncio.Task[Corgi]) -> Corgi | None:
    if dialed.cancelled() or dialed.exception() is not None or dialed.result().closed:
        return None
    return dialed.result()
