"""The node's port to object storage: blocking requests in threads of their own, so that they delay nothing else.

Downloads have their own threads too, because uploads to a slow store would otherwise hold up replays.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from corgi.base.errors import CorgiError

READ_THREADS = 4
WRITE_THREADS = 4

_Job = tuple[Callable[[], Any], Callable[[Any], None]]


class BlockingStore(Protocol):
    """Raises CorgiError, with the code "backup-damaged" for an object that does not exist."""

    def put(self, name: str, content: bytes) -> None: ...

    def get(self, name: str) -> bytes: ...

    def names(self, folder: str) -> list[str]: ...

    def delete(self, name: str) -> None: ...


class ThreadedObjectStore:
    """Implements ``ObjectStore``. ``deliver`` runs a call from any thread as an event of the node."""

    def __init__(self, store: BlockingStore, deliver: Callable[[Callable[[], None]], None]) -> None:
        self._store = store
        self._reads = _Threads("corgi-object-read", READ_THREADS, deliver)
        self._writes = _Threads("corgi-object-write", WRITE_THREADS, deliver)

    def put(self, name: str, content: bytes, done: Callable[[CorgiError | None], None]) -> None:
        self._writes.submit(partial(self._store.put, name, content), done)

    def get(self, name: str, done: Callable[[bytes | CorgiError | None], None]) -> None:
        def arrived(result: bytes | CorgiError) -> None:
            done(None if isinstance(result, CorgiError) and result.code == "backup-damaged" else result)

        self._reads.submit(partial(self._store.get, name), arrived)

    def list(self, folder: str, done: Callable[[list[str] | CorgiError], None]) -> None:
        self._writes.submit(partial(self._store.names, folder), done)

    def delete(self, name: str, done: Callable[[CorgiError | None], None]) -> None:
        self._writes.submit(partial(self._store.delete, name), done)

    def close(self) -> None:
        """Start no further request. Those that hang do not keep the process from ending."""
        self._reads.close()
        self._writes.close()


class _Threads:
    """Daemon threads, which start when they are first needed."""

    def __init__(self, name: str, count: int, deliver: Callable[[Callable[[], None]], None]) -> None:
        self._name = name
        self._count = count
        self._deliver = deliver
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._started = 0
        self._closed = False

    def submit(self, call: Callable[[], Any], done: Callable[[Any], None]) -> None:
        if self._started < self._count and not self._closed:
            self._started += 1
            threading.Thread(target=self._work, name=self._name, daemon=True).start()
        self._jobs.put((call, done))

    def close(self) -> None:
        self._closed = True
        for _ in range(self._started):
            self._jobs.put(None)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None and not self._closed:
            self._run(*job)
            del job  # it may hold an object

    def _run(self, call: Callable[[], Any], done: Callable[[Any], None]) -> None:
        try:
            result = call()
        except CorgiError as error:
            result = error.copy()
        except Exception as error:  # noqa: BLE001 - a library's fault must not end the request silently
            result = CorgiError("backup-store-failed", f"the object store failed: {error!r}")
        if not self._closed:
            self._deliver(partial(done, result))
