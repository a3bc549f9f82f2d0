"""The cached keys of one provider. They stay in use for as long as the provider cannot be reached.

Invariant: at most one fetch runs at a time, and fetches begin at least FETCH_INTERVAL_S apart, whatever tokens arrive.
After a failure they are further apart, and none begins during a pause that the provider has requested.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path

from joserfc.jwk import Key

from corgi.base.auth.providers import Provider
from corgi.base.errors import CorgiError
from corgi.client.tasks import start_task
from corgi.client.transport.retry_after import BusyError
from corgi.server.runtime.identity.key_sets import NoKeysError, fetch_keys, load_keys, store_keys

FETCH_INTERVAL_S = 2.0
REFRESH_S = 300.0  # how long a withdrawn key stays valid, if the provider is reachable
BACKOFF_S_MAX = 30.0
WAIT_S = 4.0  # the longest pause that a token with an unknown key waits for
EMPTY_S = 900.0  # a key set that stays empty for this long is no accident: the provider has withdrawn all keys

logger = logging.getLogger("corgi.node")


def backoff_s(failures: int) -> float:
    """Return the pause after this many failed fetches in a row."""
    return min(FETCH_INTERVAL_S * 2.0 ** min(failures, 16), BACKOFF_S_MAX) * random.uniform(0.5, 1)


class KeyCache:
    """Keeps the keys current until it is closed. ``fetched`` is called after each attempt to fetch them."""

    def __init__(self, provider: Provider, folder: Path, fetched: Callable[[], None]) -> None:
        self._fetched = fetched
        self._provider = provider
        self._folder = folder
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, "corgi-keys")
        self._keys = load_keys(provider, folder)
        self._failure = ""  # of the last fetch
        self._is_wanted = asyncio.Event()
        self._last_fetch = asyncio.Event()  # set once the latest fetch has ended
        self._next_fetch = asyncio.Event()  # set once a fetch that begins after now has ended
        self._failures = 0  # in a row
        self._empty_since = inf  # the first empty key set since the last good one
        self._fetch_at = -inf  # no fetch begins earlier
        self._last_fetch.set()
        self._task = start_task(self._keep_current(), loop=self._loop)

    @property
    def is_failing(self) -> bool:
        """Whether the last fetch has failed."""
        return bool(self._failure)

    def matching(self, key_id: str | None) -> list[Key]:
        """Return the keys with this ID, or all keys for a token that names none."""
        return [key for key in self._keys if key_id in (None, key.kid)]

    async def refresh(self, key_id: str | None) -> None:
        """Wait for a fetch that begins after this call, unless the running one brings the key.

        Raises CorgiError "unsettled" if that fetch fails, or is far off.
        """
        await self._last_fetch.wait()
        if key_id is not None and self.matching(key_id):
            return
        self._is_wanted.set()
        if not self._failure or self._fetch_at - self._loop.time() <= WAIT_S:
            await self._next_fetch.wait()
        if self._failure:
            raise CorgiError("unsettled", "the token's key is unknown, and the provider's keys cannot be fetched")

    def close(self) -> None:
        self._task.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _keep_current(self) -> None:
        while True:
            self._is_wanted.clear()
            self._last_fetch = self._next_fetch
            self._next_fetch = asyncio.Event()
            self._fetch_at = self._loop.time() + FETCH_INTERVAL_S
            await self._fetch()
            self._fetched()
            self._last_fetch.set()
            await self._store()
            timer = self._loop.call_later(REFRESH_S / 10 if self._failure else REFRESH_S, self._is_wanted.set)
            try:
                await self._is_wanted.wait()
            finally:
                timer.cancel()
            await asyncio.sleep(self._fetch_at - self._loop.time())

    async def _fetch(self) -> None:
        name = self._provider.name
        try:
            self._keys = await self._loop.run_in_executor(self._thread, fetch_keys, self._provider)
        except Exception as error:  # noqa: BLE001 - whatever the provider sends, later fetches must still happen
            self._failed(error)
            return
        if self._failure:
            logger.info("the keys of the provider %r were fetched again", name)
        self._failure = ""
        self._failures = 0
        self._empty_since = inf

    def _failed(self, error: Exception) -> None:
        name, now = self._provider.name, self._loop.time()
        self._failures += 1
        requested_s = error.pause_s if isinstance(error, BusyError) else 0
        self._fetch_at = now + max(requested_s, backoff_s(self._failures))
        if isinstance(error, NoKeysError):
            self._empty_since = min(self._empty_since, now)
            if self._keys and now - self._empty_since >= EMPTY_S:
                logger.warning("the key set of the provider %r has stayed empty, so its keys are dropped", name)
                self._keys = []
        failure = error.message if isinstance(error, CorgiError) else repr(error)
        if failure != self._failure:
            kept = len(self._keys)
            logger.warning("the keys of the provider %r cannot be fetched (%d are kept): %s", name, kept, failure)
        self._failure = failure

    async def _store(self) -> None:
        has_dropped_keys = not self._keys and self._empty_since < inf
        if self._failure and not has_dropped_keys:
            return
        try:
            await self._loop.run_in_executor(self._thread, store_keys, self._provider, self._folder, self._keys)
        except OSError as error:
            logger.warning("the keys of the provider %r cannot be stored: %s", self._provider.name, error.strerror)
