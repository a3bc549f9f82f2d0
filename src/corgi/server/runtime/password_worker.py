"""A thread for password hashing.

The queue is limited to WAITING_MAX, so a flood of logins costs at most one core and bounded memory.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from corgi.base.auth.credentials import Derivation
from corgi.base.errors import CorgiError

WAITING_MAX = 256

Then = Callable[[bytes], None]


class PasswordWorker:
    """Shared by a node's listeners. The thread starts on first use, and results are delivered on the loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread = ThreadPoolExecutor(1, "corgi-login")
        self._waiting = 0
        self._closed = False

    def derive(self, work: Derivation, then: Then) -> None:
        """Queue a key derivation. Raises CorgiError "overloaded" if the queue is full, or "closed"."""
        if self._closed:
            raise CorgiError("closed")
        if self._waiting >= WAITING_MAX:
            raise CorgiError("overloaded", f"{WAITING_MAX} passwords are already waiting to be checked")
        self._thread.submit(self._run, work, then)
        self._waiting += 1

    def close(self) -> None:
        """Stop the thread and drop the queued work."""
        self._closed = True
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _run(self, work: Derivation, then: Then) -> None:
        result = work.run()
        if not self._closed:
            self._loop.call_soon_threadsafe(self._done, result, then)

    def _done(self, result: bytes, then: Then) -> None:
        self._waiting -= 1
        if not self._closed:
            then(result)
