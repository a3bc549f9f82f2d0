"""The consuming methods of ``Corgi``."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import Any, Literal, Unpack, cast, overload

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, Read, StartAt, as_bytes, between, committed, partition_numbers, start_at
from corgi.client.consume.defaults import (
    BATCH,
    BATCH_CONCURRENCY,
    BATCH_WAIT,
    COMMIT_INTERVAL,
    CONCURRENCY,
    MODE,
    ORDER,
    READ,
    REBALANCE_TIMEOUT,
    SEMANTICS,
    SESSION_TIMEOUT,
    SHARING,
)
from corgi.client.consume.idle_runs import IdleRuns
from corgi.client.consume.options import (
    DEFAULT_START,
    BatchOptions,
    GroupOptions,
    HandlerOptions,
    Mode,
    Order,
    QueueOptions,
    ReceiverOptions,
    Retry,
    Semantics,
    Sharing,
    check_prefetch_bytes,
)
from corgi.client.consume.receiver import PREFETCH_DEFAULT, Receiver, start_pump
from corgi.client.consume.retry_policy import ATTEMPTS, BACKOFF, BACKOFF_MAX, SHORT_BACKOFF, SHORT_BACKOFF_MAX
from corgi.client.core.subscriber import Start
from corgi.client.messages import Message
from corgi.client.publish.publishing import Key
from corgi.client.results.api import SubmitApi
from corgi.client.topics.api import Topics
from corgi.client.transport.shell import Shell
lazy from corgi.client.codecs import Codec
lazy from corgi.client.consume.group_subscription import GroupSubscription, group_subscription
lazy from corgi.client.consume.handlers.batches import BatchHandler, BlockingBatchHandler
lazy from corgi.client.consume.handlers.runner import BlockingHandler, Handler, RunStatistics
lazy from corgi.client.consume.lookups import look_up
lazy from corgi.client.consume.queue_reader import QueueReader, read_queue
lazy from corgi.client.consume.received import Received
lazy from corgi.client.consume.replay import ReplayFrom, ReplayTo, replay, replay_pieces
lazy from corgi.client.consume.run import batch_limits, run_handler, run_in_store
lazy from corgi.client.consume.store import LocalStatistics, Store
lazy from corgi.client.consume.subscription import Subscription


class ConsumerApi(SubmitApi):
    """The base class that gives `Corgi` its subscriptions, queue readers, replays and handler runs."""

    def __init__(self, shell: Shell) -> None:
        super().__init__(shell)
        self.topics = Topics(shell)
        self._idle_runs = IdleRuns(shell, self._await_outcomes)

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
        self,
        topic: str | Sequence[str],
        *,
        group: str,
        **options: Unpack[GroupOptions],
    ) -> GroupSubscription[bytes]: ...
    def subscribe(
        self,
        topic: str | Sequence[str],
        *,
        group: str | None = None,
        start: StartAt = DEFAULT_START,
        partitions: Iterable[int] | None = None,
        prefetch_bytes: int = 0,
        read: Read = READ,
        **options: Any,
    ) -> Subscription[bytes] | GroupSubscription[bytes]:
        """Subscribe to a topic. Iterate over the result, or over its `batches()`.

        The messages of a partition arrive in order. The subscription survives the loss of a node, and raises errors
        during iteration.

        With `group`, the topic's partitions are divided among the members of that consumer group, and you settle each
        message with `async with message:`, `ack()`, `retry()` or `reject()`.

        Args:
            topic: The topic. In a consumer group, this can also be a list of topics.
            group: The consumer group, if any.
            start: `"earliest"`, `"latest"`, an offset, an aware datetime or `{partition: offset}`. By default,
                a consumer group starts at the oldest message, and a broadcast or a reader without a group at the end.
                In a consumer group, this applies only to partitions without a committed offset, and those that a
                mapping leaves out start at their oldest message. Without a group, it must name all that are read.
            partitions: The partitions to read, without a consumer group. By default all, including those added later.
            prefetch_bytes: How much to receive ahead of the application. 0 uses the client's setting.
            read: `"uncommitted"` also delivers messages of open and aborted transactions.
            **options: For a consumer group, these options of `run`: `semantics`, `sharing`, `slices`, `instance`,
                `mode`, `attempts`, `backoff`, `backoff_max`, `session_timeout`, `rebalance_timeout` and
                `commit_interval`.

        Returns:
            A `Subscription`, or a `GroupSubscription` if `group` is given.

        Raises:
            CorgiError: `invalid-argument` or `invalid-topic-name`.
        """
        if group is not None:
            if partitions is not None:
                raise CorgiError(
                    "invalid-argument", "partitions cannot be chosen in a consumer group, which assigns them"
                )
            merged = GroupOptions(start=start, prefetch_bytes=prefetch_bytes, read=read)
            merged.update(cast("GroupOptions", options))
            return self.open_group_subscription(topic, group, None, merged)
        if options:
            raise CorgiError(
                "invalid-argument", f"{', '.join(options)}: valid only for a consumer group", hint='group="..."'
            )
        name: Any = topic  # a list is refused as an invalid name
        position = start_at("latest" if start is DEFAULT_START else start)
        return self.open_subscription(name, position, partitions, prefetch_bytes, None, read)

    def queue(self, topic: str, key: str | bytes, *, group: str, **options: Unpack[QueueOptions]) -> QueueReader[bytes]:
        """Read one queue of a topic that was created with `queues=True`: first its backlog, then new messages.

        While the reader is open, no other member of the consumer group receives messages of this queue. A newer
        reader takes the queue over, and this one then raises `consumer-fenced`.

        Args:
            topic: The topic.
            key: The key that identifies the queue.
            group: The consumer group whose progress is used and updated.
            **options: `attempts`, `backoff`, `backoff_max` and `session_timeout`, as for `run`.

        Returns:
            An asynchronous iterator. Settle each message before you request the next one.

        Raises:
            CorgiError: `invalid-argument` or `invalid-topic-name`.
        """
        return self.open_queue(topic, key, group, None, options)

    def receiver(
        self,
        topics: str | Iterable[str],
        *,
        group: str,
        prefetch: int = PREFETCH_DEFAULT,
        attempts: int | None = None,
        backoff: Duration = SHORT_BACKOFF,
        backoff_max: Duration = SHORT_BACKOFF_MAX,
        session_timeout: Duration = SESSION_TIMEOUT,
        deliver_exhausted: bool = False,
        reserve: bool = False,
        on_revoked: Callable[[list[Received[bytes]]], object] | None = None,
    ) -> Receiver[bytes]:
        """Pull messages from topics with queues, and settle them later from any thread.

        A message stays leased for as long as the client is alive, however long it takes to handle.

        Args:
            topics: A topic or a list of topics, each created with `queues=True`.
            group: The consumer group.
            prefetch: The maximum number of unsettled messages, across all topics and partitions. At most 10,000.
            attempts: The total number of attempts before a message is dead-lettered. By default, no limit. `retry()`
                and the death of a consumer that has started the message each count as an attempt.
            backoff: The delay after the first `retry()`. It doubles for each further attempt.
            backoff_max: The upper bound of that delay.
            session_timeout: How long the cluster waits for a heartbeat before it redelivers this receiver's messages.
            deliver_exhausted: Deliver a message whose last attempt ended with the death of its consumer, with
                `exhausted` set, so that you can record the failure before you reject it.
            reserve: A received message is only reserved until you call its `start()`. Use this if messages wait in a
                buffer of your own. By default, receiving a message starts it.
            on_revoked: With `reserve`, called in the client's event loop with received messages that were taken back
                before they started. Drop them from your buffer, without blocking.

        Raises:
            CorgiError: `invalid-argument` or `invalid-topic-name`.
        """
        options = ReceiverOptions(
            prefetch=prefetch, attempts=attempts, backoff=backoff, backoff_max=backoff_max,
            session_timeout=session_timeout, deliver_exhausted=deliver_exhausted, reserve=reserve,
            on_revoked=on_revoked,
        )  # fmt: skip
        return self.open_receiver(topics, group, None, options)

    async def get(
        self, topic: str, key: str | bytes, *, after: int = -1, wait: Duration | None = None
    ) -> Message[bytes] | None:
        """Return the newest message of a key. It reflects every publish that was acknowledged before the call.

        In a compacted topic, it finds the key in any partition. If several hold it, the latest timestamp wins.

        In a handler, it first waits until this client's exactly-once workers have stored their results for the key.
        An exactly-once handler also waits for open transactions with the key. Neither wait has a timeout of its own.

        Args:
            topic: A compacted topic, or a topic with queues.
            key: The key.
            after: Ignore messages up to this offset. With `wait`, this waits for the next change.
            wait: How long to wait if the key has no value.

        Returns:
            The message, or None if the key has none, or if its newest message has no value.

        Raises:
            CorgiError: `unknown-topic`, `invalid-argument` for a topic of another kind, or `ambiguous-key` if the
                partitions do not show which message is the newest.
        """
        return next(iter(await look_up(self._shell, topic, as_bytes(key, "key"), after, 0, wait)), None)

    async def history(
        self, topic: str, key: str | bytes, *, after: int = -1, limit: int = 1000, wait: Duration | None = None
    ) -> list[Message[bytes]]:
        """Return the stored messages of a key, oldest first. The other arguments and the errors are those of `get`.

        Args:
            limit: The maximum number of messages. To continue, pass the last one's offset as `after`.
        """
        limit = between(limit, "limit", 1, 1_000_000)
        return await look_up(self._shell, topic, as_bytes(key, "key"), after, limit, wait)

    def replay(
        self,
        topic: str,
        start: ReplayFrom = "earliest",
        end: ReplayTo = "latest",
        *,
        partitions: Iterable[int] | None = None,
        read: Read = READ,
    ) -> AsyncIterator[Message[bytes]]:
        """Read a range of stored messages once, without a consumer group, one partition after another.

        Args:
            topic: The topic.
            start: The first position: `"earliest"`, `"latest"`, an offset, `{partition: offset}`, or an aware datetime
                that is compared with each message's timestamp. Partitions that a mapping leaves out start at their
                oldest message.
            end: The position to stop before, in the same forms. `"latest"` is the end of the topic at the start.
                Partitions that a mapping leaves out are not read.
            partitions: The partitions to read. By default all.
            read: `"uncommitted"` also delivers messages of open and aborted transactions.

        Returns:
            An asynchronous iterator of messages.

        Raises:
            CorgiError: `unknown-topic` or `offset-out-of-range`, during iteration.
        """
        return replay(self._shell, self.topics, topic, start, end, partitions, committed(read))

    def replay_batches(
        self,
        topic: str,
        start: ReplayFrom = "earliest",
        end: ReplayTo = "latest",
        *,
        partitions: Iterable[int] | None = None,
        read: Read = READ,
    ) -> AsyncIterator[list[Message[bytes]]]:
        """Like `replay`, but faster: yield lists of messages, each from one partition and in order."""
        return replay_pieces(self._shell, self.topics, topic, start, end, partitions, committed(read))

    @overload
    async def run(
        self,
        handler: Handler[bytes],
        topic: str | Sequence[str],
        *,
        group: str,
        concurrency: int = CONCURRENCY,
        threads: Literal[False] = False,
        stop: asyncio.Event | None = None,
        decode: None = None,
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics: ...
    @overload
    async def run[V](
        self,
        handler: Handler[V],
        topic: str | Sequence[str],
        *,
        group: str,
        concurrency: int = CONCURRENCY,
        threads: Literal[False] = False,
        stop: asyncio.Event | None = None,
        decode: Callable[[Message[bytes]], Message[V]],
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics: ...
    @overload
    async def run(
        self,
        handler: BlockingHandler[bytes],
        topic: str | Sequence[str],
        *,
        group: str,
        concurrency: int = CONCURRENCY,
        threads: Literal[True],
        stop: asyncio.Event | None = None,
        decode: None = None,
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics: ...
    @overload
    async def run[V](
        self,
        handler: Handler[V] | BlockingHandler[V],
        topic: str | Sequence[str],
        *,
        group: str,
        concurrency: int = CONCURRENCY,
        threads: bool,
        stop: asyncio.Event | None = None,
        decode: Callable[[Message[bytes]], Message[V]],
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics: ...
    async def run(
        self,
        handler: Handler[Any] | BlockingHandler[Any],
        topic: str | Sequence[str],
        *,
        group: str,
        concurrency: int = CONCURRENCY,
        threads: bool = False,
        order: Order = ORDER,
        semantics: Semantics = SEMANTICS,
        sharing: Sharing = SHARING,
        slices: int = 0,
        start: StartAt = DEFAULT_START,
        instance: str = "",
        mode: Mode = MODE,
        attempts: int = ATTEMPTS,
        backoff: Duration = BACKOFF,
        backoff_max: Duration = BACKOFF_MAX,
        retry: Retry | None = None,
        handler_timeout: Duration | None = None,
        session_timeout: Duration = SESSION_TIMEOUT,
        rebalance_timeout: Duration = REBALANCE_TIMEOUT,
        commit_interval: Duration = COMMIT_INTERVAL,
        prefetch_bytes: int = 0,
        read: Read = READ,
        wait_for_topic: bool = False,
        retry_missing_outputs: bool = False,
        until_idle: bool = False,
        results: bool | Codec[Any] | None = None,
        stop: asyncio.Event | None = None,
        decode: Callable[[Message[bytes]], Message[Any]] | None = None,
    ) -> RunStatistics:
        """Call `handler(message)` for each message as a member of a consumer group, until stopped or cancelled.

        A message is acknowledged when its handler returns. If the handler raises, the message is retried with
        backoff, and after the last attempt it is moved to the dead-letter topic `TOPIC.dead.GROUP`.

        **Everyday options.**

        Args:
            handler: A coroutine function or a plain function. A plain function runs on the event loop and blocks it,
                unless `threads` is set.
            topic: A topic or a list of topics, which all have queues or have none. A pattern such as `"orders.*"`
                stands for all topics with that prefix, also later ones, each from its first message.
            group: The consumer group.
            concurrency: The maximum number of handlers that run at once.
            threads: Call a plain function in a pool of `concurrency` threads, at most 512.
            results: Store the handler's return value as the result of a submitted job, and publish the callbacks of
                batches. A result is bytes, text or None, or what a given codec encodes, of at most 512 KiB. By
                default, a worker does so for the topics whose `results_group` is its consumer group.
            attempts: The total number of attempts per message. The defaults outlast an outage of about a day.
            backoff: The delay before the second attempt. It doubles for each further attempt.
            backoff_max: The upper bound of that delay.
            handler_timeout: The time limit of each attempt. `message.extend()` restarts it.
            semantics: `"at_least_once"`; `"at_most_once"`, which acknowledges before the handler starts; or
                `"exactly_once"`, which stores the handler's results atomically with the acknowledgement. The handler
                returns results as `corgi.Message` or `(topic, value[, key])`, or takes a second argument `tx` and
                calls `tx.publish`. With the other semantics, returning such a result ends the run.
            start: Where a new consumer group starts, as for `subscribe`. By default, at the oldest message. A
                broadcast on a plain topic starts at the end, except with `wait_for_topic` or `until_idle`.
            wait_for_topic: Wait until the topics exist, instead of raising `unknown-topic`.
            until_idle: End once the consumer group has nothing left in these topics, for tests and batch work. Such
                runs of one client end together. They do not wait for delayed messages. If only backoffs have remained
                for 13 s, the run raises `retries-pending`. If it states `attempts` or a backoff, it waits instead, and
                the default backoff is 100 ms to 30 s. So does a client of an embedded broker, with 8 attempts.
            stop: An event that starts a graceful shutdown.

        **Only for plain topics.** Topics with queues refuse an `order` other than `"key"` and `retry="topic"`, and
        ignore the rest.

        Keyword Args:
            order: `"key"` handles one message per key at a time, in order. `"partition"` does so per partition, and
                `"none"` keeps no order.
            retry: `"place"` holds back later messages of the same key during the backoff. `"topic"`, the default with
                `order="none"`, moves the message to `TOPIC.retry.GROUP`.
            sharing: `"key"` lets several members work on one partition, each on some slices of its keys.
            slices: The number of slices per partition with `sharing="key"`. 0 means 16.
            commit_interval: The longest time between an acknowledgement and its commit.
            read: `"uncommitted"` also delivers messages of open and aborted transactions.

        **Tuning and special cases.**

        Keyword Args:
            session_timeout: How long the cluster waits for a heartbeat before it reassigns this member's messages.
            rebalance_timeout: How long running handlers may continue after `stop` is set or their partition moves.
            prefetch_bytes: How much to receive ahead of the handlers. 0 uses the client's setting.
            mode: `"broadcast"` delivers every message to each `instance`.
            instance: A name that outlives the process. A new member with the same name takes over its partitions at
                once.
            retry_missing_outputs: An exactly-once result for a topic or partition that does not exist fails its
                attempt. By default it ends the run, so that a missing topic does not make every message a dead letter.
            decode: A function that turns a stored message into the one that the handler receives.

        Returns:
            The totals of the run, after a graceful shutdown.

        Raises:
            CorgiError: `invalid-argument`, `unknown-topic`, `consumer-fenced` if another member has taken over the
                `instance`, `closed`, or the reason why the cluster refuses valid results, such as `permission-denied`.
        """
        return await run_handler(
            self._shell,
            handler,
            topic,
            group=group,
            concurrency=concurrency,
            threads=threads,
            order=order,
            semantics=semantics,
            sharing=sharing,
            slices=slices,
            start=start,
            instance=instance,
            mode=mode,
            attempts=attempts,
            backoff=backoff,
            backoff_max=backoff_max,
            retry=retry,
            handler_timeout=handler_timeout,
            session_timeout=session_timeout,
            rebalance_timeout=rebalance_timeout,
            commit_interval=commit_interval,
            prefetch_bytes=prefetch_bytes,
            read=read,
            wait_for_topic=wait_for_topic,
            retry_missing_outputs=retry_missing_outputs,
            idle_runs=self._idle_runs_if(until_idle),
            results=results,
            stop=stop,
            decode=decode,
        )

    @overload
    async def run_batches(
        self,
        handler: BatchHandler[bytes],
        topic: str | Sequence[str],
        *,
        group: str,
        batch: int = BATCH,
        batch_wait: Duration = BATCH_WAIT,
        several_per_key: bool = False,
        concurrency: int = BATCH_CONCURRENCY,
        threads: Literal[False] = False,
        stop: asyncio.Event | None = None,
        decode: None = None,
        **options: Unpack[BatchOptions],
    ) -> RunStatistics: ...
    @overload
    async def run_batches(
        self,
        handler: BlockingBatchHandler[bytes],
        topic: str | Sequence[str],
        *,
        group: str,
        batch: int = BATCH,
        batch_wait: Duration = BATCH_WAIT,
        several_per_key: bool = False,
        concurrency: int = BATCH_CONCURRENCY,
        threads: Literal[True],
        stop: asyncio.Event | None = None,
        decode: None = None,
        **options: Unpack[BatchOptions],
    ) -> RunStatistics: ...
    @overload
    async def run_batches[V](
        self,
        handler: BatchHandler[V] | BlockingBatchHandler[V],
        topic: str | Sequence[str],
        *,
        group: str,
        batch: int = BATCH,
        batch_wait: Duration = BATCH_WAIT,
        several_per_key: bool = False,
        concurrency: int = BATCH_CONCURRENCY,
        threads: bool = False,
        stop: asyncio.Event | None = None,
        decode: Callable[[Message[bytes]], Message[V]],
        **options: Unpack[BatchOptions],
    ) -> RunStatistics: ...
    async def run_batches(
        self,
        handler: BatchHandler[Any] | BlockingBatchHandler[Any],
        topic: str | Sequence[str],
        *,
        group: str,
        batch: int = BATCH,
        batch_wait: Duration = BATCH_WAIT,
        several_per_key: bool = False,
        concurrency: int = BATCH_CONCURRENCY,
        threads: bool = False,
        stop: asyncio.Event | None = None,
        decode: Callable[[Message[bytes]], Message[Any]] | None = None,
        **options: Unpack[BatchOptions],
    ) -> RunStatistics:
        """Like `run`, but call `handler(messages)` with lists of messages, each of which is settled individually.

        When the handler ends, a message on which it has called `ack()`, `retry()` or `reject()` is settled that way.
        The others are acknowledged if it returns, and fail if it raises. By default, a list has one message of each
        key, or of each partition with `order="partition"`.

        Args:
            handler: A coroutine function or a plain function that takes a list of messages.
            batch: The maximum number of messages in a list, at most 10,000.
            batch_wait: How long a message may wait for its list to fill, at most one minute. 0 does not wait.
            several_per_key: Whether a list can have several messages of a key, in order. Those that follow a retried
                or postponed one are delivered again, and lose no attempt. A rejection affects no other message.
            concurrency: The maximum number of lists that are handled at once.
            **options: The options of `run`, except `semantics` and `results`. `handler_timeout` limits the call for a
                whole list.

        Returns:
            The totals of the run, in messages, after a graceful shutdown.

        Raises:
            CorgiError: As for `run`.
        """
        limits = batch_limits(batch, batch_wait, several_per_key, options)
        idle_runs = self._idle_runs_if(options.pop("until_idle", False))
        others: dict[str, Any] = dict(options)
        return await run_handler(
            self._shell, handler, topic, group=group, batches=limits,
            concurrency=concurrency, threads=threads, stop=stop, decode=decode, idle_runs=idle_runs, **others,
        )  # fmt: skip

    def _idle_runs_if(self, until_idle: object) -> IdleRuns | None:
        if not isinstance(until_idle, bool):
            raise CorgiError("invalid-argument", f"until_idle must be True or False, not {until_idle!r}")
        return self._idle_runs if until_idle else None

    async def run_in(
        self,
        store: Store,
        topic: str | Sequence[str],
        *,
        group: str,
        batch: int = BATCH,
        start: StartAt = "earliest",
        instance: str = "",
        attempts: int = ATTEMPTS,
        backoff: Duration = BACKOFF,
        backoff_max: Duration = BACKOFF_MAX,
        handler_timeout: Duration | None = None,
        session_timeout: Duration = SESSION_TIMEOUT,
        rebalance_timeout: Duration = REBALANCE_TIMEOUT,
        commit_interval: Duration = COMMIT_INTERVAL,
        prefetch_bytes: int = 0,
        stop: asyncio.Event | None = None,
    ) -> LocalStatistics:
        """Handle batches of messages in transactions of your own database, which also stores the offsets.

        With SQLAlchemy, use `corgi.contrib.sqlalchemy.Database.run` instead. The arguments that are not listed here
        are those of `run`.

        Args:
            store: An implementation of `corgi.integration.Store`.
            batch: The maximum number of messages in one transaction.

        Returns:
            The totals of the run, after a graceful shutdown.

        Raises:
            CorgiError: As for `run`. Permanent errors of the store are raised unchanged.
        """
        return await run_in_store(
            self._shell, store, topic, group=group, batch=batch, start=start, instance=instance,
            attempts=attempts, backoff=backoff, backoff_max=backoff_max, session_timeout=session_timeout,
            rebalance_timeout=rebalance_timeout, commit_interval=commit_interval, prefetch_bytes=prefetch_bytes,
            handler_timeout=handler_timeout, stop=stop,
        )  # fmt: skip

    def open_queue[V](
        self,
        topic: str,
        key: Key,
        group: str,
        decode: Callable[[Message[bytes]], Message[V]] | None,
        options: QueueOptions,
    ) -> QueueReader[V]:
        """Implement `queue` with an optional decoder. Internal, for typed topics."""
        return read_queue(self._shell, topic, key, group, decode, **options)

    def open_receiver[V](
        self,
        topics: str | Iterable[str],
        group: str,
        decode: Callable[[Message[bytes]], Message[V]] | None,
        options: ReceiverOptions,
    ) -> Receiver[V]:
        """Implement `receiver` with an optional decoder. Internal, for typed topics."""
        return Receiver(start_pump(self._shell, topics, group, decode, **options))

    def open_subscription[V](
        self,
        topic: str,
        start: Start | dict[int, Start],
        partitions: Iterable[int] | None,
        prefetch_bytes: int,
        decode: Callable[[Message[bytes]], Message[V]] | None,
        read: Read,
    ) -> Subscription[V]:
        """Implement `subscribe` with an optional decoder. Internal, for typed topics."""
        numbers = None if partitions is None else partition_numbers(partitions)
        if isinstance(start, dict) and numbers is not None and start.keys() - numbers:
            raise CorgiError("invalid-argument", f"start names a partition that is not in partitions={list(numbers)}")
        only_committed = committed(read)
        return Subscription(
            self._shell, topic, start, numbers, check_prefetch_bytes(prefetch_bytes), decode, committed=only_committed
        )

    def open_group_subscription[V](
        self,
        topic: str | Sequence[str],
        group: str,
        decode: Callable[[Message[bytes]], Message[V]] | None,
        options: GroupOptions,
    ) -> GroupSubscription[V]:
        """Implement `subscribe` in a consumer group, with an optional decoder. Internal, for typed topics."""
        return group_subscription(self._shell, topic, group, decode, **options)
