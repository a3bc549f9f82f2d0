"""The synchronous pull receiver. Receiving and settling do not wait for the event loop's thread."""

import time
from collections.abc import Iterator
from types import TracebackType
from typing import Self

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration
from corgi.client.blocking import limits
from corgi.client.blocking.calls import CallAbandonedError
from corgi.client.blocking.generated.receiver import ReceiverForwarders
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.received import Received
from corgi.client.consume.receiver import Receiver as AsyncReceiver
from corgi.client.consume.receiver import receive_timeout


class Receiver[V](ReceiverForwarders[V]):
    """The synchronous form of `corgi.Receiver`. Any thread may call it. Use it with `with`, or call `close()`."""

    def __init__(self, thread: LoopThread, receiver: AsyncReceiver[V]) -> None:
        super().__init__(thread, receiver)
        self._pump = receiver._pump
        thread.call(receiver.__aenter__, limits.UNLIMITED)

    def receive(self, limit: int = 1, timeout: Duration | None = None) -> list[Received[V]]:
        """Return up to `limit` messages as soon as there is one, or an empty list after `timeout`."""
        self._thread.calls.check_process()
        timeout_s = receive_timeout(limit, timeout)
        if timeout_s is None and not self._pump.inbox:
            self._thread.calls.check_thread()
        deadline = time.monotonic() + (timeout_s or 0)
        while not (messages := self._pump.take(limit, timeout_s)):
            if timeout_s is not None and (timeout_s := deadline - time.monotonic()) <= 0:
                break
        return messages

    def fileno(self) -> int:
        """Return a descriptor that is readable while `receive` would not wait. Do not read it."""
        return self._receiver.fileno()

    def close(self) -> None:
        """Store the pending settlements, and return all unsettled messages without counting an attempt."""
        if self._thread.calls.is_inherited:
            return
        try:
            self._thread.call(self._receiver.close, limits.CLOSING)
        except CallAbandonedError:
            raise
        except CorgiError:  # the client is closed
            pass
        self._pump.inbox.close()

    def __iter__(self) -> Iterator[Received[V]]:
        return self

    def __next__(self) -> Received[V]:
        try:
            return self.receive()[0]
        except CorgiError:
            if self._pump.closing:
                raise StopIteration from None
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
