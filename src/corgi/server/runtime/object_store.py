"""The node's port to object storage: blocking requests in threads of their own, so that they delay nothing else.

A request gets a new thread if none is idle, so one that hangs holds up no other. The node gives up on it and asks
again. Such repetitions are refused while a few of them hang, so the threads of one object do not pile up.
"""

import builtins
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, NamedTuple, Protocol

from corgi.base.batches.objects import Listed, Span
from corgi.base.errors import CorgiError

THREADS_MAX = 96
HUNG_S = 5.0
QUEUED_S = 30.0  # a request that has waited this long for a thread is not started, since the node has given up
SAME_HUNG_MAX = 2
REQUESTS_MAX = 10_000
_BEHIND_HUNG = "earlier requests to the object store have not ended"

Deliver = Callable[[Callable[[], None]], None]


class _Job(NamedTuple):
    request: Hashable
    made_at: float
    call: Callable[[], Any]
    done: Callable[[Any], None]


_Inbox = queue.SimpleQueue[_Job | None]


class BlockingStore(Protocol):
    """Raises CorgiError, with the code "backup-damaged" for an object that does not exist."""

    def put(self, name: str, content: bytes) -> None: ...

    def get(self, name: str, span: Span | None = None) -> bytes: ...

    def replace(self, name: str, old: bytes | None, new: bytes) -> bool: ...

    def listing(self, folder: str) -> list[Listed]: ...

    def delete(self, name: str) -> None: ...


class ThreadedObjectStores:
    """``open`` implements ``OpenStore``. ``deliver`` runs a call from any thread as an event of the node."""

    def __init__(self, open_store: Callable[[str], BlockingStore], deliver: Deliver) -> None:
        self._open_store = open_store
        self._threads = _Threads(deliver)
        self._stores: dict[str, _ThreadedStore] = {}

    def open(self, location: str) -> _ThreadedStore:
        if location not in self._stores:
            self._stores[location] = _ThreadedStore(partial(self._open_store, location), self._threads)
        return self._stores[location]

    def close(self) -> None:
        """Start no further request. Those that hang do not keep the process from ending."""
        self._threads.close()


class _ThreadedStore:
    """Implements ``ObjectStore``. The first request opens the store, since that may import a library or fail."""

    def __init__(self, open_store: Callable[[], BlockingStore], threads: _Threads) -> None:
        self._open_store = open_store
        self._threads = threads
        self._opened: BlockingStore | None = None

    @property
    def _store(self) -> BlockingStore:
        if self._opened is None:
            try:
                self._opened = self._open_store()
            except CorgiError as error:
                raise CorgiError("backup-store-failed", error.message) from None
        return self._opened

    def put(self, name: str, content: bytes, done: Callable[[CorgiError | None], None]) -> None:
        self._threads.submit((self, "put", name), lambda: self._store.put(name, content), done)

    def get(self, name: str, span: Span | None, done: Callable[[bytes | CorgiError | None], None]) -> None:
        def arrived(result: bytes | CorgiError) -> None:
            done(None if isinstance(result, CorgiError) and result.code == "backup-damaged" else result)

        self._threads.submit((self, span, name), lambda: self._store.get(name, span), arrived)

    def replace(self, name: str, old: bytes | None, new: bytes, done: Callable[[bool | CorgiError], None]) -> None:
        self._threads.submit((self, "replace", name), lambda: self._store.replace(name, old, new), done)

    def list(self, folder: str, done: Callable[[builtins.list[Listed] | CorgiError], None]) -> None:
        self._threads.submit((self, "list", folder), lambda: self._store.listing(folder), done)

    def delete(self, name: str, done: Callable[[CorgiError | None], None]) -> None:
        self._threads.submit((self, "delete", name), lambda: self._store.delete(name), done)


class _Threads:
    """Daemon threads, which start when they are needed. Only the event loop calls the public methods.

    The thread that has worked last gets the next job, because the allocator keeps freed objects for each thread.
    """

    def __init__(self, deliver: Deliver) -> None:
        self._deliver = deliver
        self._inboxes: list[_Inbox] = []
        self._idle: list[_Inbox] = []
        self._waiting: deque[_Job] = deque()
        self._made_at: dict[Hashable, list[float]] = {}  # of the requests that have not ended
        self._closed = False

    def submit(self, request: Hashable, call: Callable[[], Any], done: Callable[[Any], None]) -> None:
        if self._closed:
            return
        now = time.monotonic()
        hung = [made_at for made_at in self._made_at.get(request, ()) if now >= made_at + HUNG_S]
        if len(hung) >= SAME_HUNG_MAX or len(self._waiting) >= REQUESTS_MAX:
            self._deliver(partial(done, CorgiError("backup-store-failed", _BEHIND_HUNG)))
            return
        self._made_at.setdefault(request, []).append(now)
        self._waiting.append(_Job(request, now, call, done))
        if not self._idle and len(self._inboxes) < THREADS_MAX:
            inbox: _Inbox = queue.SimpleQueue()
            self._inboxes.append(inbox)
            self._idle.append(inbox)
            threading.Thread(target=self._work, args=(inbox,), name="corgi-object-store", daemon=True).start()
        self._assign()

    def close(self) -> None:
        self._closed = True
        for inbox in self._inboxes:
            inbox.put(None)

    def _assign(self) -> None:
        while self._waiting and self._idle:
            self._idle.pop().put(self._waiting.popleft())

    def _ended(self, inbox: _Inbox, job: _Job, result: object) -> None:
        self._idle.append(inbox)
        self._assign()
        self._made_at[job.request].remove(job.made_at)
        if not self._made_at[job.request]:
            del self._made_at[job.request]
        job.done(result)

    def _work(self, inbox: _Inbox) -> None:
        while (job := inbox.get()) is not None and not self._closed:
            self._run(job.call, partial(self._ended, inbox, job), job.made_at + QUEUED_S)
            del job  # it may hold an object

    def _run(self, call: Callable[[], Any], done: Callable[[Any], None], start_by: float) -> None:
        try:
            result = call() if time.monotonic() < start_by else CorgiError("backup-store-failed", _BEHIND_HUNG)
        except CorgiError as error:
            result = error.copy()
        except Exception as error:  # noqa: BLE001 - a library's fault must not end the request silently
            result = CorgiError("backup-store-failed", f"the object store failed: {error!r}")
        if not self._closed:
            self._deliver(partial(done, result))
