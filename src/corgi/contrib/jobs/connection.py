"""The client of an adapter, which also waits through outages and has a second connection for retries."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any, override

from corgi import Corgi, CorgiError, connect
from corgi._internal import (
    Connecting,
    LazyClient,
    has_password_file,
    may_connect_again,
    options_of,
    outlast_refused_password,
)
from corgi.base.support.backoff import Backoff

logger = logging.getLogger("corgi.jobs")
Cluster = str | Connecting | None
ChooseCluster = Callable[[Cluster, Mapping[str, Any]], Cluster]  # for a `Connection` with these arguments
RETRY_S = 1.0
SLOW_RETRY_MAX_S = 16.0  # the pause doubles up to this while the cluster is slow, as opposed to unavailable
UNLIMITED_S = 365 * 86_400
_SLOW = frozenset(("overloaded", "topic-full", "timeout"))
_INTERRUPTED = frozenset(("closed", "cluster-replaced", "outcome-unknown"))
_persisting: ContextVar[bool] = ContextVar("corgi_persisting", default=False)


def publish_timeout_s() -> float | None:
    """Return the timeout for a publish. Within `persist` it has none, since a repetition would queue up behind it."""
    return UNLIMITED_S if _persisting.get() else None


def is_transient(error: BaseException) -> bool:
    """Return whether an error may pass, so that a later attempt through a `Connection` may succeed."""
    return isinstance(error, CorgiError) and (error.retryable or error.code in _INTERRUPTED)


class Connection(LazyClient):
    """The client of one event loop. In a new event loop, it connects again.

    Args:
        url: The `servers` of `corgi.connect`, its result, or None for the cluster that the environment names.
        options: The other arguments of `corgi.connect`.

    Attributes:
        serves_tasks: Whether a started worker or a running task has used it. A refused login then waits for a late
            password file, even the first one, as in a worker's child process. Otherwise it is an error.
    """

    def __init__(self, url: Cluster, options: dict[str, Any]) -> None:
        connecting = url if isinstance(url, Connecting) else connect(url, **options)
        super().__init__(connecting)
        self.options = options
        self.client_options = options_of(connecting)
        self.serves_tasks = False
        self._has_password_file = has_password_file(connecting)
        self._url = url
        self._for_retries: Connection | None = None
        self._sole_client: Corgi | None = None  # a client that must also send the retries

    async def for_retries(self) -> Connection | None:
        """Return a second connection for the retries of tasks that have no delay, if possible.

        A client stores a partition's messages in order, and a full disk accepts retries for longer than next steps.
        In one client, a retry would wait behind a refused step, and keep its worker from draining the backlog.

        A retry must not depend on a second login. The user may have a quota of connections, or a new password.
        After None, send the retry with a delay of 0. A timer is a request of its own, at the cost of a further write.
        """
        mq = self.current
        if mq is None or mq is self._sole_client:
            return None
        if self._for_retries is not None and self._for_retries.current is not None:
            return self._for_retries
        try:
            if await may_connect_again(mq.users):
                self._for_retries = self._for_retries or Connection(self._url, self.options)
                await self._for_retries.client()
                self._for_retries.serves_tasks = True  # only now, so that a refused first login is not awaited
                return self._for_retries
        except CorgiError as error:
            logger.debug("a retry is sent without a second client: %s", error)
            if is_transient(error):
                return None
        self._sole_client = mq
        return None

    async def persist[T](self, action: Callable[[Corgi], Awaitable[T]], what: str) -> T:
        """Repeat an action until the cluster is available. `what` describes it in the log, as in "store a result"."""
        reported = ""
        slow = Backoff(RETRY_S, SLOW_RETRY_MAX_S, random.random)
        while True:
            try:
                return await _run_persisting(action, await self.client())
            except CorgiError as error:
                if not is_transient(error):
                    raise
                if error.code != reported:
                    reported = error.code
                    logger.warning("waiting for the cluster to %s: %s", what, error)
            await asyncio.sleep(slow.next() if reported in _SLOW else RETRY_S)

    @override
    async def close(self) -> None:
        """Close the client gracefully. The next call of `client` connects again."""
        await super().close()
        if self._for_retries is not None:
            await self._for_retries.close()

    @override
    async def _dial(self) -> Corgi:
        try:
            mq = await super()._dial()
        except CorgiError as error:
            if not (error.code == "authentication-failed" and self.serves_tasks and self._has_password_file):
                raise
            await asyncio.sleep(RETRY_S)  # callers may try again at once
            raise CorgiError("unreachable", f"the login failed: {error.message}") from error
        outlast_refused_password(mq, lambda: self.serves_tasks)
        return mq


async def _run_persisting[T](action: Callable[[Corgi], Awaitable[T]], mq: Corgi) -> T:
    token = _persisting.set(True)
    try:
        return await action(mq)
    finally:
        _persisting.reset(token)
