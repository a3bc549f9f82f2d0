"""A relay for a synchronous application.

The relay runs in the client's event loop, and a thread of the application runs its transactions. That thread fetches
them with a blocking call of the client, which also works under gevent.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any, TypeVar

from corgi import CorgiError
from corgi.contrib.jobs import ProcessClient
from corgi.contrib.stored_outbox.relay import Relay
from corgi.contrib.stored_outbox.runs import EnsureTopic
from corgi.contrib.stored_outbox.statements import Statements

T = TypeVar("T")
Begin = Callable[[], AbstractContextManager[Statements]]


class ThreadedRelay:
    """A relay that any thread may call. Its own thread ends when the client is closed."""

    def __init__(
        self, client: ProcessClient, begin: Begin, producer: str, ensure_topic: EnsureTopic | None = None
    ) -> None:
        async def start() -> Relay:
            return Relay(client.connection, self._transact, producer, ensure_topic)

        self._client = client
        self._begin = begin
        self._pid = os.getpid()  # a forked child has neither of the threads
        self._requests: asyncio.Queue[tuple[Callable[[Statements], Any], asyncio.Future[Any]]] = asyncio.Queue()
        self._relay = client.wait_for(start)
        threading.Thread(target=self._serve, name="corgi-stored-outbox", daemon=True).start()

    def expect(self) -> None:
        if not self._relay.expected.is_set() and self._pid == os.getpid():
            with suppress(CorgiError):  # it has just been closed
                self._client.post(self._relay.expected.set)

    def flush(self, timeout_s: float) -> bool:
        """Like ``Relay.flush``. Return False if the time is over."""
        try:
            self._client.wait_for(lambda: asyncio.wait_for(self._relay.flush(), timeout_s))
        except TimeoutError:
            return False
        return True

    def close(self) -> None:
        """Close the relay and its client."""
        if self._pid != os.getpid():
            return
        try:
            self._client.wait_for(self._relay.close)
        finally:
            self._client.close()

    async def _transact(self, work: Callable[[Statements], T]) -> T:
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._requests.put_nowait((work, result))
        return await asyncio.shield(result)

    def _serve(self) -> None:
        with suppress(CorgiError):  # the client is closed
            while True:
                work, result = self._client.wait_for(self._requests.get)
                try:
                    with self._begin() as statements:
                        value = work(statements)
                except Exception as error:  # noqa: BLE001 - raised in the relay
                    self._client.post(result.set_exception, error)
                else:
                    self._client.post(result.set_result, value)


def wait_for_signal() -> None:
    """Block the main thread of a relay's process until SIGTERM or Ctrl-C."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        threading.Event().wait()
