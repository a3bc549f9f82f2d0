"""A relay for a synchronous application.

The relay runs in the client's event loop, and a thread of the application runs its transactions. That thread fetches
them with a blocking call of the client, which also works under gevent.
"""

import asyncio
import signal
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any

from corgi import CorgiError
from corgi._internal import CallAbandonedError, limits
from corgi.contrib.jobs import ProcessClient
from corgi.contrib.stored_outbox.relay import CLOSE_S, Relay, logger
from corgi.contrib.stored_outbox.runs import EnsureTopic
from corgi.contrib.stored_outbox.statements import Statements

Begin = Callable[[], AbstractContextManager[Statements]]


class ThreadedRelay:
    """A relay that any thread may call. Its own thread ends when the client is closed."""

    def __init__(
        self,
        client: ProcessClient,
        begin: Begin,
        producer: str,
        ensure_topic: EnsureTopic | None = None,
        since_ms: int | None = None,
    ) -> None:
        since_ms = int(time.time() * 1000) if since_ms is None else since_ms  # rows may precede the relay's start
        self._client = client
        self._begin = begin
        self._requests: asyncio.Queue[tuple[Callable[[Statements], Any], asyncio.Future[Any]]] = asyncio.Queue()
        self._relay: Relay | None = None
        self._new_relay = partial(Relay, client.connection, self._transact, producer, ensure_topic, since_ms)
        client.post(self._started)  # a commit must not wait for that thread
        threading.Thread(target=self._serve, name="corgi-stored-outbox", daemon=True).start()

    def expect(self) -> None:
        if self._relay is None or not self._relay.expected.is_set():
            with suppress(CorgiError):  # the client is closed, or belongs to the parent process
                self._client.post(self._expect)

    def flush(self, timeout_s: float) -> bool:
        """Like ``Relay.flush``. Return False if the time is over."""
        try:
            self._client.wait_for(
                lambda: asyncio.wait_for(self._started().flush(), timeout_s), limit=limits.whole_call(timeout_s)
            )
        except TimeoutError, CallAbandonedError:
            return False
        return True

    def close(self) -> None:
        """Close the relay and its client."""
        if self._client.closed:
            return
        try:
            self._client.wait_for(self._close_relay, limit=limits.Limit(stall=CLOSE_S, cleans_up=True))
        except CallAbandonedError as error:
            logger.warning("the outbox has closed early; the next relay sends the remaining rows: %s", error.message)
            self._client.stop()
        finally:
            self._client.close()

    # In the client's thread

    def _started(self) -> Relay:
        if self._relay is None:
            self._relay = self._new_relay()
        return self._relay

    def _expect(self) -> None:
        self._started().expected.set()

    async def _close_relay(self) -> None:
        await self._started().close()

    async def _transact[T](self, work: Callable[[Statements], T]) -> T:
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._requests.put_nowait((work, result))
        return await asyncio.shield(result)

    # In the relay's own thread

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


async def transact_in_thread[T](begin: Begin, work: Callable[[Statements], T]) -> T:
    """Run a transaction of a synchronous database in any thread of the event loop's pool."""

    def run() -> T:
        with begin() as statements:
            return work(statements)

    return await asyncio.to_thread(run)


def wait_for_signal() -> None:
    """Block the main thread of a relay's process until SIGTERM or Ctrl-C."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        threading.Event().wait()
