"""The current access token of one client, shared by its connections.

The nodes report how long a token lasts, so the client never decodes it and needs no correct clock.
"""

import asyncio
import contextvars
import inspect
import logging
import random
from concurrent.futures import ThreadPoolExecutor
from math import inf
from weakref import WeakKeyDictionary

from corgi.base.errors import CorgiError
from corgi.client.core.login import LOGIN_FAILED
from corgi.client.tasks import start_task
from corgi.client.transport.provider_http import provider_timeout_s
from corgi.client.transport.retry_after import BusyError
from corgi.client.transport.token_sources import TokenSource

RENEWAL_SHARE = 0.5  # of a token's lifetime, after which the source is asked again
RETRY_S = 1.0  # the source is asked at most this often
REFUSED_RETRY_S_MAX = 60.0  # the pause doubles up to this while the nodes or the provider refuse the client
OUTAGE_RETRY_S_MAX = 30.0  # and up to this while the provider is slow, busy or down
SOURCE_TIMEOUT_S = 10.0  # in addition to the time for a request to the provider
LOGIN_PATIENCE_S = 1.0  # a login with a usable token waits this long for a newer one

logger = logging.getLogger("corgi.client")

# Handlers may occupy all threads of a loop's default executor for longer than a token lasts.
_executors: WeakKeyDictionary[asyncio.AbstractEventLoop, ThreadPoolExecutor] = WeakKeyDictionary()


class TokenCache:
    """Asks a source for a token when one is due. While the source fails, the last token is used until it expires."""

    def __init__(self, source: TokenSource) -> None:
        self._source = source
        self._loop = asyncio.get_running_loop()
        self._token = ""
        self._is_accepted = False  # whether a node has accepted the token
        self._expires_at = inf
        self._due_at = -inf
        self._retry_at = -inf  # the source is not asked earlier, even after a refusal
        self._retry_s = RETRY_S
        self._outage_retry_s = RETRY_S
        self._failure: CorgiError | None = None
        self._has_logged_in = False  # with a provider's token
        self._logged_refusal = ""
        self._refreshing: asyncio.Task[None] | None = None

    @property
    def failure(self) -> CorgiError | None:
        """Why the source gave no token when it was last asked."""
        return self._failure

    @property
    def renewal_delay_s(self) -> float:
        """How long a connection waits before it calls ``current`` again."""
        return max(self._due_at - self._loop.time(), RETRY_S / 10)

    async def current(self) -> str:
        """Return a token that is not known to have expired. Raises CorgiError."""
        if self._refreshing is None and self._loop.time() >= self._due_at:
            self._refreshing = start_task(self._refresh(), loop=self._loop)
        if self._refreshing is not None:
            await asyncio.wait([self._refreshing], timeout=LOGIN_PATIENCE_S if self._is_usable() else None)
        if self._is_usable():
            return self._token
        failure = self._failure or CorgiError("unreachable", "the token has expired, and its source has no newer one")
        raise self.for_redial(failure.copy())

    def accepted(self, token: str, lifetime_ms: int) -> None:
        """Record that a node has accepted a token. A lifetime of 0 means that it needs no renewal."""
        self._has_logged_in = lifetime_ms > 0
        self._logged_refusal = ""
        if token == self._token:
            self._retry_s = RETRY_S
        if token == self._token and lifetime_ms and not self._is_accepted:
            self._is_accepted = True
            now = self._loop.time()
            self._expires_at = now + lifetime_ms / 1000
            self._due_at = now + RENEWAL_SHARE * lifetime_ms / 1000

    def refused(self) -> None:
        """Record a refusal. An accepted token ends early if its key is withdrawn, or this machine was suspended."""
        self._due_at = min(self._due_at, self._retry_at)

    def for_redial(self, error: CorgiError, *, was_accepted: bool = False) -> CorgiError:
        """Return the error of a login. A newer token is tried after an accepted one, and always after a provider's."""
        may_renew = was_accepted or self._has_logged_in
        if not may_renew or error.code not in ("authentication-failed", "invalid-configuration"):
            return error
        if not self._has_logged_in:  # the one further login must have the newest token
            self._due_at = -inf
        if error.message != self._logged_refusal:
            self._logged_refusal = error.message
            logger.warning("the login failed, and is retried: %s", error.message)
        return CorgiError("unreachable", f"{LOGIN_FAILED}{error.message}")

    def close(self) -> None:
        if self._refreshing is not None:
            self._refreshing.cancel()

    def _is_usable(self) -> bool:
        return bool(self._token) and self._loop.time() < self._expires_at

    async def _refresh(self) -> None:
        """Ask the source. A token counts as refused until ``accepted`` says otherwise."""
        is_refused = False
        pause_s = RETRY_S
        try:
            token = await self._ask_source()
        except CorgiError as error:
            if self._failure is None and self._has_logged_in:
                logger.warning("the access token cannot be renewed yet: %s", error.message)
            self._failure = error
            is_refused = error.code == "authentication-failed"
            if error.code == "unreachable":
                pause_s = self._pause_after_outage(error)
        else:
            self._failure = None
            self._outage_retry_s = RETRY_S
            if token != self._token:
                self._token = token
                self._is_accepted = False
                self._expires_at = inf
            is_refused = not self._is_accepted
        finally:
            self._retry_at = self._loop.time() + max(RETRY_S, pause_s, self._retry_s * random.uniform(0.5, 1))
            self._due_at = self._retry_at
            if is_refused:
                self._retry_s = min(2 * self._retry_s, REFUSED_RETRY_S_MAX)
            self._refreshing = None

    def _pause_after_outage(self, error: CorgiError) -> float:
        """Back off, but keep some attempts for the rest of the token's life. The provider's own request comes first."""
        self._outage_retry_s = min(2 * self._outage_retry_s, OUTAGE_RETRY_S_MAX)
        pause_s = self._outage_retry_s
        if self._is_usable():
            pause_s = min(pause_s, (self._expires_at - self._loop.time()) / 2)
        requested_s = error.pause_s if isinstance(error, BusyError) else 0
        return max(requested_s, pause_s * random.uniform(0.5, 1))

    async def _ask_source(self) -> str:
        try:
            async with asyncio.timeout(SOURCE_TIMEOUT_S + provider_timeout_s()):
                token: object = await _call_in_thread(self._source)
                if inspect.isawaitable(token):
                    token = await token
        except CorgiError:
            raise
        except Exception as error:
            raise CorgiError("unreachable", f"the token callback failed: {error!r}") from error
        if not isinstance(token, str) or not token:
            raise CorgiError("invalid-argument", "the token callback must return a non-empty string")
        return token


async def _call_in_thread(source: TokenSource) -> object:
    loop = asyncio.get_running_loop()
    if loop not in _executors:
        _executors[loop] = ThreadPoolExecutor(thread_name_prefix="corgi-token")
    return await loop.run_in_executor(_executors[loop], contextvars.copy_context().run, source)
