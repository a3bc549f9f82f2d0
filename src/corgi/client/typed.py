"""Typed topics (``mq.topic(name, type)``), which encode published values and validate those that are read."""

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Iterable
from typing import Any, Unpack, cast, overload

from corgi.base.errors import CorgiError
from corgi.client.arguments import Acks, Duration, Headers, Read, StartAt, Time, start_at, topic_name
from corgi.client.codecs import Codec, Format, codec_for
from corgi.client.consume.api import ConsumerApi
from corgi.client.consume.defaults import BATCH, BATCH_CONCURRENCY, BATCH_WAIT, CONCURRENCY, READ
from corgi.client.consume.delivered import location
from corgi.client.consume.group_subscription import GroupSubscription
from corgi.client.consume.handlers.batches import BatchHandler, BlockingBatchHandler
from corgi.client.consume.handlers.runner import BlockingHandler, Handler, RunStatistics
from corgi.client.consume.options import (
    DEFAULT_START,
    BatchOptions,
    GroupOptions,
    HandlerOptions,
    QueueOptions,
    ReceiverOptions,
)
from corgi.client.consume.queue_reader import QueueReader
from corgi.client.consume.receiver import Receiver
from corgi.client.consume.replay import ReplayFrom, ReplayTo
from corgi.client.consume.subscription import Subscription
from corgi.client.messages import Message, Receipt
from corgi.client.publish.job_options import Expiry
from corgi.client.publish.publishing import DelayedPublishOptions, Item, Key, PublishOptions, check_items, pair_of
from corgi.client.publish.receipts import Outcomes, PendingReceipt
from corgi.client.publish.timers import Timer
from corgi.client.typed_jobs import JobTopic
from corgi.client.values.supplements import Supplemented, headers_for, message_with, value_of


class Topic[V]:
    """A topic whose values have one type. A value of None is a tombstone, which deletes its key.

    The methods take the same arguments as those of `Corgi`, without the topic.

    Attributes:
        name: The topic's name.
    """

    def __init__(self, mq: ConsumerApi, name: str, codec: Codec[V]) -> None:
        self.name = topic_name(name)
        self._mq = mq
        self._codec = codec

    @overload
    async def publish(self, value: V | None, **options: Unpack[PublishOptions]) -> Receipt: ...
    @overload
    async def publish(self, value: V | None, *, delay: Duration, **options: Unpack[DelayedPublishOptions]) -> Timer: ...
    @overload
    async def publish(
        self, value: V | None, *, deliver_at: Time, **options: Unpack[DelayedPublishOptions]
    ) -> Timer: ...
    async def publish(self, value: V | None, **options: Any) -> Receipt | Timer:
        """Like `Corgi.publish`. Also raises `codec` if the value cannot be encoded."""
        encoded = self._encode(value)
        if (headers := headers_for(encoded, options.get("headers"))) is not None:
            options["headers"] = headers
        outcome: Receipt | Timer = await self._mq.publish(self.name, encoded, **options)
        return outcome

    def publish_nowait(
        self,
        value: V | None,
        *,
        key: Key = None,
        headers: Headers | None = None,
        timestamp: Time | None = None,
        partition: int | None = None,
        acks: Acks = "quorum",
        priority: int | None = None,
        expires: Expiry | None = None,
    ) -> PendingReceipt:
        """Like `Corgi.publish_nowait`. Also raises `codec` if the value cannot be encoded."""
        encoded = None if value is None else self._codec.encode(value)
        return self._mq.publish_nowait(
            self.name,
            encoded,
            key=key,
            headers=headers_for(encoded, headers) if headers is not None or type(encoded) is Supplemented else None,
            timestamp=timestamp,
            partition=partition,
            acks=acks,
            priority=priority,
            expires=expires,
        )

    async def publish_many(
        self,
        items: Iterable[V | tuple[Key, V] | Message[V]] | AsyncIterable[V | tuple[Key, V] | Message[V]],
        *,
        acks: Acks = "quorum",
        return_errors: bool = False,
    ) -> Outcomes:
        """Like `Corgi.publish_many`. An invalid value raises `codec`, `in_doubt` if earlier ones were published."""
        check_items(items)
        encoded = (
            self._encode_each_async(items)
            if isinstance(items, AsyncIterable)
            else self._codec._encode_items(items, self._encode_item)
        )
        return await self._mq.publish_many(self.name, encoded, acks=acks, return_errors=return_errors)

    @overload
    def subscribe(
        self,
        *,
        start: StartAt = "latest",
        partitions: Iterable[int] | None = None,
        prefetch_bytes: int = 0,
        read: Read = READ,
    ) -> Subscription[V]: ...
    @overload
    def subscribe(self, *, group: str, **options: Unpack[GroupOptions]) -> GroupSubscription[V]: ...
    def subscribe(
        self,
        *,
        group: str | None = None,
        start: StartAt = DEFAULT_START,
        partitions: Iterable[int] | None = None,
        prefetch_bytes: int = 0,
        read: Read = READ,
        **options: Any,
    ) -> Subscription[V] | GroupSubscription[V]:
        """Like `Corgi.subscribe`. An invalid value raises `codec`, or in a consumer group is dead-lettered."""
        if group is None:
            if options:
                text = f"{', '.join(options)}: valid only for a consumer group"
                raise CorgiError("invalid-argument", text, hint='group="..."')
            position = start_at("latest" if start is DEFAULT_START else start)
            return self._mq.open_subscription(self.name, position, partitions, prefetch_bytes, self.decoded, read)
        if partitions is not None:
            raise CorgiError("invalid-argument", "partitions cannot be chosen in a consumer group, which assigns them")
        merged = GroupOptions(start=start, prefetch_bytes=prefetch_bytes, read=read)
        merged.update(cast("GroupOptions", options))
        return self._mq.open_group_subscription(self.name, group, self.decoded, merged)

    def queue(self, key: Key, *, group: str, **options: Unpack[QueueOptions]) -> QueueReader[V]:
        """Like `Corgi.queue`. A message with an invalid value is dead-lettered."""
        return self._mq.open_queue(self.name, key, group, self.decoded, options)

    async def get(self, key: str | bytes, *, after: int = -1, wait: Duration | None = None) -> Message[V] | None:
        """Like `Corgi.get`, with a decoded value."""
        message = await self._mq.get(self.name, key, after=after, wait=wait)
        return None if message is None else self.decoded(message)

    def receiver(self, *, group: str, **options: Unpack[ReceiverOptions]) -> Receiver[V]:
        """Like `Corgi.receiver`, with decoded values. A message with an invalid value is dead-lettered."""
        return self._mq.open_receiver(self.name, group, self.decoded, options)

    async def replay(
        self,
        start: ReplayFrom = "earliest",
        end: ReplayTo = "latest",
        *,
        partitions: Iterable[int] | None = None,
        read: Read = READ,
    ) -> AsyncIterator[Message[V]]:
        """Like `Corgi.replay`. An invalid value raises `codec` during iteration."""
        async for message in self._mq.replay(self.name, start, end, partitions=partitions, read=read):
            yield self.decoded(message)

    async def run(
        self,
        handler: Handler[V] | BlockingHandler[V],
        *,
        group: str,
        concurrency: int = CONCURRENCY,
        threads: bool = False,
        stop: asyncio.Event | None = None,
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics:
        """Like `Corgi.run`, with decoded values. A message with an invalid value is dead-lettered without retries."""
        return await self._mq.run(
            handler,
            self.name,
            group=group,
            concurrency=concurrency,
            threads=threads,
            stop=stop,
            decode=self.decoded,
            **options,
        )

    async def run_batches(
        self,
        handler: BatchHandler[V] | BlockingBatchHandler[V],
        *,
        group: str,
        batch: int = BATCH,
        batch_wait: Duration = BATCH_WAIT,
        several_per_key: bool = False,
        concurrency: int = BATCH_CONCURRENCY,
        threads: bool = False,
        stop: asyncio.Event | None = None,
        **options: Unpack[BatchOptions],
    ) -> RunStatistics:
        """Like `Corgi.run_batches`, with decoded values. A message with an invalid value is dead-lettered alone."""
        return await self._mq.run_batches(
            handler, self.name, group=group, batch=batch, batch_wait=batch_wait, concurrency=concurrency,
            several_per_key=several_per_key, threads=threads, stop=stop, decode=self.decoded, **options,
        )  # fmt: skip

    def returning[R](self, type_: type[R] | Codec[R], *, format: Format = "json") -> JobTopic[V, R]:
        """Return a view of this topic that submits and runs jobs with typed results.

        Args:
            type_: The type of the results, as for `Corgi.topic`, or their codec.
            format: `"json"` or `"msgpack"`.
        """
        results = type_ if isinstance(type_, Codec) else codec_for(type_, format)
        return JobTopic(self._mq, self.name, (self._codec, results), self._encode_item, self.decoded)

    def result(self, value: V | None, *, key: Key = None, headers: Headers | None = None) -> Message[bytes]:
        """Build a message for this topic that an exactly-once handler can return.

        Args:
            value: The value, which is encoded with the topic's codec, or None for no value.
            key: The message's key.
            headers: The message's headers.

        Raises:
            CorgiError: `codec` if the value cannot be encoded.
        """
        return message_with(self._encode(value), key, headers, self.name)

    def decoded(self, message: Message[bytes]) -> Message[V]:
        """Decode a message that was read from this topic as bytes.

        Args:
            message: A message with an encoded value.

        Returns:
            A copy of the message with the decoded value.

        Raises:
            CorgiError: `codec`, with the message's partition and offset.
        """
        data = value_of(message.value, message.headers) if message.headers else message.value
        try:
            value = None if data is None else self._codec.decode(data)
        except CorgiError as error:
            raise CorgiError("codec", f"{location(message)}: {error.message}") from error
        return Message(
            message.topic,
            message.partition,
            message.offset,
            message.timestamp,
            message.key,
            value,
            message.headers,
        )

    def _encode(self, value: V | None) -> bytes | None:
        return None if value is None else self._codec.encode(value)

    def _encode_item(self, item: V | tuple[Key, V] | Message[V]) -> Item:
        if isinstance(item, Message):
            new = message_with(self._encode(item.value), item.key, item.headers)
            return Message("", item.partition, item.offset, item.timestamp, new.key, new.value, new.headers)
        if type(item) is tuple:
            key, value = pair_of(item)
            data = None if value is None else self._codec.encode(cast("V", value))
            return message_with(data, cast("Key", key)) if type(data) is Supplemented else (cast("Key", key), data)
        encoded = self._codec.encode(item)  # type: ignore[arg-type]
        return message_with(encoded, None) if type(encoded) is Supplemented else encoded

    async def _encode_each_async(self, items: AsyncIterable[V | tuple[Key, V] | Message[V]]) -> AsyncIterator[Item]:
        async for item in items:
            yield self._encode_item(item)
