"""The synchronous API: the same names and arguments as the asynchronous one, over an event loop in a thread.

    with corgi.connect_sync("host:port") as mq:
        receipt = mq.publish("orders", b"...", key="o-1")
        for message in mq.subscribe("orders", start="earliest"):
            ...

Any thread may call the methods. After `os.fork()` the child must connect again, because it does not inherit the
loop's thread: every method of an inherited client raises `closed`. In a prefork server, connect in the worker.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from os import PathLike
from types import TracebackType
from typing import Any, Generic, Self, TypeVar, Unpack, overload

from corgi.base.errors import CorgiError
from corgi.client import corgi as asynchronous
from corgi.client.admin.groups import GroupDescription
from corgi.client.admin.health import LINKS_S
from corgi.client.admin.lateness import Lateness
from corgi.client.admin.mirrors import MirroredTopic
from corgi.client.admin.users import Identity
from corgi.client.arguments import Acks, Compression, Duration, Headers, Read, StartAt, Time
from corgi.client.blocking.consuming import GroupSubscription, QueueReader, Subscription, replayed
from corgi.client.blocking.dead_letters import DeadLetters
from corgi.client.blocking.jobs import Jobs
from corgi.client.blocking.leases import Leases
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.blocking.receiver import Receiver
from corgi.client.blocking.run import run_in_threads
from corgi.client.blocking.schedules import Schedules
from corgi.client.blocking.users import Tokens, Users
from corgi.client.blocking.views import Groups, Nodes, Queues, Timer, Timers, Topics
from corgi.client.codecs import Codec, Format
from corgi.client.consume.delivered import BlockingDelivered
from corgi.client.consume.handlers.batches import BlockingBatchHandler
from corgi.client.consume.handlers.runner import BlockingHandler, RunStatistics
from corgi.client.consume.handlers.threads import ExitRequest, future_safe
from corgi.client.consume.options import BatchOptions, GroupOptions, HandlerOptions, QueueOptions, ReceiverOptions
from corgi.client.consume.replay import ReplayFrom, ReplayTo
from corgi.client.core.options import BATCH_BYTES, BUFFER_BYTES, PREFETCH_BYTES
from corgi.client.messages import Message, Receipt
from corgi.client.pages import Page
from corgi.client.publish.atomic import Atomic as AsyncAtomic
from corgi.client.publish.atomic import AtomicReceipt
from corgi.client.publish.job_options import Expiry
from corgi.client.publish.prepared import Check, OpenTransaction
from corgi.client.publish.prepared import Prepared as AsyncPrepared
from corgi.client.publish.publishing import DelayedPublishOptions, Item, Key, PublishOptions, Value
from corgi.client.publish.receipts import Outcomes, PendingReceipt
from corgi.client.publish.timers import Timer as AsyncTimer
from corgi.client.trace.events import EventKind
from corgi.client.trace.model import MessageTrace, TraceEvent, TracePlace
from corgi.client.trace.records import EventStart
from corgi.client.transport.addresses import SERVERS_NOT_GIVEN
from corgi.client.transport.endpoint import TLS, Endpoint
from corgi.client.typed import Topic as AsyncTopic
from corgi.wire.messages import StatusReply

T = TypeVar("T")
V = TypeVar("V")
Delivered = BlockingDelivered  # the type of the messages that handlers receive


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
        return self._thread.call(self._wait)

    async def _wait(self) -> Receipt:
        return await self._pending


class Atomic:
    """The synchronous form of `corgi.Atomic`, used as `with mq.atomic() as tx`."""

    def __init__(self, thread: LoopThread, block: AsyncAtomic) -> None:
        self._thread = thread
        self._block = block
        self.publish = block.publish
        self.checkpoint = block.checkpoint

    @property
    def receipt(self) -> AtomicReceipt:
        return self._block.receipt

    def __enter__(self) -> Self:
        self._thread.call(self._block.__aenter__)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._thread.call(lambda: self._block.__aexit__(kind, error, trace))


class Prepared:
    """The synchronous form of `corgi.Prepared`."""

    def __init__(self, thread: LoopThread, prepared: AsyncPrepared) -> None:
        self._thread = thread
        self._prepared = prepared
        self.id = prepared.id
        self.partition = prepared.partition

    def commit(self) -> Receipt:
        return self._thread.call(self._prepared.commit)

    def rollback(self) -> None:
        self._thread.call(self._prepared.rollback)


class Topic(Generic[V]):
    """The synchronous form of `corgi.Topic`."""

    def __init__(self, thread: LoopThread, topic: AsyncTopic[V]) -> None:
        self._thread = thread
        self._topic = topic
        self.name = topic.name

    @overload
    def publish(self, value: V | None, **options: Unpack[PublishOptions]) -> Receipt: ...
    @overload
    def publish(self, value: V | None, *, delay: Duration, **options: Unpack[DelayedPublishOptions]) -> Timer: ...
    @overload
    def publish(self, value: V | None, *, deliver_at: Time, **options: Unpack[DelayedPublishOptions]) -> Timer: ...
    def publish(self, value: V | None, **options: Any) -> Receipt | Timer:
        outcome: Receipt | AsyncTimer = self._thread.call(lambda: self._topic.publish(value, **options))
        return Timer(self._thread, outcome) if isinstance(outcome, AsyncTimer) else outcome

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
        publish = partial(
            self._topic.publish_nowait,
            value,
            key=key,
            headers=headers,
            timestamp=timestamp,
            partition=partition,
            acks=acks,
            priority=priority,
            expires=expires,
        )
        return Pending(self._thread, self._thread.call_sync(publish))

    def publish_many(self, items: Iterable[V | tuple[Key, V] | Message[V]], *, acks: Acks = "quorum") -> Outcomes:
        return self._thread.call(lambda: self._topic.publish_many(items, acks=acks))

    @overload
    def subscribe(
        self,
        *,
        start: StartAt = "latest",
        partitions: Iterable[int] | None = None,
        prefetch_bytes: int = 0,
        read: Read = "committed",
    ) -> Subscription[V]: ...
    @overload
    def subscribe(self, *, group: str, **options: Unpack[GroupOptions]) -> GroupSubscription[V]: ...
    def subscribe(self, *, group: str | None = None, **options: Any) -> Subscription[V] | GroupSubscription[V]:
        if group is None:
            return Subscription(self._thread, self._thread.call_sync(lambda: self._topic.subscribe(**options)))
        members = self._thread.call_sync(lambda: self._topic.subscribe(group=group, **options))
        return GroupSubscription(self._thread, members)

    def queue(self, key: Key, *, group: str, **options: Unpack[QueueOptions]) -> QueueReader[V]:
        reader = self._thread.call_sync(lambda: self._topic.queue(key, group=group, **options))
        return QueueReader(self._thread, reader)

    def get(self, key: str | bytes, *, after: int = -1, wait: Duration | None = None) -> Message[V] | None:
        return self._thread.call(lambda: self._topic.get(key, after=after, wait=wait))

    def receiver(self, *, group: str, **options: Unpack[ReceiverOptions]) -> Receiver[V]:
        return Receiver(self._thread, self._thread.call_sync(lambda: self._topic.receiver(group=group, **options)))

    def replay(
        self,
        start: ReplayFrom = "earliest",
        end: ReplayTo = "latest",
        *,
        partitions: Iterable[int] | None = None,
        read: Read = "committed",
    ) -> Iterator[Message[V]]:
        return replayed(self._thread, self._topic.replay(start, end, partitions=partitions, read=read))

    def run(
        self,
        handler: BlockingHandler[V],
        *,
        group: str,
        concurrency: int = 16,
        stop: threading.Event | None = None,
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics:
        """Like `Corgi.run` of this module, with decoded values."""
        merged = {**options, "group": group, "concurrency": concurrency}
        return self._thread.call(lambda: run_in_threads(self._topic.run, handler, stop, merged))

    def run_batches(
        self,
        handler: BlockingBatchHandler[V],
        *,
        group: str,
        batch: int = 500,
        batch_wait: Duration = "10ms",
        concurrency: int = 4,
        stop: threading.Event | None = None,
        **options: Unpack[BatchOptions],
    ) -> RunStatistics:
        """Like `Corgi.run_batches` of this module, with decoded values."""
        merged = {**options, "group": group, "batch": batch, "batch_wait": batch_wait, "concurrency": concurrency}
        return self._thread.call(lambda: run_in_threads(self._topic.run_batches, handler, stop, merged))

    def result(self, value: V | None, *, key: Key = None, headers: Headers | None = None) -> Message[bytes]:
        return self._topic.result(value, key=key, headers=headers)

    def decoded(self, message: Message[bytes]) -> Message[V]:
        return self._topic.decoded(message)


class Corgi:
    """The synchronous form of `corgi.Corgi`, which documents the methods."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._mq = mq
        self.topics = Topics(thread, mq)
        self.groups = Groups(thread, mq)
        self.queues = Queues(thread, mq)
        self.jobs = Jobs(thread, mq)
        self.timers = Timers(thread, mq)
        self.leases = Leases(thread, mq)
        self.schedules = Schedules(thread, mq)
        self.nodes = Nodes(thread, mq)
        self.users = Users(thread, mq)
        self.tokens = Tokens(thread, mq)

    @overload
    def publish(self, topic: str, value: Value, **options: Unpack[PublishOptions]) -> Receipt: ...
    @overload
    def publish(
        self, topic: str, value: Value, *, delay: Duration, **options: Unpack[DelayedPublishOptions]
    ) -> Timer: ...
    @overload
    def publish(
        self, topic: str, value: Value, *, deliver_at: Time, **options: Unpack[DelayedPublishOptions]
    ) -> Timer: ...
    def publish(self, topic: str, value: Value, **options: Any) -> Receipt | Timer:
        outcome: Receipt | AsyncTimer = self._thread.call(lambda: self._mq.publish(topic, value, **options))
        return Timer(self._thread, outcome) if isinstance(outcome, AsyncTimer) else outcome

    def publish_nowait(
        self,
        topic: str,
        value: Value,
        *,
        key: Key = None,
        headers: Headers | None = None,
        timestamp: Time | None = None,
        partition: int | None = None,
        acks: Acks = "quorum",
        priority: int | None = None,
        expires: Expiry | None = None,
    ) -> Pending:
        """Publish without waiting. Each call costs a thread switch, so use `publish_many` for high volume."""
        pending = self._thread.call_sync(
            lambda: self._mq.publish_nowait(
                topic,
                value,
                key=key,
                headers=headers,
                timestamp=timestamp,
                partition=partition,
                acks=acks,
                priority=priority,
                expires=expires,
            )
        )
        return Pending(self._thread, pending)

    def publish_many(self, topic: str, items: Iterable[Item], *, acks: Acks = "quorum") -> Outcomes:
        """Publish many messages. `items` is iterated in the event loop's thread."""
        return self._thread.call(lambda: self._mq.publish_many(topic, items, acks=acks))

    def atomic(self, name: str = "", *, timeout: Duration = "60s") -> Atomic:
        """Start a transaction: `with mq.atomic() as tx`."""
        return Atomic(self._thread, self._mq.atomic(name, timeout=timeout))

    def flush(self) -> None:
        self._thread.call(self._mq.flush)

    def ready(self) -> None:
        self._thread.call(self._mq.ready)

    @overload
    def subscribe(
        self,
        topic: str,
        *,
        start: StartAt = "latest",
        partitions: Iterable[int] | None = None,
        prefetch_bytes: int = 0,
        read: Read = "committed",
    ) -> Subscription[bytes]: ...
    @overload
    def subscribe(
        self, topic: str | Sequence[str], *, group: str, **options: Unpack[GroupOptions]
    ) -> GroupSubscription[bytes]: ...
    def subscribe(
        self, topic: str | Sequence[str], *, group: str | None = None, **options: Any
    ) -> Subscription[bytes] | GroupSubscription[bytes]:
        name: Any = topic  # a list is refused as an invalid name
        if group is None:
            return Subscription(self._thread, self._thread.call_sync(lambda: self._mq.subscribe(name, **options)))
        members = self._thread.call_sync(lambda: self._mq.subscribe(topic, group=group, **options))
        return GroupSubscription(self._thread, members)

    def queue(self, topic: str, key: str | bytes, *, group: str, **options: Unpack[QueueOptions]) -> QueueReader[bytes]:
        reader = self._thread.call_sync(lambda: self._mq.queue(topic, key, group=group, **options))
        return QueueReader(self._thread, reader)

    def receiver(
        self, topics: str | Iterable[str], *, group: str, **options: Unpack[ReceiverOptions]
    ) -> Receiver[bytes]:
        """Like `corgi.Corgi.receiver`, but wait until it is ready."""
        return Receiver(self._thread, self._thread.call_sync(lambda: self._mq.receiver(topics, group=group, **options)))

    def get(
        self, topic: str, key: str | bytes, *, after: int = -1, wait: Duration | None = None
    ) -> Message[bytes] | None:
        return self._thread.call(lambda: self._mq.get(topic, key, after=after, wait=wait))

    def history(
        self, topic: str, key: str | bytes, *, after: int = -1, limit: int = 1000, wait: Duration | None = None
    ) -> list[Message[bytes]]:
        return self._thread.call(lambda: self._mq.history(topic, key, after=after, limit=limit, wait=wait))

    def run(
        self,
        handler: BlockingHandler[bytes],
        topic: str | Sequence[str],
        *,
        group: str,
        concurrency: int = 16,
        stop: threading.Event | None = None,
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics:
        """Call a plain function for each message, in a pool of threads, until `stop` is set or Ctrl-C is pressed.

        Args:
            handler: A plain function that takes a message.
            topic: A topic or a list of topics.
            group: The consumer group.
            concurrency: The number of threads, at most 512.
            stop: An event that starts a graceful shutdown.
            **options: The options of `corgi.Corgi.run`.

        Returns:
            The totals of the run.

        Raises:
            CorgiError: As for `corgi.Corgi.run`.
            SystemExit: If a handler calls `sys.exit()`. Its message is redelivered.
        """
        merged = {**options, "topic": topic, "group": group, "concurrency": concurrency}
        return self._thread.call(lambda: run_in_threads(self._mq.run, handler, stop, merged))

    def run_batches(
        self,
        handler: BlockingBatchHandler[bytes],
        topic: str | Sequence[str],
        *,
        group: str,
        batch: int = 500,
        batch_wait: Duration = "10ms",
        concurrency: int = 4,
        stop: threading.Event | None = None,
        **options: Unpack[BatchOptions],
    ) -> RunStatistics:
        """Like `run`, but call a plain function with lists of messages, as `corgi.Corgi.run_batches` does."""
        merged = {**options, "group": group, "batch": batch, "batch_wait": batch_wait, "concurrency": concurrency}
        return self._thread.call(lambda: run_in_threads(self._mq.run_batches, handler, stop, merged | {"topic": topic}))

    def replay(
        self,
        topic: str,
        start: ReplayFrom = "earliest",
        end: ReplayTo = "latest",
        *,
        partitions: Iterable[int] | None = None,
        read: Read = "committed",
    ) -> Iterator[Message[bytes]]:
        return replayed(self._thread, self._mq.replay(topic, start, end, partitions=partitions, read=read))

    def replay_batches(
        self,
        topic: str,
        start: ReplayFrom = "earliest",
        end: ReplayTo = "latest",
        *,
        partitions: Iterable[int] | None = None,
        read: Read = "committed",
    ) -> Iterator[list[Message[bytes]]]:
        return replayed(self._thread, self._mq.replay_batches(topic, start, end, partitions=partitions, read=read), 1)

    def events(
        self,
        topic: str | None = None,
        *,
        kinds: Collection[EventKind] = ("failed", "dead"),
        start: EventStart = "latest",
        follow: bool = True,
    ) -> Iterator[tuple[TracePlace, TraceEvent]]:
        found = self._mq.events(topic, kinds=kinds, start=start, follow=follow)
        return replayed(self._thread, found, 1 if follow else 500)

    def trace_page(
        self,
        topic: str,
        *,
        key: str | bytes | None = None,
        header: tuple[str, str | bytes] | None = None,
        since: Duration | datetime = "1h",
        until: Duration | datetime | None = None,
        after: str | None = None,
        limit: int = 20,
    ) -> Page[MessageTrace]:
        return self._thread.call(
            lambda: self._mq.trace_page(
                topic, key=key, header=header, since=since, until=until, after=after, limit=limit
            )
        )

    def search(
        self,
        topic: str,
        *,
        key: str | bytes | None = None,
        header: tuple[str, str | bytes] | None = None,
        text: str | bytes = "",
        since: Duration | datetime | None = None,
        until: Duration | datetime | None = None,
        partition: int | None = None,
        after: str | None = None,
        limit: int = 25,
    ) -> Page[Message[bytes]]:
        search = partial(
            self._mq.search, topic, key=key, header=header, text=text, since=since, until=until, partition=partition,
            after=after, limit=limit,
        )  # fmt: skip
        return self._thread.call(search)

    def dead_letters(self, topic: str, *, group: str) -> DeadLetters:
        return DeadLetters(self._thread, self._mq.dead_letters(topic, group=group))

    def health(self, *, connect_wait: Duration = LINKS_S) -> dict[str, Any]:
        return self._thread.call(lambda: self._mq.health(connect_wait=connect_wait))

    def whoami(self) -> Identity:
        return self._thread.call(self._mq.whoami)

    def mirrors(self) -> list[MirroredTopic]:
        return self._thread.call(self._mq.mirrors)

    def lateness(self, group: str | GroupDescription) -> Lateness:
        return self._thread.call(lambda: self._mq.lateness(group))

    def trace(
        self,
        topic: str,
        *,
        at: tuple[int, int] | None = None,
        key: str | bytes | None = None,
        header: tuple[str, str | bytes] | None = None,
        timer: str | None = None,
        since: Duration | datetime = "1h",
        until: Duration | datetime | None = None,
        limit: int | None = None,
        include_deleted: bool = False,
        include_timers: bool = False,
        most: int = 20,
    ) -> list[MessageTrace]:
        return self._thread.call(
            lambda: self._mq.trace(
                topic, at=at, key=key, header=header, timer=timer, since=since, until=until, limit=limit,
                include_deleted=include_deleted, include_timers=include_timers, most=most,
            )
        )  # fmt: skip

    def prepare(
        self,
        topic: str,
        value: Value,
        *,
        producer: str,
        key: Key = None,
        headers: Headers | None = None,
        timestamp: Time | None = None,
        partition: int | None = None,
        id: str = "",
        check_after: Duration = "60s",
        checks: int = 15,
    ) -> Prepared:
        prepared = self._thread.call(
            lambda: self._mq.prepare(
                topic,
                value,
                producer=producer,
                key=key,
                headers=headers,
                timestamp=timestamp,
                partition=partition,
                id=id,
                check_after=check_after,
                checks=checks,
            )
        )
        return Prepared(self._thread, prepared)

    @contextmanager
    def answer(self, producer: str, decide: Callable[[Check], bool | None]) -> Iterator[None]:
        """Answer checks of prepared messages for the duration of a `with` block. `decide` runs in a thread."""

        async def ask(check: Check) -> bool | None:
            try:
                return await asyncio.to_thread(future_safe(decide), check)
            except ExitRequest as request:
                raise RuntimeError("decide() tried to exit the program") from request.error

        answering = self._mq.answer(producer, ask)
        self._thread.call(answering.__aenter__)
        try:
            yield
        finally:
            self._thread.call(lambda: answering.__aexit__(None, None, None))

    def transactions(self) -> list[OpenTransaction]:
        return self._thread.call(self._mq.transactions)

    def settle(self, prepared: OpenTransaction | Check, *, commit: bool) -> None:
        self._thread.call(lambda: self._mq.settle(prepared, commit=commit))

    def topic(self, name: str, type_: type[V], *, format: Format = "json", codec: Codec[V] | None = None) -> Topic[V]:
        """Like `corgi.Corgi.topic`, but `type_` is required."""
        if codec is not None:
            return Topic(self._thread, self._mq.topic(name, codec=codec))
        return Topic(self._thread, self._mq.topic(name, type_, format=format))

    @property
    def cluster(self) -> str:
        return self._mq.cluster

    @property
    def incarnation(self) -> str:
        return self._mq.incarnation

    @property
    def servers(self) -> str:
        return self._mq.servers

    @property
    def endpoint(self) -> Endpoint:
        return self._mq.endpoint

    @property
    def closed(self) -> bool:
        return self._mq.closed

    @property
    def connection_error(self) -> CorgiError | None:
        return self._mq.connection_error if self.closed else self._thread.call_sync(lambda: self._mq.connection_error)

    def status(self) -> list[StatusReply]:
        return self._thread.call(self._mq.status)

    def raise_level(self, gone: Sequence[int] = ()) -> int:
        return self._thread.call(partial(self._mq.raise_level, gone))

    def close(self) -> None:
        """Wait for pending messages, close all connections and stop the background thread."""
        self.__exit__(None, None, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the client. If the block raised, do not wait, and log the messages that were dropped."""
        if not self._thread.loop.is_closed():
            try:
                self._thread.call(lambda: self._mq.__aexit__(kind, error, trace))
            finally:
                self._thread.close()


def connect(
    servers: str | Sequence[str] | None = SERVERS_NOT_GIVEN,
    *,
    profile: str | PathLike[str] | None = None,
    tls: bool | TLS | None = None,
    user: str | None = None,
    password: str | None = None,
    token: str | None = None,
    compression: Compression = "none",
    publish_timeout: Duration = "30s",
    request_timeout: Duration = "10s",
    connect_timeout: Duration = "10s",
    batch_bytes: int = BATCH_BYTES,
    buffer_bytes: int = BUFFER_BYTES,
    prefetch_bytes: int = PREFETCH_BYTES,
    cluster: str = "",
    name: str = "",
) -> Corgi:
    """Like `corgi.connect`, but return a connected synchronous client. Use it with `with`, or call `close()`."""
    connecting = asynchronous.connect(
        servers,
        profile=profile,
        tls=tls,
        user=user,
        password=password,
        token=token,
        compression=compression,
        publish_timeout=publish_timeout,
        request_timeout=request_timeout,
        connect_timeout=connect_timeout,
        batch_bytes=batch_bytes,
        buffer_bytes=buffer_bytes,
        prefetch_bytes=prefetch_bytes,
        cluster=cluster,
        name=name,
    )
    thread = LoopThread()
    try:
        return Corgi(thread, thread.call(lambda: _awaited(connecting)))
    except BaseException:
        thread.close()
        raise


async def _awaited(connecting: asynchronous.Connecting) -> asynchronous.Corgi:
    return await connecting
