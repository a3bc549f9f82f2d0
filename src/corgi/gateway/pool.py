"""SDK clients, one for each distinct set of credentials, and a small one for each token that streams one queue.

Invariant: a client is only ever used for requests that presented exactly the credentials with which it logged in.
The client of a renewable stream is not shared at all.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial

from corgi import TLS, Corgi, Verdict, connect
from corgi._internal import LeaseTerms, Lender, QueueClients, connect_with_memory, settler_of, start_task
from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.gateway.callers import ANONYMOUS, Credentials
from corgi.gateway.options import GatewayOptions
from corgi.integration import resolve

CONNECT_TIMEOUT_S = 3.0
CLOSE_TIMEOUT_S = 3.0
IDLE_S = 60.0  # an unused client is closed after this time
PASSWORD_S = 60.0  # a password is checked again after this time
PREFETCH_BYTES = 1 * MIB  # per subscription

Queue = tuple[str, bytes]  # topic and key


class Caller:
    """One caller's client. ``uses`` counts the requests, streams and leases that need it."""

    __slots__ = ("connecting", "credentials", "mq", "retire_at", "used_at", "uses")
    mq: Corgi  # set when `connecting` has succeeded
    connecting: asyncio.Task[None]

    def __init__(self, credentials: Credentials, now: float) -> None:
        self.credentials = credentials
        self.uses = 0
        self.used_at = now
        self.retire_at = now + PASSWORD_S if credentials.password else math.inf

    @property
    def usable(self) -> bool:
        """Whether the client is connected and has not been closed or logged out since."""
        return hasattr(self, "mq") and not self.mq.closed


class ClientPool:
    """Connects on first use, so that the gateway starts and answers while the cluster is down."""

    def __init__(self, options: GatewayOptions) -> None:
        self._options = options
        self._current: dict[Credentials, Caller] = {}
        self._callers: dict[Caller, None] = {}  # also those that were replaced and are still in use
        self._queue_clients: QueueClients | None = None
        self._followed: dict[str, tuple[Queue, int]] = {}  # by token: the queue of its queue clients, and their number
        self._closing: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._callers)

    @contextlib.asynccontextmanager
    async def lease(self, credentials: Credentials = ANONYMOUS) -> AsyncIterator[Corgi]:
        """Borrow the client of these credentials. Raises the errors of ``acquire``."""
        caller = await self.acquire(credentials)
        try:
            yield caller.mq
        finally:
            self.release(caller)

    async def acquire(self, credentials: Credentials, *, is_shared: bool = True) -> Caller:
        """Return a connected caller, which must be passed to ``release``. One that is not shared serves nobody else.

        Raises:
            CorgiError: `unreachable`, `authentication-failed`, or `overloaded` if too many callers are active.
        """
        caller = self._current.get(credentials) if is_shared else None
        if caller is not None and caller.usable:
            caller.uses += 1
            return caller
        if caller is None or caller.connecting.done():
            caller = self._add(credentials)
            if is_shared:
                self._current[credentials] = caller
        caller.uses += 1
        try:
            await asyncio.shield(caller.connecting)
        except BaseException as error:
            self.release(caller)
            if isinstance(error, CorgiError):
                raise error.copy() from None
            raise
        return caller

    def uses_full_client(self, credentials: Credentials, queue: Queue) -> bool:
        """Return whether a stream of one queue needs ``acquire``, as opposed to ``connect_to_queue``.

        A token that follows several queues belongs to a backend, whose streams are cheaper on one shared client.
        """
        followed = self._followed.get(credentials.token)
        return not credentials.token or (followed is not None and followed[0] != queue)

    async def connect_to_queue(
        self, credentials: Credentials, topic: str, terms: LeaseTerms
    ) -> tuple[Lender, Callable[[], None]]:
        """Return the lender of one stream, with a client of its own, and a function that closes both.

        Raises:
            CorgiError: `unreachable`, `authentication-failed` or `unknown-topic`.
        """
        if self._queue_clients is None:
            endpoint, timeout_s = resolve(self._options.servers, tls=self._tls()), self._options.timeout_s
            self._queue_clients = QueueClients(
                endpoint, connect_timeout_s=min(CONNECT_TIMEOUT_S, timeout_s), request_timeout_s=timeout_s
            )
        token, queue = credentials.token, (topic, terms.key or b"")
        self._followed[token] = queue, self._followed.get(token, (queue, 0))[1] + 1
        try:
            lender, close = await self._queue_clients.open(token, topic, terms, partial(self._settle, credentials))
        except BaseException:
            self._unfollow(token, None)
            raise
        return lender, partial(self._unfollow, token, close)

    def _unfollow(self, token: str, close: Callable[[], None] | None) -> None:
        queue, streams = self._followed.pop(token)
        if streams > 1:
            self._followed[token] = queue, streams - 1
        if close is not None:
            close()

    async def _settle(
        self, credentials: Credentials, topic: str, verdicts: Sequence[Verdict], *, as_worker: bool = False
    ) -> list[CorgiError | None]:
        async with self.lease(credentials) as mq:
            return await settler_of(mq.leases)(topic, verdicts, as_worker=as_worker)

    def release(self, caller: Caller) -> None:
        caller.uses -= 1
        caller.used_at = math.inf  # `sweep` fills in the time

    def sweep(self, now: float) -> None:
        """Close idle clients, and make callers with a password log in again."""
        for caller in list(self._callers):
            caller.used_at = min(caller.used_at, now)
            if now >= caller.retire_at:
                self._retire(caller)
            replaced = self._current.get(caller.credentials) is not caller
            if not caller.uses and (replaced or now - caller.used_at >= IDLE_S):
                self._remove(caller)

    async def close(self) -> None:
        for caller in list(self._callers):
            self._remove(caller)
        if self._closing:
            await asyncio.wait(self._closing)

    def _add(self, credentials: Credentials) -> Caller:
        if credentials == ANONYMOUS and not self._options.serves_anonymous:
            hint = "send 'Authorization: Bearer TOKEN', or a user and password with Basic authentication"
            raise CorgiError("authentication-failed", "this gateway requires credentials", hint=hint)
        if len(self._callers) >= self._options.callers_max:
            self._evict()
        loop = asyncio.get_running_loop()
        caller = Caller(credentials, loop.time())
        self._callers[caller] = None
        caller.connecting = start_task(self._connect(caller), loop=loop)
        caller.connecting.add_done_callback(lambda task: self._connected(caller, task))
        return caller

    async def _connect(self, caller: Caller) -> None:
        options, credentials = self._options, caller.credentials
        connecting = connect(
            options.servers,
            tls=self._tls(),
            user=credentials.user or None,
            password=credentials.password or None,
            token=credentials.token or None,
            connect_timeout=min(CONNECT_TIMEOUT_S, options.timeout_s),
            request_timeout=options.timeout_s,
            publish_timeout=options.timeout_s,
            prefetch_bytes=PREFETCH_BYTES,
        )
        caller.mq = await connect_with_memory(connecting)

    def _tls(self) -> TLS | None:
        tls = self._options.cluster_tls
        return None if tls is None else TLS(ca=tls.ca, server_name=tls.server_name)

    def _connected(self, caller: Caller, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task.exception() is not None:
            self._retire(caller)
            self._callers.pop(caller, None)

    def _evict(self) -> None:
        idle = [caller for caller in self._callers if not caller.uses]
        if not idle:
            message = f"this gateway is serving its limit of {self._options.callers_max} users and tokens"
            raise CorgiError("overloaded", message, hint="run more gateways, or raise --max-callers")
        self._remove(min(idle, key=lambda caller: caller.used_at))

    def _retire(self, caller: Caller) -> None:
        if self._current.get(caller.credentials) is caller:
            del self._current[caller.credentials]

    def _remove(self, caller: Caller) -> None:
        self._retire(caller)
        del self._callers[caller]
        task = start_task(_close(caller))
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


async def _close(caller: Caller) -> None:
    caller.connecting.cancel()
    await asyncio.wait([caller.connecting])
    if hasattr(caller, "mq"):
        with contextlib.suppress(CorgiError, TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await caller.mq.close()
