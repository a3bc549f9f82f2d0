"""A node's verification of access tokens, in a thread and with bounded queues."""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from corgi.base.auth.providers import OutsideIdentity, Provider
from corgi.base.errors import CorgiError
from corgi.broker.service.futures import Future
from corgi.client.tasks import start_task
from corgi.server.runtime.identity import access_tokens
from corgi.server.runtime.identity.key_cache import KeyCache

WAITING_MAX = 4_096
WAITING_FOR_KEYS_MAX = 1_024  # of those, so that unknown key IDs cannot displace valid tokens

Deliver = Callable[[Callable[[], None]], None]


class Verifier:
    """``deliver`` runs a call as an event of the node. ``folder`` holds the copies of the keys.

    Attributes:
        report_failing: Receives the number of providers whose keys cannot be fetched.
    """

    def __init__(self, providers: Sequence[Provider], folder: Path, deliver: Deliver) -> None:
        self.report_failing: Callable[[int], None] = lambda _: None
        self._providers = providers
        self._deliver = deliver
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, "corgi-tokens")
        self._caches = {provider.name: KeyCache(provider, folder, self._fetched) for provider in providers}
        self._tasks: set[asyncio.Task[OutsideIdentity]] = set()
        self._waiting_for_keys = 0

    def verify(self, token: bytes) -> Future[OutsideIdentity]:
        """Check everything but the token's dates. Raises CorgiError "overloaded" if too many tokens are waiting."""
        if len(self._tasks) >= WAITING_MAX:
            raise CorgiError("overloaded", f"{WAITING_MAX} tokens are already waiting to be checked")
        result: Future[OutsideIdentity] = Future()
        task = start_task(self._verify(token), loop=self._loop)
        task.add_done_callback(partial(self._finished, result))
        self._tasks.add(task)
        return result

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        for cache in self._caches.values():
            cache.close()
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _fetched(self) -> None:
        self.report_failing(sum(cache.is_failing for cache in self._caches.values()))

    async def _verify(self, token: bytes) -> OutsideIdentity:
        unverified = await self._loop.run_in_executor(self._thread, access_tokens.parse, token, self._providers)
        cache = self._caches[unverified.provider.name]
        if not await self._has_key(cache, unverified):
            await self._wait_for_keys(cache, unverified.key_id)
        keys = cache.matching(unverified.key_id)
        if not keys:
            raise access_tokens.unknown_key(unverified)
        return await self._loop.run_in_executor(self._thread, access_tokens.verify, unverified, keys)

    async def _has_key(self, cache: KeyCache, token: access_tokens.UnverifiedToken) -> bool:
        """Return whether the token's key is cached. If the token names none, only its signature shows that."""
        keys = cache.matching(token.key_id)
        if token.key_id is not None:
            return bool(keys)
        return await self._loop.run_in_executor(self._thread, access_tokens.is_signed_by, token, keys)

    async def _wait_for_keys(self, cache: KeyCache, key_id: str | None) -> None:
        if self._waiting_for_keys >= WAITING_FOR_KEYS_MAX:
            raise CorgiError("overloaded", f"{WAITING_FOR_KEYS_MAX} tokens are already waiting for unknown keys")
        self._waiting_for_keys += 1
        try:
            await cache.refresh(key_id)
        finally:
            self._waiting_for_keys -= 1

    def _finished(self, result: Future[OutsideIdentity], task: asyncio.Task[OutsideIdentity]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is None:
            self._deliver(partial(result.resolve, task.result()))
            return
        if not isinstance(error, CorgiError):  # its text could quote the token
            error = CorgiError("authentication-failed", f"the token cannot be checked: {type(error).__name__}")
        self._deliver(partial(result.fail, error))
