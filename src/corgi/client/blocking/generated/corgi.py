"""Generated from ``corgi.client.corgi``. Do not edit; run ``make docs ARGS=--write``."""

from collections.abc import AsyncIterable, Callable, Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any, Unpack

from corgi.client.admin.groups import GroupDescription
from corgi.client.admin.health import LINKS_S
from corgi.client.admin.lateness import Lateness
from corgi.client.admin.mirrors import MirroredTopic
from corgi.client.admin.users import Identity
from corgi.client.arguments import Acks, Duration, Headers, Read, Time
from corgi.client.blocking import limits
from corgi.client.blocking.consuming import QueueReader
from corgi.client.blocking.generated.job_batch import JobBatch
from corgi.client.blocking.generated.submitted_job import SubmittedJob
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.blocking.publishing import Pending, Prepared
from corgi.client.blocking.receiver import Receiver
from corgi.client.consume.defaults import READ, SESSION_TIMEOUT
from corgi.client.consume.options import QueueOptions
from corgi.client.consume.received import Received
from corgi.client.consume.receiver import PREFETCH_DEFAULT
from corgi.client.consume.replay import ReplayFrom, ReplayTo
from corgi.client.consume.retry_policy import SHORT_BACKOFF, SHORT_BACKOFF_MAX
from corgi.client.corgi import Corgi as AsyncCorgi
from corgi.client.messages import Message
from corgi.client.pages import Page
from corgi.client.publish.job_options import Expiry
from corgi.client.publish.prepared import Check, OpenTransaction
from corgi.client.publish.publishing import Item, Key, Value
from corgi.client.publish.receipts import Outcomes
from corgi.client.results.options import RequestOptions
from corgi.client.trace.model import MessageTrace
from corgi.client.transport.endpoint import Endpoint
from corgi.wire.messages import StatusReply


class CorgiForwarders:
    """The generated part of the synchronous `Corgi`."""

    def __init__(self, thread: LoopThread, mq: AsyncCorgi) -> None:
        self._thread = thread
        self._mq = mq

    def whoami(self) -> Identity:
        """Return this client's user, how it has logged in, and its permissions."""
        return self._thread.call(self._mq.whoami)

    def mirrors(self) -> list[MirroredTopic]:
        """Return the topics that `corgi mirror` has selected for this cluster, with their state and lag, by name."""
        return self._thread.call(self._mq.mirrors)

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
        limit: int = 20,
        include_deleted: bool = False,
        include_timers: bool = False,
    ) -> list[MessageTrace]:
        """Return the traces of messages: their producer, and their outcome in each consumer group.

        A trace contains only recorded events. If older history was deleted, it has an `unknown` event.

        Args:
            topic: The topic of the messages, or the ID of a submitted job, whose message may have been deleted.
            at: The partition and offset of one message. The search arguments are ignored.
            key: Only messages with this key.
            header: A header name, and text that its value must contain.
            timer: The ID of one delayed message. The search arguments are ignored.
            since: The start of the search, as a time or as a duration before now.
            until: The end of the search (exclusive), in the same form.
            limit: How many of the newest matches to return, at most 1,000.
            include_deleted: With `at`, return the trace even if the message is no longer stored.
            include_timers: Also return up to `limit` pending and cancelled delayed messages that match and were
                scheduled in the time range. They come last, and have the offset -1.

        Returns:
            The traces, oldest message first. The list is empty if nothing matches.

        Raises:
            CorgiError: `unknown-topic`; `offset-out-of-range` if there is no message at `at`; `unknown-job`.
        """
        return self._thread.call(
            lambda: self._mq.trace(
                topic,
                at=at,
                key=key,
                header=header,
                timer=timer,
                since=since,
                until=until,
                limit=limit,
                include_deleted=include_deleted,
                include_timers=include_timers,
            )
        )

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
        """Return a page of the traces that `trace` finds with the same arguments, newest message first.

        Pass the page's `next` as `after` for older ones.
        """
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
        """Search a topic's committed messages, newest first. It affects no consumer.

        A call works for a limited time, so a page can be short or empty although its `next` leads to more. The
        partitions are merged by timestamp, 32 at a time.

        Args:
            topic: The topic.
            key: Only messages with this key.
            header: A header name, and text that its value must contain.
            text: Text that the value must contain, ignoring ASCII case. Only this filter runs in the client.
            since: The start of the search, as a time or as a duration before now.
            until: The end of the search (exclusive), in the same form.
            partition: Only this partition.
            after: The `next` of the previous page of the same search.
            limit: The maximum number of messages, up to 1,000.

        Raises:
            CorgiError: `unknown-topic` or `unknown-partition`.
        """
        return self._thread.call(
            lambda: self._mq.search(
                topic,
                key=key,
                header=header,
                text=text,
                since=since,
                until=until,
                partition=partition,
                after=after,
                limit=limit,
            )
        )

    def lateness(self, group: str | GroupDescription) -> Lateness:
        """Estimate a consumer group's lag in time, and when it will have caught up.

        Args:
            group: The group's name, or its description from `groups.describe`.

        Raises:
            CorgiError: `unknown-group`.
        """
        return self._thread.call(lambda: self._mq.lateness(group))

    @property
    def cluster(self) -> str:
        """The cluster's id, as 32 hexadecimal digits."""
        return self._mq.cluster

    @property
    def incarnation(self) -> str:
        """The id of the cluster's history. It changes when the cluster is founded again, restored or recovered.

        It is empty for a history that began before release 0.4.0.
        """
        return self._mq.incarnation

    @property
    def servers(self) -> str:
        """The addresses that this client was given, in the form that `connect` accepts."""
        return self._mq.servers

    @property
    def endpoint(self) -> Endpoint:
        """The addresses, TLS settings and credentials of this client. Its `url()` opens an equivalent connection."""
        return self._mq.endpoint

    @property
    def closed(self) -> bool:
        """Whether the client was closed, or has given up, as after a refused login. Every call then fails."""
        return self._mq.closed

    def status(self) -> list[StatusReply]:
        """Return the status of each connected node, ordered by node id. Nodes that time out are omitted."""
        return self._thread.call(self._mq.status)

    def health(self, *, connect_wait: Duration = LINKS_S) -> dict[str, Any]:
        """Return the cluster's health report. It needs no majority.

        Args:
            connect_wait: How long to wait for connections to all nodes. Any other node is reported as unreachable.

        Returns:
            The document of `corgi status --output json`. `healthy` is whether there are no problems, and `findings`
            lists the problems and warnings, each with a stable `code`, a `severity` and a `text`.
        """
        return self._thread.call(lambda: self._mq.health(connect_wait=connect_wait))

    def raise_level(self, gone: Sequence[int] = ()) -> int:
        """Raise the cluster to the newest feature level that all its nodes support.

        Args:
            gone: Ids of nodes that will never return, and so need not support it.

        Returns:
            The feature level.

        Raises:
            CorgiError: `unsupported-version` if another node runs an older release or is unreachable.
        """
        return self._thread.call(lambda: self._mq.raise_level(gone))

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
            An iterator. Settle each message before you request the next one.

        Raises:
            CorgiError: `invalid-argument` or `invalid-topic-name`.
        """
        return QueueReader(
            self._thread, self._thread.call_sync(lambda: self._mq.queue(topic, key, group=group, **options))
        )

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
        return Receiver(
            self._thread,
            self._thread.call_sync(
                lambda: self._mq.receiver(
                    topics,
                    group=group,
                    prefetch=prefetch,
                    attempts=attempts,
                    backoff=backoff,
                    backoff_max=backoff_max,
                    session_timeout=session_timeout,
                    deliver_exhausted=deliver_exhausted,
                    reserve=reserve,
                    on_revoked=on_revoked,
                )
            ),
        )

    def get(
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
        return self._thread.call(lambda: self._mq.get(topic, key, after=after, wait=wait), limits.long_poll(wait))

    def history(
        self, topic: str, key: str | bytes, *, after: int = -1, limit: int = 1000, wait: Duration | None = None
    ) -> list[Message[bytes]]:
        """Return the stored messages of a key, oldest first. The other arguments and the errors are those of `get`.

        Args:
            limit: The maximum number of messages. To continue, pass the last one's offset as `after`.
        """
        return self._thread.call(
            lambda: self._mq.history(topic, key, after=after, limit=limit, wait=wait), limits.long_poll(wait)
        )

    def replay(
        self,
        topic: str,
        start: ReplayFrom = "earliest",
        end: ReplayTo = "latest",
        *,
        partitions: Iterable[int] | None = None,
        read: Read = READ,
    ) -> Iterator[Message[bytes]]:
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
            An iterator of messages.

        Raises:
            CorgiError: `unknown-topic` or `offset-out-of-range`, during iteration.
        """
        return self._thread.iterate(self._mq.replay(topic, start, end, partitions=partitions, read=read), 500)

    def replay_batches(
        self,
        topic: str,
        start: ReplayFrom = "earliest",
        end: ReplayTo = "latest",
        *,
        partitions: Iterable[int] | None = None,
        read: Read = READ,
    ) -> Iterator[list[Message[bytes]]]:
        """Like `replay`, but faster: yield lists of messages, each from one partition and in order."""
        return self._thread.iterate(self._mq.replay_batches(topic, start, end, partitions=partitions, read=read), 1)

    def job(self, id: str) -> SubmittedJob[bytes]:
        """Resume a submitted job, in any process. This sends no request.

        Args:
            id: The `id` of the job.

        Raises:
            CorgiError: `invalid-argument` for a malformed ID.
        """
        return SubmittedJob(self._thread, self._thread.call_sync(lambda: self._mq.job(id)))

    def named(self, topic: str, name: str) -> SubmittedJob[bytes]:
        """Like `job`, by a name. The state is "unknown" while no job has it."""
        return SubmittedJob(self._thread, self._thread.call_sync(lambda: self._mq.named(topic, name)))

    def request(
        self, topic: str, value: Value, *, timeout: Duration = "10s", **options: Unpack[RequestOptions]
    ) -> bytes:
        """Submit a job and return its result. The job is cancelled if this call fails or is cancelled.

        Args:
            topic: A topic that was created with `results`.
            value: The job's value.
            timeout: A limit for the whole call. No worker starts the job after that, even if this process has died.
            **options: `key`, `headers`, `partition` and `priority`, as for `publish`.

        Raises:
            JobFailed: The job has ended without a result.
            CorgiError: `no-worker` if no worker is attached after half a second, `timeout`, or as for `submit`.
        """
        return self._thread.call(
            lambda: self._mq.request(topic, value, timeout=timeout, **options), limits.whole_call(timeout)
        )

    def submit_batch(
        self,
        topic: str,
        items: Iterable[Item],
        *,
        then: Message[bytes] | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
        dedup_for: Duration | None = None,
    ) -> JobBatch[bytes]:
        """Submit up to 100,000 jobs atomically, and have a callback published once when all have ended in any way.

        Args:
            topic: A topic that was created with `results`.
            items: Values, (key, value) pairs, or `Message` objects with a key, a value and headers.
            then: The callback, with its topic. A worker publishes it, with the further headers `corgi-batch` (the
                batch's ID), `corgi-batch-failed` (a count) and `corgi-batch-failures` (positions, as in `3,7-9`).
            priority: The priority of every job, as for `publish`. It does not apply to the callback.
            dedup_id: Submit nothing if a batch of this topic has had this ID within `dedup_for`.
            dedup_for: How long the ID is remembered: 10 minutes by default, and never longer than the topic's results.

        Returns:
            The batch or, for a duplicate `dedup_id`, the first batch.

        Raises:
            CorgiError: As for `submit`. Either all jobs and the callback are stored, or none.
        """
        return JobBatch(
            self._thread,
            self._thread.call(
                lambda: self._mq.submit_batch(
                    topic, items, then=then, priority=priority, dedup_id=dedup_id, dedup_for=dedup_for
                ),
                limits.evaluating(items, limits.PUBLISHES),
            ),
        )

    def batch(self, id: str) -> JobBatch[bytes]:
        """Resume a batch, in any process. This sends no request.

        Args:
            id: The `id` of the batch, which its callback has in the header `corgi-batch`.

        Raises:
            CorgiError: `invalid-argument` for a malformed ID.
        """
        return JobBatch(self._thread, self._thread.call_sync(lambda: self._mq.batch(id)))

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
        """Store a message that stays invisible until `commit()`, and that `rollback()` discards.

        Use this to tie a message to a local transaction: prepare the message, run the transaction, and then settle
        the message according to its outcome. The outbox of `corgi.contrib.sqlalchemy` does this for you. The
        arguments that are not listed here are those of `publish`.

        Args:
            producer: The name under which clients `answer` for the message if it is not settled.
            id: The message's identifier, generated if empty. Preparing the same message and id twice stores it once.
                It applies to one partition, which it selects if there is no key.
            check_after: The time before the first check, and between checks.
            checks: The maximum number of checks.

        Returns:
            The prepared message.

        Raises:
            CorgiError: As for `publish`.
        """
        return Prepared(
            self._thread,
            self._thread.call(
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
                ),
                limits.PUBLISHES,
            ),
        )

    def transactions(self) -> list[OpenTransaction]:
        """Return the open transactions and prepared messages of all clients."""
        return self._thread.call(self._mq.transactions)

    def settle(self, prepared: OpenTransaction | Check, *, commit: bool) -> None:
        """Commit or roll back a prepared message on behalf of its producer.

        Args:
            prepared: An item from `transactions()`, or a `Check`.
            commit: True to commit, False to roll back.

        Raises:
            CorgiError: `invalid-argument` if it is a transaction and not a prepared message.
        """
        self._thread.call(lambda: self._mq.settle(prepared, commit=commit), limits.PUBLISHES)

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
        """Publish one message without waiting. The arguments are those of `publish`.

        Returns:
            A receipt that can be waited for now or later. If the program drops it, a failure of the message fails
            the handler's attempt or the flow's step. Outside those, `flush` or `close` raises it.

        Raises:
            CorgiError: `overloaded` if `buffer_bytes` are in flight. Apply backpressure with `mq.ready()`, either
                then or periodically.
        """
        return Pending(
            self._thread,
            self._thread.call_sync(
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
                ),
                limits.PUBLISHES,
            ),
        )

    def publish_many(
        self,
        topic: str,
        items: Iterable[Item] | AsyncIterable[Item],
        *,
        acks: Acks = "quorum",
        return_errors: bool = False,
    ) -> Outcomes:
        """Publish any number of messages and wait for all of their outcomes.

        A quota or a slow cluster only slows the call down. Items time out once their partition has made no progress for
        `publish_timeout`, and those that do not fit into the client's buffer then fail with `overloaded`.

        Args:
            topic: The name of the topic.
            items: Values, (key, value) pairs or `Message` objects. A `Message` may name its partition, unless it was
                read from a topic (it has an offset), in which case its key selects the partition.
            acks: As for `publish`.
            return_errors: Return the errors of failed items among the outcomes, instead of raising.

        Returns:
            The outcome of each item, in order.

        Raises:
            CorgiError: The error of the first failed item, once all have an outcome. Its `outcomes` has the `Receipt`
                or `CorgiError` of each, and it is `in_doubt` unless no item was stored. Also `unknown-topic`, or
                `invalid-argument` if `items` is not an iterable of items.
        """
        return self._thread.call(
            lambda: self._mq.publish_many(topic, items, acks=acks, return_errors=return_errors),
            limits.evaluating(items, limits.PUBLISHES),
        )

    def flush(self) -> None:
        """Wait until every message published so far has an outcome.

        Raises:
            CorgiError: Messages of `publish_nowait` have failed, and the program has dropped their receipts without
                reading the error. Each failure is raised once. In a handler, only its own messages count.
        """
        self._thread.call(self._mq.flush, limits.PUBLISHES)

    def ready(self) -> None:
        """Wait until the buffer has space, so that `publish_nowait` accepts messages again."""
        self._thread.call(self._mq.ready, limits.PUBLISHES)
