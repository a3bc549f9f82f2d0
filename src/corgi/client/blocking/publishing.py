"""Pending receipts, transactions and prepared messages of the synchronous API."""

from types import TracebackType
from typing import Self

from corgi.client.arguments import Duration
from corgi.client.blocking import limits
from corgi.client.blocking.generated.prepared import PreparedForwarders
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.messages import Receipt
from corgi.client.publish.atomic import Atomic as AsyncAtomic
from corgi.client.publish.atomic import AtomicReceipt
from corgi.client.publish.prepared import Prepared as AsyncPrepared
from corgi.client.publish.receipts import PendingReceipt


class Pending:
    """A published message whose receipt may not have arrived yet."""

    __slots__ = ("_pending", "_thread")

    def __init__(self, thread: LoopThread, pending: PendingReceipt) -> None:
        self._thread = thread
        self._pending = pending

    @property
    def done(self) -> bool:
        return self._pending.done

    def result(self) -> Receipt:
        """Wait for the receipt. Raises `CorgiError` if the publish failed."""
        if self._pending.done:
            return self._pending.result()
        return self._thread.call(self._wait, limits.PUBLISHES)

    async def _wait(self) -> Receipt:
        return await self._pending


class Atomic:
    """The synchronous form of `corgi.Atomic`, used as `with mq.atomic() as tx`."""

    def __init__(self, thread: LoopThread, block: AsyncAtomic, timeout: Duration) -> None:
        self._thread = thread
        self._block = block
        self._limit = limits.each_request(timeout)
        self.publish = block.publish
        self.checkpoint = block.checkpoint

    @property
    def receipt(self) -> AtomicReceipt:
        return self._block.receipt

    def __enter__(self) -> Self:
        self._thread.call(self._block.__aenter__, self._limit)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._thread.call(lambda: self._block.__aexit__(kind, error, trace), self._limit)


class Prepared(PreparedForwarders):
    """The synchronous form of `corgi.Prepared`."""

    def __init__(self, thread: LoopThread, prepared: AsyncPrepared) -> None:
        super().__init__(thread, prepared)
        self.id = prepared.id
        self.partition = prepared.partition
