"""Synchronous iterators over subscriptions, queues and replays.

Each call that settles a message costs a switch to the event loop's thread. A batch is settled with one switch.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from types import TracebackType
from typing import Generic, Self, TypeVar

from corgi.client.arguments import Time
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.consume.delivered import BlockingDelivered, blocking_copy
from corgi.client.consume.group_subscription import Batch as AsyncBatch
from corgi.client.consume.group_subscription import GroupStatistics
from corgi.client.consume.group_subscription import GroupSubscription as AsyncGroupSubscription
from corgi.client.consume.queue_reader import QueueReader as AsyncQueueReader
from corgi.client.consume.subscription import Subscription as AsyncSubscription
from corgi.client.consume.subscription import SubscriptionStatistics
from corgi.client.messages import Message

V = TypeVar("V")


class Subscription(Generic[V]):
    """The synchronous form of `corgi.Subscription`. Use it with `with`, or call `close()`."""

    def __init__(self, thread: LoopThread, subscription: AsyncSubscription[V]) -> None:
        self._thread = thread
        self._subscription = subscription
        self._messages: Iterator[Message[V]] = iter(())
        self.topic = subscription.topic

    def __iter__(self) -> Iterator[Message[V]]:
        return self

    def __next__(self) -> Message[V]:
        while True:
            for message in self._messages:
                return message
            batch = self._thread.call(self._next_batch)
            if batch is None:
                raise StopIteration
            self._messages = iter(batch)

    def batches(self) -> Iterator[list[Message[V]]]:
        """Yield lists of messages as they were stored, each from one partition and in order."""
        rest = list(self._messages)
        if rest:
            yield rest
        while (batch := self._thread.call(self._next_batch)) is not None:
            if batch:
                yield batch

    def ready(self) -> None:
        """Wait until every partition is attached."""
        self._thread.call(self._subscription.ready)

    def statistics(self) -> SubscriptionStatistics:
        return self._thread.call_sync(self._subscription.statistics)

    def close(self) -> None:
        """End the subscription and any iteration over it."""
        self._thread.call_sync(self._subscription.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def _next_batch(self) -> list[Message[V]] | None:
        return await self._subscription.next_batch()


class QueueReader(Generic[V]):
    """The synchronous form of `corgi.QueueReader`. Use it with `with`, or call `close()`."""

    def __init__(self, thread: LoopThread, reader: AsyncQueueReader[V]) -> None:
        self._thread = thread
        self._reader = reader

    def __iter__(self) -> Iterator[BlockingDelivered[V]]:
        return self

    def __next__(self) -> BlockingDelivered[V]:
        try:
            return blocking_copy(self._thread.call(self._reader.__anext__), self._thread.call_sync)
        except StopAsyncIteration:
            raise StopIteration from None

    def ready(self) -> None:
        """Wait until the cluster has registered this reader as the owner of the queue."""
        self._thread.call(self._reader.ready)

    def close(self) -> None:
        """Flush the acknowledgements and release the queue to other consumers."""
        self._thread.call(self._reader.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Batch(list[BlockingDelivered[V]], Generic[V]):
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


class GroupSubscription(Generic[V]):
    """The synchronous form of `corgi.GroupSubscription`. Use it with `with`, or call `close()`."""

    def __init__(self, thread: LoopThread, subscription: AsyncGroupSubscription[V]) -> None:
        self._thread = thread
        self._subscription = subscription
        self._batches = subscription.batches()
        self.topics = subscription.topics

    def __iter__(self) -> Iterator[BlockingDelivered[V]]:
        return self

    def __next__(self) -> BlockingDelivered[V]:
        try:
            message = self._thread.call(self._subscription.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None
        return blocking_copy(message, self._thread.call_sync)

    def batches(self) -> Iterator[Batch[V]]:
        """Yield batches of messages, each from one partition and in order."""
        while (batch := self._thread.call(self._next_batch)) is not None:
            yield Batch(self._thread, batch)

    def ready(self) -> None:
        self._thread.call(self._subscription.ready)

    def seek(self, at: Time | str, *, partition: int | None = None, topic: str | None = None) -> None:
        self._thread.call(lambda: self._subscription.seek(at, partition=partition, topic=topic))

    def pause(self, partitions: Iterable[int] | None = None) -> None:
        self._thread.call_sync(lambda: self._subscription.pause(partitions))

    def resume(self, partitions: Iterable[int] | None = None) -> None:
        self._thread.call_sync(lambda: self._subscription.resume(partitions))

    def statistics(self) -> GroupStatistics:
        return self._thread.call_sync(self._subscription.statistics)

    def close(self) -> None:
        """Commit the offsets, leave the group and end the iteration."""
        self._thread.call(self._subscription.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def _next_batch(self) -> AsyncBatch[V] | None:
        return await anext(self._batches, None)


def replayed(thread: LoopThread, messages: AsyncIterator[V], chunk_size: int = 500) -> Iterator[V]:
    """Iterate over an asynchronous iterator, with one thread switch per chunk."""

    async def some() -> list[V]:
        found: list[V] = []
        async for message in messages:
            found.append(message)
            if len(found) == chunk_size:
                break
        return found

    while found := thread.call(some):
        yield from found
