"""The cached keys of one provider. They stay in use for as long as the provider cannot be reached.

Invariant: at most one fetch runs at a time, and fetches begin at least FETCH_INTERVAL_S apart, whatever tokens arrive.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path

from joserfc.jwk import Key

from corgi.auth.providers import Provider
from corgi.base.errors import CorgiError
from corgi.runtime.identity.key_sets import fetch_keys, load_keys, store_keys

FETCH_INTERVAL_S = 2.0
REFRESH_S = 300.0  # how long a withdrawn key stays valid, if the provider is reachable

logger = logging.getLogger("corgi.node")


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
        self._next_fetch = asyncio.Event()  # set once a fetch that begins after now has ended
        self._began_at = -inf
        self._task = self._loop.create_task(self._keep_current())

    @property
    def is_failing(self) -> bool:
        """Whether the last fetch has failed."""
        return bool(self._failure)

    def matching(self, key_id: str | None) -> list[Key]:
        """Return the keys with this ID, or all keys for a token that names none."""
        return [key for key in self._keys if key_id in (None, key.kid)]

    async def refresh(self) -> None:
        """Wait for a fetch that begins after this call. Raises CorgiError "unsettled" if it fails."""
        self._is_wanted.set()
        await self._next_fetch.wait()
        if self._failure:
            raise CorgiError("unsettled", "the token's key is unknown, and the provider's keys cannot be fetched")

    def close(self) -> None:
        self._task.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _keep_current(self) -> None:
        while True:
            self._is_wanted.clear()
            ended = self._next_fetch
            self._next_fetch = asyncio.Event()
            self._began_at = self._loop.time()
            await self._fetch()
            self._fetched()
            ended.set()
            await self._store()
            timer = self._loop.call_later(REFRESH_S / 10 if self._failure else REFRESH_S, self._is_wanted.set)
            try:
                await self._is_wanted.wait()
            finally:
                timer.cancel()
            await asyncio.sleep(self._began_at + FETCH_INTERVAL_S - self._loop.time())

    async def _fetch(self) -> None:
        name = self._provider.name
        try:
            self._keys = await self._loop.run_in_executor(self._thread, fetch_keys, self._provider)
        except Exception as error:  # noqa: BLE001 - whatever the provider sends, later fetches must still happen
            failure = error.message if isinstance(error, CorgiError) else repr(error)
            if failure != self._failure:
                kept = len(self._keys)
                logger.warning("the keys of the provider %r cannot be fetched (%d are kept): %s", name, kept, failure)
            self._failure = failure
            return
        if self._failure:
            logger.info("the keys of the provider %r were fetched again", name)
        self._failure = ""

    async def _store(self) -> None:
        if self._failure:
            return
        try:
            await self._loop.run_in_executor(self._thread, store_keys, self._provider, self._folder, self._keys)
        except OSError as error:
            logger.warning("the keys of the provider %r cannot be stored: %s", self._provider.name, error.strerror)
