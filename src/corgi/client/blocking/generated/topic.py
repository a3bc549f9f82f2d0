"""Generated from ``corgi.client.typed``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import AsyncIterable, Iterable, Iterator
from typing import Unpack

from corgi.client.arguments import Acks, Duration, Headers, Read, Time
from corgi.client.blocking import limits
from corgi.client.blocking.consuming import QueueReader
from corgi.client.blocking.job_topic import JobTopic
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.blocking.publishing import Pending
from corgi.client.blocking.receiver import Receiver
from corgi.client.codecs import Codec, Format
from corgi.client.consume.defaults import READ
from corgi.client.consume.options import QueueOptions, ReceiverOptions
from corgi.client.consume.replay import ReplayFrom, ReplayTo
from corgi.client.messages import Message
from corgi.client.publish.job_options import Expiry
from corgi.client.publish.publishing import Key
from corgi.client.publish.receipts import Outcomes
from corgi.client.typed import Topic as AsyncTopic


class TopicForwarders[V]:
    """The generated part of the synchronous `Topic`."""

    def __init__(self, thread: LoopThread, topic: AsyncTopic[V]) -> None:
        self._thread = thread
        self._topic = topic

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
    ) -> Pending:
        """Like `Corgi.publish_nowait`. Also raises `codec` if the value cannot be encoded."""
        return Pending(
            self._thread,
            self._thread.call_sync(
                lambda: self._topic.publish_nowait(
                    value,
                    key=key,
                    headers=headers,
                    timestamp=timestamp,
                    partition=partition,
                    acks=acks,
                    priority=priority,
                    expires=expires,
                ),
                limits.PUBLISHES,
            ),
        )

    def publish_many(
        self,
        items: Iterable[V | tuple[Key, V] | Message[V]] | AsyncIterable[V | tuple[Key, V] | Message[V]],
        *,
        acks: Acks = "quorum",
        return_errors: bool = False,
    ) -> Outcomes:
        """Like `Corgi.publish_many`. An invalid value raises `codec`, `in_doubt` if earlier ones were published."""
        return self._thread.call(
            lambda: self._topic.publish_many(items, acks=acks, return_errors=return_errors),
            limits.evaluating(items, limits.PUBLISHES),
        )

    def queue(self, key: Key, *, group: str, **options: Unpack[QueueOptions]) -> QueueReader[V]:
        """Like `Corgi.queue`. A message with an invalid value is dead-lettered."""
        return QueueReader(self._thread, self._thread.call_sync(lambda: self._topic.queue(key, group=group, **options)))

    def get(self, key: str | bytes, *, after: int = -1, wait: Duration | None = None) -> Message[V] | None:
        """Like `Corgi.get`, with a decoded value."""
        return self._thread.call(lambda: self._topic.get(key, after=after, wait=wait), limits.long_poll(wait))

    def receiver(self, *, group: str, **options: Unpack[ReceiverOptions]) -> Receiver[V]:
        """Like `Corgi.receiver`, with decoded values. A message with an invalid value is dead-lettered."""
        return Receiver(self._thread, self._thread.call_sync(lambda: self._topic.receiver(group=group, **options)))

    def replay(
        self,
        start: ReplayFrom = "earliest",
        end: ReplayTo = "latest",
        *,
        partitions: Iterable[int] | None = None,
        read: Read = READ,
    ) -> Iterator[Message[V]]:
        """Like `Corgi.replay`. An invalid value raises `codec` during iteration."""
        return self._thread.iterate(self._topic.replay(start, end, partitions=partitions, read=read), 500)

    def returning[R](self, type_: type[R] | Codec[R], *, format: Format = "json") -> JobTopic[V, R]:
        """Return a view of this topic that submits and runs jobs with typed results.

        Args:
            type_: The type of the results, as for `Corgi.topic`, or their codec.
            format: `"json"` or `"msgpack"`.
        """
        return JobTopic(self._thread, self._thread.call_sync(lambda: self._topic.returning(type_, format=format)))
