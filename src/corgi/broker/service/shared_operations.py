"""Operations that concurrent callers share, so that each runs once at a time."""

from collections.abc import Callable, Coroutine, Hashable
from functools import partial
from typing import Any

from corgi.broker.service.driver import CoroutineDriver
from corgi.broker.service.futures import Future


class SharedOperations[K: Hashable, T]:
    """The running coroutine for each key. It is forgotten before those that wait for it continue."""

    __slots__ = ("_driver", "_running")

    def __init__(self, driver: CoroutineDriver) -> None:
        self._driver = driver
        self._running: dict[K, Future[T]] = {}

    def __contains__(self, key: K) -> bool:
        return key in self._running

    def __getitem__(self, key: K) -> Future[T]:
        return self._running[key]

    def join(self, key: K, operation: Callable[..., Coroutine[Any, None, T]], *arguments: object) -> Future[T]:
        """Return the running operation for ``key``, or start ``operation(*arguments)``."""
        future = self._running.get(key)
        if future is None:
            future = self._driver.start(operation(*arguments))
            self._running[key] = future
            future.when_done(partial(self._forget, key))
        return future

    def clear(self) -> None:
        """Let later callers start again. The running operations continue."""
        self._running.clear()

    def _forget(self, key: K, future: Future[T]) -> None:
        if self._running.get(key) is future:
            del self._running[key]
