"""The synchronous API: the same names and arguments as the asynchronous one, over an event loop in a thread.

    with corgi.connect_sync("host:port") as mq:
        receipt = mq.publish("orders", b"...", key="o-1")
        for message in mq.subscribe("orders", start="earliest"):
            ...

Any thread may call the methods. After a fork the child must connect again, because it does not inherit the
loop's thread: every method of an inherited client raises `closed`. In a prefork server, connect in the worker.
"""

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from os import PathLike
from types import TracebackType
from typing import Any, Self, Unpack, overload

from corgi.base.errors import CorgiError
from corgi.client import corgi as asynchronous
from corgi.client.arguments import Compression, Duration, Headers, Read, StartAt, Time
from corgi.client.blocking import limits
from corgi.client.blocking.calls import CallAbandonedError
from corgi.client.blocking.consuming import GroupSubscription, QueueReader, Subscription
from corgi.client.blocking.direct_calls import DirectCalls
from corgi.client.blocking.generated.corgi import CorgiForwarders
from corgi.client.blocking.generated.dead_letters import DeadLetters
from corgi.client.blocking.generated.groups import Groups
from corgi.client.blocking.generated.job_batch import JobBatch
from corgi.client.blocking.generated.jobs import Jobs
from corgi.client.blocking.generated.leases import Leases
from corgi.client.blocking.generated.nodes import Nodes
from corgi.client.blocking.generated.queues import Queues
from corgi.client.blocking.generated.schedules import Schedules
from corgi.client.blocking.generated.submitted_job import SubmittedJob
from corgi.client.blocking.generated.tokens import Tokens
from corgi.client.blocking.generated.topic import TopicForwarders
from corgi.client.blocking.generated.topics import Topics
from corgi.client.blocking.generated.users import Users
from corgi.client.blocking.job_topic import JobTopic
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.blocking.publishing import Atomic, Pending, Prepared
from corgi.client.blocking.receiver import Receiver
from corgi.client.blocking.run import run_in_threads
from corgi.client.blocking.views import Timer, Timers
from corgi.client.codecs import Codec, Format
from corgi.client.consume.defaults import BATCH, BATCH_CONCURRENCY, BATCH_WAIT, READ, THREAD_CONCURRENCY
from corgi.client.consume.delivered import BlockingDelivered
from corgi.client.consume.handlers.batches import BlockingBatchHandler
from corgi.client.consume.handlers.runner import BlockingHandler, RunStatistics
from corgi.client.consume.handlers.threads import ExitRequest, future_safe
from corgi.client.consume.options import BatchOptions, GroupOptions, HandlerOptions
from corgi.client.core.options import BATCH_BYTES, BUFFER_BYTES, PREFETCH_BYTES
from corgi.client.messages import Message, Receipt
from corgi.client.publish.prepared import Check
from corgi.client.publish.publishing import DelayedPublishOptions, Key, PublishOptions, Value
from corgi.client.publish.timers import Timer as AsyncTimer
from corgi.client.results.options import SubmitOptions
from corgi.client.trace.events import EventKind
from corgi.client.trace.model import TraceEvent, TracePlace
from corgi.client.trace.records import EventStart
from corgi.client.transport.addresses import SERVERS_NOT_GIVEN
from corgi.client.transport.endpoint import TLS
from corgi.client.transport.token_sources import TokenSource
from corgi.client.typed import Topic as AsyncTopic

__all__ = [
    "Atomic", "Corgi", "DeadLetters", "Delivered", "GroupSubscription", "Groups", "JobBatch", "JobTopic", "Jobs",
    "Leases", "Nodes", "Pending", "Prepared", "QueueReader", "Queues", "Receiver", "Schedules", "SubmittedJob",
    "Subscription", "Timer", "Timers", "Tokens", "Topic", "Topics", "Users", "connect",
]  # fmt: skip

Delivered = BlockingDelivered  # the type of the messages that handlers receive


class Topic[V](TopicForwarders[V]):
    """The synchronous form of `corgi.Topic`."""

    def __init__(self, thread: LoopThread, topic: AsyncTopic[V]) -> None:
        super().__init__(thread, topic)
        self.name = topic.name

    @overload
    def publish(self, value: V | None, **options: Unpack[PublishOptions]) -> Receipt: ...
    @overload
    def publish(self, value: V | None, *, delay: Duration, **options: Unpack[DelayedPublishOptions]) -> Timer: ...
    @overload
    def publish(self, value: V | None, *, deliver_at: Time, **options: Unpack[DelayedPublishOptions]) -> Timer: ...
    def publish(self, value: V | None, **options: Any) -> Receipt | Timer:
        """Like `corgi.Topic.publish`."""
        limit = limits.one_publish(options.get("timeout"))
        outcome: Receipt | AsyncTimer = self._thread.call(lambda: self._topic.publish(value, **options), limit)
        return Timer(self._thread, outcome) if isinstance(outcome, AsyncTimer) else outcome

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
    def subscribe(self, *, group: str | None = None, **options: Any) -> Subscription[V] | GroupSubscription[V]:
        if group is None:
            return Subscription(self._thread, self._thread.call_sync(lambda: self._topic.subscribe(**options)))
        members = self._thread.call_sync(lambda: self._topic.subscribe(group=group, **options))
        return GroupSubscription(self._thread, members)

    def run(
        self,
        handler: BlockingHandler[V],
        *,
        group: str,
        concurrency: int = THREAD_CONCURRENCY,
        stop: threading.Event | None = None,
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics:
        """Like `Corgi.run` of this module, with decoded values."""
        merged = {**options, "group": group, "concurrency": concurrency}
        return self._thread.call(lambda: run_in_threads(self._topic.run, handler, stop, merged), limits.UNLIMITED)

    def run_batches(
        self,
        handler: BlockingBatchHandler[V],
        *,
        group: str,
        batch: int = BATCH,
        batch_wait: Duration = BATCH_WAIT,
        several_per_key: bool = False,
        concurrency: int = BATCH_CONCURRENCY,
        stop: threading.Event | None = None,
        **options: Unpack[BatchOptions],
    ) -> RunStatistics:
        """Like `Corgi.run_batches` of this module, with decoded values."""
        batching = {"batch": batch, "batch_wait": batch_wait, "several_per_key": several_per_key}
        merged = {**options, **batching, "group": group, "concurrency": concurrency}
        return self._thread.call(
            lambda: run_in_threads(self._topic.run_batches, handler, stop, merged), limits.UNLIMITED
        )

    def result(self, value: V | None, *, key: Key = None, headers: Headers | None = None) -> Message[bytes]:
        return self._topic.result(value, key=key, headers=headers)

    def decoded(self, message: Message[bytes]) -> Message[V]:
        return self._topic.decoded(message)


class Corgi(CorgiForwarders):
    """The synchronous form of `corgi.Corgi`.

    Most calls cost a thread switch, so use `publish_many` for high volume. Arguments that are iterated or called, such
    as its `items` and the `select` of dead letters, run in the event loop's thread and must not block. `receiver`
    waits until the receiver is ready.
    """

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        super().__init__(thread, mq)
        thread.calls.options = asynchronous.options_of(mq)
        self._direct = DirectCalls(thread, mq)
        self.topics = Topics(thread, mq.topics)
        self.groups = Groups(thread, mq.groups)
        self.queues = Queues(thread, mq.queues)
        self.jobs = Jobs(thread, mq.jobs)
        self.timers = Timers(thread, mq.timers)
        self.leases = Leases(thread, mq.leases)
        self.schedules = Schedules(thread, mq.schedules)
        self.nodes = Nodes(thread, mq.nodes)
        self.users = Users(thread, mq.users)
        self.tokens = Tokens(thread, mq.tokens)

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
        """Like `corgi.Corgi.publish`."""
        outcome: Receipt | AsyncTimer = self._direct.publish(topic, value, options)
        return Timer(self._thread, outcome) if isinstance(outcome, AsyncTimer) else outcome

    def submit(self, topic: str, value: Value, **options: Unpack[SubmitOptions]) -> SubmittedJob[bytes]:
        """Like `corgi.Corgi.submit`."""
        return SubmittedJob(self._thread, self._direct.submit(topic, value, options))

    def atomic(self, name: str = "", *, timeout: Duration = "60s") -> Atomic:
        """Start a transaction: `with mq.atomic() as tx`."""
        return Atomic(self._thread, self._mq.atomic(name, timeout=timeout), timeout)

    @overload
    def subscribe(
        self,
        topic: str,
        *,
        start: StartAt = "latest",
        partitions: Iterable[int] | None = None,
        prefetch_bytes: int = 0,
        read: Read = READ,
    ) -> Subscription[bytes]: ...
    @overload
    def subscribe(
        self, topic: str | Sequence[str], *, group: str, **options: Unpack[GroupOptions]
    ) -> GroupSubscription[bytes]: ...
    def subscribe(
        self, topic: str | Sequence[str], *, group: str | None = None, **options: Any
    ) -> Subscription[bytes] | GroupSubscription[bytes]:
        """Like `corgi.Corgi.subscribe`."""
        name: Any = topic  # a list is refused as an invalid name
        if group is None:
            return Subscription(self._thread, self._thread.call_sync(lambda: self._mq.subscribe(name, **options)))
        members = self._thread.call_sync(lambda: self._mq.subscribe(topic, group=group, **options))
        return GroupSubscription(self._thread, members)

    def run(
        self,
        handler: BlockingHandler[bytes],
        topic: str | Sequence[str],
        *,
        group: str,
        concurrency: int = THREAD_CONCURRENCY,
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
        return self._thread.call(lambda: run_in_threads(self._mq.run, handler, stop, merged), limits.UNLIMITED)

    def run_batches(
        self,
        handler: BlockingBatchHandler[bytes],
        topic: str | Sequence[str],
        *,
        group: str,
        batch: int = BATCH,
        batch_wait: Duration = BATCH_WAIT,
        several_per_key: bool = False,
        concurrency: int = BATCH_CONCURRENCY,
        stop: threading.Event | None = None,
        **options: Unpack[BatchOptions],
    ) -> RunStatistics:
        """Like `run`, but call a plain function with lists of messages, as `corgi.Corgi.run_batches` does."""
        batching = {"batch": batch, "batch_wait": batch_wait, "several_per_key": several_per_key}
        merged = {**options, **batching, "topic": topic, "group": group, "concurrency": concurrency}
        return self._thread.call(lambda: run_in_threads(self._mq.run_batches, handler, stop, merged), limits.UNLIMITED)

    def events(
        self,
        topic: str | None = None,
        *,
        kinds: Collection[EventKind] = ("failed", "dead"),
        start: EventStart = "latest",
        follow: bool = True,
    ) -> Iterator[tuple[TracePlace, TraceEvent]]:
        """Like `corgi.Corgi.events`."""
        events = self._mq.events(topic, kinds=kinds, start=start, follow=follow)
        if follow:
            return self._thread.iterate(events, 1, limits.UNLIMITED)
        return self._thread.iterate(events, 500)

    def dead_letters(self, topic: str, *, group: str) -> DeadLetters:
        """Like `corgi.Corgi.dead_letters`."""
        return DeadLetters(self._thread, self._mq.dead_letters(topic, group=group))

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
            self._thread.call(lambda: answering.__aexit__(None, None, None), limits.CLOSING)

    def topic[V](
        self, name: str, type_: type[V], *, format: Format = "json", codec: Codec[V] | None = None
    ) -> Topic[V]:
        """Like `corgi.Corgi.topic`, but `type_` is required."""
        if codec is not None:
            return Topic(self._thread, self._mq.topic(name, codec=codec))
        return Topic(self._thread, self._mq.topic(name, type_, format=format))

    @property
    def connection_error(self) -> CorgiError | None:
        return self._mq.connection_error if self.closed else self._thread.call_sync(lambda: self._mq.connection_error)

    def close(self) -> None:
        """Wait for pending messages, close all connections and stop the background thread.

        Raises:
            CorgiError: As `flush` does, once the client is closed. While another exception is being handled, as in
                a `finally` block, that exception gets a note instead.
        """
        self._end(partial(self._mq._close, sys.exception()))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the client. If the block raised, wait at most 2 s for published messages, and report the rest."""
        self._end(partial(self._mq.__aexit__, kind, error, trace))

    def _end(self, close_client: Callable[[], Awaitable[None]]) -> None:
        async def close() -> None:
            try:
                await close_client()
            finally:
                self._thread.stop()  # also if the caller has given up

        if self._thread.loop.is_closed():
            return
        self._thread.calls.check_process()
        self._thread.calls.check_thread()  # a refused call leaves the client open
        try:
            self._thread.call(close, limits.FLUSH_AND_CLOSE)
        except CallAbandonedError:
            raise
        except BaseException:
            self._thread.close()
            raise
        self._thread.close()


def connect(
    servers: str | Sequence[str] | None = SERVERS_NOT_GIVEN,
    *,
    profile: str | PathLike[str] | None = None,
    tls: bool | TLS | None = None,
    user: str | None = None,
    password: str | None = None,
    token: str | TokenSource | None = None,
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
    thread.calls.options = asynchronous.options_of(connecting)
    try:
        return Corgi(thread, thread.call(lambda: _awaited(connecting), limits.CONNECTING))
    except CallAbandonedError:  # the thread is stuck, and the caller's time is over
        thread.stop()
        raise
    except BaseException:
        thread.close()
        raise


async def _awaited(connecting: asynchronous.Connecting) -> asynchronous.Corgi:
    return await connecting
