"""Coroutines that work on the object store, and the store's requests as awaitables."""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

from corgi.base.batches.objects import Listed, ObjectStore, Span
from corgi.base.errors import CorgiError
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import end_of_iteration, failure_of

type Job[T] = Callable[
    [], Awaitable[T]
]  # called when the job begins, so that a stopped node leaves no coroutine unstarted


class Jobs:
    """Runs coroutines for as long as ``is_alive`` holds. After that, each ends at its next wait, with "not-leader"."""

    def __init__(self, host: ServiceHost, is_alive: Callable[[], bool]) -> None:
        self._host = host
        self._is_alive = is_alive

    def start[T](self, job: Job[T]) -> Future[T]:
        """Run a job, from the end of this event loop iteration."""
        return self._host.driver.start(self._while_alive(job))

    def spawn(self, job: Job[None]) -> None:
        """Start a job that nothing awaits."""
        _ = self.start(job)

    def pause(self) -> Future[None]:
        """Continue in the next iteration of the event loop."""
        return end_of_iteration(self._host)

    async def together[T](self, jobs: Iterable[Job[T]]) -> list[T | CorgiError]:
        """Run jobs at the same time, and return their results or errors in order."""
        futures = [self.start(job) for job in jobs]
        await failure_of(all_done(futures))
        return [future.error if isinstance(future.error, CorgiError) else future.result() for future in futures]

    async def _while_alive[T](self, job: Job[T]) -> T:
        with self._host.driver.only_while(self._refusal):
            await self.pause()
            return await job()

    def _refusal(self) -> CorgiError | None:
        if self._is_alive():
            return None
        return CorgiError("not-leader", "the leader of the Paxos group has changed")


class Requests:
    """An ``ObjectStore`` for coroutines. Every method raises CorgiError."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store

    async def put(self, name: str, content: bytes) -> None:
        await _result_of(partial(self._store.put, name, content))

    async def get(self, name: str, span: Span | None = None) -> bytes | None:
        content: bytes | None = await _result_of(partial(self._store.get, name, span))
        return content

    async def has(self, name: str) -> bool:
        """Return whether an object that is not empty exists."""
        return await self.get(name, Span(0, 1)) is not None

    async def replace(self, name: str, old: bytes | None, new: bytes) -> bool:
        replaced: bool = await _result_of(partial(self._store.replace, name, old, new))
        return replaced

    async def listing(self, folder: str) -> list[Listed]:
        listed: list[Listed] = await _result_of(partial(self._store.list, folder))
        return listed

    async def delete(self, name: str) -> None:
        await _result_of(partial(self._store.delete, name))


async def _result_of(request: Callable[[Callable[[Any], None]], None]) -> Any:
    """Send a request whose callback receives a result or a CorgiError."""
    answered: Future[Any] = Future()
    request(answered.resolve)
    result = await answered
    if isinstance(result, CorgiError):
        raise result.copy()
    return result
