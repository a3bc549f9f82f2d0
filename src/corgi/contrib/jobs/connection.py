"""A client that connects on first use, and again when it can no longer work.

The SDK reconnects to its own cluster, also to a new incarnation of it. It never moves to a cluster with another ID. A
worker must, as a restarted process would, so `Connection` then replaces the client.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, TypeVar

from corgi import Corgi, CorgiError, connect
from corgi._internal import connect_with_memory, may_connect_again, options_of

logger = logging.getLogger("corgi.jobs")
T = TypeVar("T")
CHECK_S = 1.0  # how often to check for another cluster at the same addresses
RETRY_S = 1.0
SLOW_RETRY_MAX_S = 16.0  # the pause doubles up to this while the cluster is slow, as opposed to unavailable
UNLIMITED_S = 365 * 86_400
_SLOW = frozenset(("overloaded", "timeout"))
_INTERRUPTED = frozenset(("closed", "cluster-replaced", "outcome-unknown"))
_persisting: ContextVar[bool] = ContextVar("corgi_persisting", default=False)


def publish_timeout_s() -> float | None:
    """Return the timeout for a publish. Within `persist` it has none, since a repetition would queue up behind it."""
    return UNLIMITED_S if _persisting.get() else None


def is_transient(error: BaseException) -> bool:
    """Return whether an error may pass, so that a later attempt through a `Connection` may succeed."""
    return isinstance(error, CorgiError) and (error.retryable or error.code in _INTERRUPTED)


class Connection:
    """The client of one event loop. In a new event loop, it connects again.

    Args:
        url: The `servers` of `corgi.connect`, or None for the cluster that the environment names.
        options: The other arguments of `corgi.connect`.
    """

    def __init__(self, url: str | None, options: dict[str, Any]) -> None:
        self.options = options
        self._connect = connect(url, **options)
        self.client_options = options_of(self._connect)
        self._url = url
        self._for_retries: Connection | None = None
        self._sole_client: Corgi | None = None  # a client that must also send the retries
        self._dialing: asyncio.Task[Corgi] | None = None
        self._aborting: asyncio.Task[None] | None = None

    @property
    def current(self) -> Corgi | None:
        """The client, if it is connected. Any thread may read this."""
        task = self._dialing
        return _open_client(task) if task is not None and task.done() else None

    async def for_retries(self) -> Connection:
        """Return the connection for the retries of tasks that have no delay: a second one, if possible.

        A client stores a partition's messages in order, and a full disk accepts retries for longer than next steps.
        In one client, a retry would wait behind a refused step, and keep its worker from draining the backlog.

        A retry must not depend on a second login. The user may have a quota of connections, or a new password.
        """
        mq = self.current
        if mq is None or mq is self._sole_client:
            return self
        if self._for_retries is not None and self._for_retries.current is not None:
            return self._for_retries
        try:
            if await may_connect_again(mq.users):
                self._for_retries = self._for_retries or Connection(self._url, self.options)
                await self._for_retries.client()
                return self._for_retries
        except CorgiError as error:
            logger.debug("a retry is sent without a second client: %s", error)
            if is_transient(error):
                return self
        self._sole_client = mq
        return self

    async def client(self) -> Corgi:
        """Return the connected client. Concurrent calls share one attempt; a call after a failure tries again."""
        task, loop = self._dialing, asyncio.get_running_loop()
        if task is None or task.get_loop() is not loop or (task.done() and _open_client(task) is None):
            task = self._dialing = loop.create_task(self._dial())
            task.add_done_callback(_open_client)  # retrieves the error, in case that every caller has gone
        if not task.done():
            await asyncio.wait((task,))
        if task.cancelled():
            raise CorgiError("closed", "the client was closed while it connected")
        return task.result()

    async def persist(self, action: Callable[[Corgi], Awaitable[T]], what: str) -> T:
        """Repeat an action until the cluster is available. `what` describes it in the log, as in "store a result"."""
        reported = ""
        slow_pause_s = RETRY_S
        while True:
            try:
                return await _run_persisting(action, await self.client())
            except CorgiError as error:
                if not is_transient(error):
                    raise
                if error.code != reported:
                    reported = error.code
                    logger.warning("waiting for the cluster to %s: %s", what, error)
            if reported in _SLOW:
                await asyncio.sleep(slow_pause_s * random.uniform(0.75, 1.25))
                slow_pause_s = min(2 * slow_pause_s, SLOW_RETRY_MAX_S)
            else:
                await asyncio.sleep(RETRY_S)

    async def close(self) -> None:
        """Close the client gracefully. The next call of `client` connects again."""
        dialing, self._dialing = self._dialing, None
        if dialing is not None and dialing.get_loop() is asyncio.get_running_loop():
            dialing.cancel()
            await asyncio.wait((dialing,))
            if (mq := _open_client(dialing)) is not None:
                await mq.close()
        if self._for_retries is not None:
            await self._for_retries.close()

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
            self._aborting = loop.create_task(mq.__aexit__(type(error), error, None))
        elif not mq.closed:
            loop.call_later(CHECK_S, self._check, mq)


async def _run_persisting(action: Callable[[Corgi], Awaitable[T]], mq: Corgi) -> T:
    token = _persisting.set(True)
    try:
        return await action(mq)
    finally:
        _persisting.reset(token)


def _open_client(dialed: asyncio.Task[Corgi]) -> Corgi | None:
    if dialed.cancelled() or dialed.exception() is not None or dialed.result().closed:
        return None
    return dialed.result()
