"""Synchronous iterators over subscriptions and queues.

Each call that settles a message costs a switch to the event loop's thread. A batch is settled with one switch.
"""

from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Self

from corgi.client.blocking import limits
from corgi.client.blocking.generated.group_subscription import GroupSubscriptionForwarders
from corgi.client.blocking.generated.queue_reader import QueueReaderForwarders
from corgi.client.blocking.generated.subscription import SubscriptionForwarders
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.delivered import BlockingDelivered, blocking_copy
from corgi.client.consume.group_subscription import Batch as AsyncBatch
from corgi.client.consume.group_subscription import GroupSubscription as AsyncGroupSubscription
from corgi.client.consume.subscription import Subscription as AsyncSubscription
from corgi.client.consume.subscription import take_batch
from corgi.client.messages import Message


class _ClosingIterator:
    close: Callable[[], None]

    def __iter__(self) -> Self:
        return self

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Subscription[V](SubscriptionForwarders[V], _ClosingIterator):
    """The synchronous form of `corgi.Subscription`. Use it with `with`, or call `close()`."""

    def __init__(self, thread: LoopThread, subscription: AsyncSubscription[V]) -> None:
        super().__init__(thread, subscription)
        self._messages = subscription._messages  # shared, so that its statistics and close() cover them
        self.topic = subscription.topic

    def __next__(self) -> Message[V]:
        while True:
            try:
                return self._messages.popleft()
            except IndexError:
                pass
            batch = self._thread.call(self._subscription.next_batch, limits.UNLIMITED)
            if batch is None:
                raise StopIteration
            self._messages.extend(batch)

    def batches(self) -> Iterator[list[Message[V]]]:
        """Yield lists of messages as they were stored, each from one partition and in order."""
        while rest := take_batch(self._messages):
            yield rest
        while (batch := self._thread.call(self._subscription.next_batch, limits.UNLIMITED)) is not None:
            if batch:
                yield batch


class QueueReader[V](QueueReaderForwarders[V], _ClosingIterator):
    """The synchronous form of `corgi.QueueReader`. Use it with `with`, or call `close()`."""

    def __next__(self) -> BlockingDelivered[V]:
        try:
            return blocking_copy(self._thread.call(self._reader.__anext__, limits.UNLIMITED), self._thread.call_sync)
        except StopAsyncIteration:
            raise StopIteration from None


class Batch[V](list[BlockingDelivered[V]]):
    """Messages of one partition, in order. `ack()` or `with batch:` settles all of them."""

    def __init__(self, thread: LoopThread, batch: AsyncBatch[V]) -> None:
        super().__init__([blocking_copy(message, thread.call_sync) for message in batch])
        self._thread = thread
        self._batch = batch

    def ack(self) -> None:
        """Acknowledge all messages. Raises `not-delivered` if some were lost, after acknowledging the others."""
        self._thread.call_sync(self._batch.ack)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return bool(self._thread.call(lambda: self._batch.__aexit__(kind, error, trace)))


class GroupSubscription[V](GroupSubscriptionForwarders[V], _ClosingIterator):
    """The synchronous form of `corgi.GroupSubscription`. Use it with `with`, or call `close()`."""

    def __init__(self, thread: LoopThread, subscription: AsyncGroupSubscription[V]) -> None:
        super().__init__(thread, subscription)
        self._batches = subscription.batches()
        self.topics = subscription.topics

    def __next__(self) -> BlockingDelivered[V]:
        try:
            message = self._thread.call(self._subscription.__anext__, limits.UNLIMITED)
        except StopAsyncIteration:
            raise StopIteration from None
        return blocking_copy(message, self._thread.call_sync)

    def batches(self) -> Iterator[Batch[V]]:
        """Yield batches of messages, each from one partition and in order."""
        while (batch := self._thread.call(self._next_batch, limits.UNLIMITED)) is not None:
            yield Batch(self._thread, batch)

    async def _next_batch(self) -> AsyncBatch[V] | None:
        return await anext(self._batches, None)
