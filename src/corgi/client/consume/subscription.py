"""Subscriptions without a consumer group: an asynchronous iterator of messages or batches.

A subscription survives lost connections and nodes. It ends only when it is closed, its topic is deleted, or its offset
is no longer stored.
"""

import asyncio
import weakref
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from types import TracebackType
from typing import Any, NamedTuple, Self

from corgi.base.errors import CorgiError
from corgi.base.jobs.job_headers import retried_for
from corgi.client.core.subscriber import Delivery, Start
from corgi.client.messages import Message
from corgi.client.stored_batches import read_stored
from corgi.client.transport.shell import Shell

YIELD_S = 0.005  # a consumer that never has to wait yields to the event loop after this time


class SubscriptionStatistics(NamedTuple):
    """A snapshot of a subscription. By partition, `position` is the first unread offset and `behind` the lag."""

    position: dict[int, int]
    behind: dict[int, int]
    batches: int
    attachments: int
    dropped: int
    gaps: int
    damages: int


class Subscription[V]:
    """An asynchronous iterator over a topic, returned by `Corgi.subscribe`. Use it with `async with`, or close it."""

    def __init__(
        self,
        shell: Shell,
        topic: str,
        start: Start | dict[int, Start],
        partitions: tuple[int, ...] | None,
        prefetch_bytes: int,
        decode: Callable[[Message[bytes]], Message[V]] | None,
        *,
        committed: bool = True,
    ) -> None:
        self.topic = topic
        self._shell = shell
        self._decode = decode
        self._waiters: set[asyncio.Future[None]] = set()
        self._iterated = False  # a task is waiting for the next batch
        self._messages: deque[Message[V]] = deque()  # decoded and unread; the synchronous API's threads use it too
        self._undecoded: list[Message[bytes]] = []  # the rest of a batch with a value that cannot be decoded
        self._closed = False
        self._dropped_from: dict[int, int] = {}  # the positions when it was closed
        self._yielded_at = shell.loop.time()
        itself = weakref.ref(self)  # so that an unreferenced subscription is collected and ends

        def notify() -> None:
            subscription = itself()
            if subscription is not None:
                subscription._wake()

        self._core = shell.core.consumer.subscribe(
            topic, notify, start=start, partitions=partitions, prefetch_bytes=prefetch_bytes, committed=committed
        )

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message[V]:
        while not self._messages:
            batch = await self.next_batch()
            if batch is None:
                raise StopAsyncIteration
            self._messages.extend(batch)
        return self._messages.popleft()

    async def batches(self) -> AsyncIterator[list[Message[V]]]:
        """Yield lists of messages as they were stored, each from one partition and in order."""
        while rest := take_batch(self._messages):
            yield rest
        while (batch := await self.next_batch()) is not None:
            if batch:
                yield batch

    async def ready(self) -> None:
        """Wait until every partition is attached. Later messages are delivered even with `start="latest"`."""
        while not self._core.attached:
            if self._core.error is not None:
                raise self._core.error
            await self._notified()

    def statistics(self) -> SubscriptionStatistics:
        """Return the current positions, lag and counters."""
        positions = self._positions()
        return SubscriptionStatistics(
            positions,
            {number: max(0, stream.end - positions[number]) for number, stream in self._core.streams.items()},
            self._core.deliveries,
            self._core.attachments,
            self._core.dropped,
            self._core.gaps,
            self._core.damages,
        )

    def close(self) -> None:
        """End the subscription and any iteration over it."""
        if not self._closed:
            self._closed = True
            self._dropped_from = self._positions()
            self._messages.clear()
            self._undecoded = []
            self._shell.core.consumer.unsubscribe(self._core)
            self._wake()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __del__(self) -> None:
        shell, core = self._shell, self.__dict__.get("_core")  # missing if the constructor raised
        if core is not None and not core.closed and not shell.loop.is_closed():
            shell.loop.call_soon_threadsafe(shell.core.consumer.unsubscribe, core)

    async def next_batch(self) -> list[Message[V]] | None:
        """Return the messages of the next batch, possibly none, or None if the subscription is closed."""
        if self._shell.loop.time() - self._yielded_at > YIELD_S:
            await asyncio.sleep(0)  # before a batch is taken, because a cancellation would lose it
            self._yielded_at = self._shell.loop.time()
        while True:
            if self._closed:
                return None
            if self._undecoded:
                return self._decoded(self._undecoded)
            delivery = self._core.take()
            if delivery is not None:
                break
            if self._core.error is not None:
                raise self._core.error
            await self._next_delivery()
            self._yielded_at = self._shell.loop.time()
        messages = messages_of(self.topic, delivery)
        if len(messages) == 1 and messages[0].headers and retried_for(self.topic, messages[0]) is not None:
            return []  # a retry's copy, which is alone in its batch, is only for its consumer group
        return self._decoded(messages)

    def _positions(self) -> dict[int, int]:
        """Return the offset from which each partition is unread, so that a new subscription can start there."""
        positions = self._core.positions() | self._dropped_from
        unread: list[Message[Any]] = [*self._messages.copy(), *self._undecoded]
        for message in unread:
            positions[message.partition] = min(positions[message.partition], message.offset)
        return positions

    def _decoded(self, messages: list[Message[bytes]]) -> list[Message[V]]:
        """Decode up to the first invalid value, and keep the rest. If that is the first message, skip it and raise."""
        if self._decode is None:
            return messages  # type: ignore[return-value] # without a codec V is bytes
        decoded: list[Message[V]] = []
        try:
            for message in messages:
                decoded.append(self._decode(message))  # noqa: PERF401 - those before an error are needed
        except Exception:  # also those of a type's own validation
            if not decoded:
                raise
        finally:
            self._undecoded = messages[len(decoded) or 1 :]
        return decoded

    async def _next_delivery(self) -> None:
        if self._iterated:
            raise CorgiError("invalid-argument", "only one task at a time can iterate over a subscription")
        self._iterated = True
        try:
            await self._notified()
        finally:
            self._iterated = False

    async def _notified(self) -> None:
        self._shell.check_loop()
        waiter = self._shell.loop.create_future()
        self._waiters.add(waiter)
        try:
            await waiter
        finally:
            self._waiters.discard(waiter)

    def _wake(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)


def take_batch[V](messages: deque[Message[V]]) -> list[Message[V]]:
    """Remove and return the first messages, as long as they are from one partition."""
    batch: list[Message[V]] = []
    with suppress(IndexError):
        while not batch or messages[0].partition == batch[0].partition:
            batch.append(messages.popleft())
    return batch


def messages_of(topic: str, delivery: Delivery) -> list[Message[bytes]]:
    """Decode a delivery, without the messages before its start position. Raises "corrupt-batch"."""
    partition, batch, wanted, _, _ = delivery
    messages = [
        Message(
            topic,
            partition,
            record.offset,
            record.timestamp,
            record.key,
            record.value,
            tuple(record.headers) if record.headers else (),
        )
        for record in read_stored(topic, partition, batch)
    ]
    if messages and messages[0].offset < wanted:
        messages = [message for message in messages if message.offset >= wanted]
    return messages
