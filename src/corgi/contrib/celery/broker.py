"""AMQP's declarations and routing, on Corgi topics.

A message can have three kinds of destination:

- A durable queue is a topic with queues.
- A reply queue, which one process reads, is a key in the shared reply topic.
- The temporary queues of a fanout or topic exchange all read the exchange's broadcast topic, and filter it.

The coroutines run in the client's thread. There is one `Broker` per client and topic prefix.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from celery import current_task

from corgi import Corgi, CorgiError, Receipt
from corgi._internal import CallAbandonedError, Handover, limits
from corgi.base.errors import write_error
from corgi.base.jobs.job_headers import FOLLOW_UP
from corgi.base.jobs.origin_headers import TIMER
from corgi.base.topics.part_names import default_ended_topic
from corgi.contrib import jobs
from corgi.contrib.celery import bodies, records
from corgi.contrib.celery.outages import (
    History,
    attempt_s,
    command_timeout_s,
    history_of,
    is_in_task,
    patience_s,
    reachable,
    repeated,
    request_limit,
)
from corgi.contrib.celery.publications import SENDING_S, Publication, Publications
from corgi.contrib.celery.records import Envelope
from corgi.contrib.celery.revocations import Revocations, revoked_by
from corgi.contrib.celery.routes import BINDING, EXCHANGE, LISTENED, Key, Routes, is_reply_name
from corgi.contrib.celery.scratch import ABANDONED_S
from corgi.contrib.celery.settings import Cluster
from corgi.contrib.jobs import lifecycle
from corgi.contrib.jobs.delays import is_delayed, publish_delayed
from corgi.contrib.jobs.process_client import was_stored
from corgi.contrib.jobs.starts import Starts
from corgi.contrib.jobs.topics import purge_tasks
from corgi.contrib.jobs.workers import is_ended_task
from corgi.integration import Header

logger = logging.getLogger("corgi.celery")
KEY_HEADER = "corgi_key"  # a task header, so that retries keep it
DEDUP_OPTION = "corgi_dedup_id"  # an option of apply_async, which retries do not repeat
JOB_FIELD = "corgi_job"  # in the delivery_info of a task: the ID of its job
TRANSIENT = 1  # AMQP's delivery mode
AMQP_PRIORITY_MAX = 255
ROUTES_AGE_S = 1.0  # how old the routing table may be for a transient message
BROADCAST_RETENTION_MS = 300_000
REPLY_AGE_MS = 86_400_000
UNCONFIRMED_MAX = 10_000  # events that wait for the cluster; further ones are dropped
_DIRECT_OPTIONS = {"key", "priority"}


def broker_of(cluster: Cluster) -> Broker:
    """Return this process's broker object for an application."""
    shared, key = cluster.client.shared, (Broker, cluster.prefix, cluster.options)
    found: Broker = shared.get(key) or shared.setdefault(key, Broker(cluster))
    return found


def reply_key(exchange: str, routing_key: str) -> str:
    """Return the key of a reply queue in the reply topic."""
    return f"{exchange}/{routing_key}"


class Broker:
    """Declares queues, exchanges and bindings, and publishes messages.

    Attributes:
        durable: The queues that this process has declared as durable, and whose names would suggest a reply queue.
        mailboxes: The reply queues that this process reads, by key.
        history: The history of the cluster that `routes` and `declared` belong to.
        declared: Kombu's hashes of the queues that publishes to the default exchange have declared. Those publishes
            need no binding and create a missing topic, so a new connection does not declare the queues again.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.client = cluster.client
        self.routes = Routes(cluster.routes)
        self.revocations = Revocations(cluster.revoked)
        self.bodies = bodies.Bodies(cluster.bodies)
        self.publications = Publications(self.client)
        self.starts = Starts(self.client, cluster.options)
        self.history: History | None = None
        self.declared: set[int] = set()
        self.durable: set[str] = set()
        self.mailboxes: dict[str, Any] = {}
        self._unconfirmed: list[tuple[Envelope, list[Header]]] = []
        self._sending: asyncio.Task[None] | None = None
        self._dropping = False

    def call[T](self, function: Callable[[Corgi], Awaitable[T]]) -> T:
        """Run a coroutine function from any thread. Fail early if no node is connected."""
        wait_s = patience_s(self.cluster.publish_timeout_s)

        async def call() -> T:
            return await function(await self.connected(wait_s))

        if (timeout_s := command_timeout_s()) is not None:
            return self.client.wait_for(call, limit=limits.answered_within(timeout_s))
        return self.client.wait_for(call, limit=request_limit(wait_s, limits.REQUESTS))

    def declare[T](self, function: Callable[[Corgi], Awaitable[T]]) -> T:
        """Like `call`, for a declaration that a publish makes. In a task, it waits as long as the publish would."""
        if not is_in_task() or command_timeout_s() is not None:
            return self.call(function)
        wait_s = attempt_s(self.cluster.publish_timeout_s)
        deadline = time.monotonic() + wait_s

        async def call() -> T:
            return await function(await self.connected(deadline - time.monotonic()))

        return self.client.wait_for(lambda: repeated(call, wait_s), limit=request_limit(wait_s, limits.REQUESTS))

    async def connected(self, wait_s: float) -> Corgi:
        """Return the client once a node is connected, and forget the routes of a cluster that has been replaced."""
        mq = await reachable(self.client, wait_s)
        if self.history != (history := history_of(mq)):
            self.routes, self.declared, self.history = Routes(self.cluster.routes), set(), history
        return mq

    # Declarations

    async def create_queue(self, mq: Corgi, queue: str, ttl_ms: int | None = None) -> None:
        settings = {"partitions": self.cluster.options.partitions, "queue_age_ms": ttl_ms or None}
        await jobs.ensure_task_queue(mq, self.cluster.queue(queue), **settings)

    async def create_replies(self, mq: Corgi) -> None:
        await jobs.ensure_queue(
            mq, self.cluster.replies, priorities=None, min_compaction_lag_ms=None, queue_age_ms=REPLY_AGE_MS
        )

    async def create_broadcast(self, mq: Corgi, exchange: str) -> None:
        await jobs.ensure_topic(mq, self.cluster.broadcast(exchange), retention_ms=BROADCAST_RETENTION_MS)

    async def length(self, mq: Corgi, queue: str) -> int:
        """Return the number of messages that wait for a worker. Raises "unknown-topic"."""
        stats = await mq.queues.stats(self.cluster.queue(queue), group=jobs.GROUP)
        return stats.unsettled - stats.running

    async def purge(self, mq: Corgi, queue: str) -> int:
        """Discard the waiting and delayed messages of a queue, and return their number."""
        try:
            return await purge_tasks(mq, self.cluster.queue(queue))
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            return 0

    async def delete_queue(self, mq: Corgi, queue: str) -> None:
        await self.unbind(mq, lambda _, bound, __: bound == queue)
        topic = self.cluster.queue(queue)
        await _delete_topic(mq, topic, unless=("unknown-topic",))
        # A user who may delete the queue may lack the right for its notices, which expire by themselves.
        await _delete_topic(mq, default_ended_topic(topic), unless=("unknown-topic", "permission-denied"))

    async def exchange_kind(self, mq: Corgi, exchange: str) -> str | None:
        if self.routes.kind(exchange) is None:
            await self.routes.refresh(mq)
        return self.routes.kind(exchange)

    async def declare_exchange(self, mq: Corgi, exchange: str, kind: str) -> None:
        if self.routes.kind(exchange) != kind:
            await self._change(mq, {(EXCHANGE, exchange): kind})

    async def delete_exchange(self, mq: Corgi, exchange: str) -> None:
        await self.unbind(mq, lambda source, _, __: source == exchange)
        await self.routes.change(mq, {(EXCHANGE, exchange): None, (LISTENED, exchange): None})

    async def bind(self, mq: Corgi, exchange: str, queue: str, routing_key: str) -> None:
        await self._change(mq, {(BINDING, exchange, queue, routing_key): ""})

    async def unbind(self, mq: Corgi, chosen: Callable[[str, str, str], bool]) -> None:
        """Delete the bindings that `chosen` selects by exchange, queue and routing key."""
        await self.routes.refresh(mq)
        await self.routes.change(mq, {(BINDING, *key): None for key in self.routes.bindings() if chosen(*key)})

    async def announce_listener(self, mq: Corgi, exchange: str) -> None:
        """Make publishers copy an exchange's messages to its broadcast topic."""
        await self.create_broadcast(mq, exchange)
        await self._change(mq, {(LISTENED, exchange): ""})

    async def _change(self, mq: Corgi, changes: dict[Key, str | None]) -> None:
        await self.routes.refresh(mq)
        await self.routes.change(mq, changes)

    # Publishing

    def publish(self, message: Envelope, history: History | None, timeout_s: float | None) -> None:
        """Publish from any thread, and wait until the message is durable. Only events do not wait.

        Args:
            message: The message. If it retries one that was sent, that one is awaited instead.
            history: The history of the cluster in which the caller has made its declarations, if it has any.
            timeout_s: The limit of this attempt. By default, the option `publish_timeout`.
        """
        if not is_ended_task(message.headers.get("id")):  # otherwise its failure handler asks for a retry
            self._publish(message, history, timeout_s)

    def _publish(self, message: Envelope, history: History | None, timeout_s: float | None) -> None:
        exchange = message.route[0]
        headers = records.encode(message)
        if exchange and _is_transient(message) and self.routes.kind(exchange) == "topic":
            self.client.post(self._queue_event, message, headers)
            return
        timeout_s = timeout_s or attempt_s(self.cluster.publish_timeout_s)
        options = _options(message)
        if "deliver_at" in options:
            headers.append((TIMER, b"true"))
        job = _running_job()
        if is_retry := job and _is_retry(message):
            headers += lifecycle.retry_headers(job).items()
        publication = self.publications.resume(message)
        publication.is_retry = bool(is_retry)
        is_plain = not (exchange or is_retry) and "task" in message.headers and options.keys() <= _DIRECT_OPTIONS
        if is_plain and self.history == history and self._publish_directly(publication, headers, options, job):
            return
        publication.wait_s = patience_s(timeout_s)
        repeat_s = timeout_s if is_in_task() else 0
        send = partial(self._route_and_send, publication, history, headers, options, job)

        async def attempt() -> None:
            self.publications.continue_direct(publication)
            try:
                async with asyncio.timeout(timeout_s):
                    await repeated(send, repeat_s)
            except TimeoutError:
                fate = "may still be stored" if publication.sends else "was not sent"
                text = f"no answer within {timeout_s:g} s; the message {fate}"
                raise CorgiError("timeout", text, in_doubt=bool(publication.sends)) from None

        self._run_attempt(publication, attempt, timeout_s)

    def _run_attempt(self, publication: Publication, attempt: Callable[[], Awaitable[None]], timeout_s: float) -> None:
        try:
            self.client.wait_for(attempt, limit=limits.whole_call(timeout_s))
        except CorgiError as error:
            self.publications.interrupt(publication, may_be_running=isinstance(error, CallAbandonedError))
            in_doubt = error.in_doubt or bool(publication.sends or publication.direct)  # a send continues, or is stored
            raise write_error(error, in_doubt=in_doubt) from error.__cause__

    async def _route_and_send(
        self,
        publication: Publication,
        history: History | None,
        headers: list[Header],
        options: dict[str, Any],
        job: str,
    ) -> None:
        message = publication.message
        exchange, routing_key = message.route
        mq = await self.connected(publication.wait_s)
        if history not in (None, self.history):
            raise CorgiError("cluster-replaced", hint="publish again, which repeats the declarations")
        if publication.is_retry and await _is_cancelled(mq, job):
            return
        if exchange and (not _is_transient(message) or self.routes.age_s >= ROUTES_AGE_S):
            await self.routes.refresh(mq)
        if exchange.endswith(".pidbox") and not routing_key and (revoked := revoked_by(message)):
            await self.revocations.add(mq, revoked)
        if publication.is_retry and not is_delayed(options):
            if (second := await self.client.connection.for_retries()) is None:
                options = options | {"delay": 0}
            else:
                mq = await second.client()
        for topic, send in self._destinations(mq, message, headers, options, job):
            await self.publications.send_once(publication, topic, send)

    def _publish_directly(
        self, publication: Publication, headers: list[Header], options: dict[str, Any], job: str
    ) -> bool:
        """Try to store a task in the queue that its routing key names, from the calling thread."""
        message = publication.message
        topic = self.cluster.queue(message.route[1])
        mq = self.client.connection.current
        if mq is None or history_of(mq) != self.history or not self.publications.is_idle(publication, topic):
            return False
        marked = [*headers, *lifecycle.follow_up_headers(job, topic).items()]
        key, priority = options.get("key"), options.get("priority")
        sent = self.client.publish_directly(
            topic, message.body, key=key, headers=marked, priority=priority, timeout_s=SENDING_S
        )
        if isinstance(sent, Handover):
            [(_, send_as_usual)] = self._destinations(mq, message, headers, options, job)

            async def send(timeout_s: float) -> None:
                if not await was_stored(sent, timeout_s):
                    await send_as_usual(timeout_s)

            publication.direct = topic, send
        return isinstance(sent, Receipt)

    def _destinations(
        self, mq: Corgi, message: Envelope, headers: list[Header], options: dict[str, Any], job: str = ""
    ) -> list[tuple[str, Callable[[float | None], Awaitable[object]]]]:
        """Return the topics that get a message, each with a function that stores it there. `job` is its sender."""
        exchange, routing_key = message.route
        is_task, is_reply = "task" in message.headers, is_reply_name(routing_key)
        if exchange:
            kind, queues = self.routes.kind(exchange), self.routes.queues(exchange, routing_key)
        else:
            kind, queues = None, [] if is_reply and not is_task and routing_key not in self.durable else [routing_key]

        def destination(topic: str, create: Callable[[], Awaitable[None]], **given: Any) -> Any:
            is_state = exchange.endswith(".pidbox") or (job and is_reply and not is_task)  # remote control, or a result
            marks = [FOLLOW_UP] if is_state else lifecycle.follow_up_headers(job, topic).items()
            return topic, lambda timeout_s: jobs.creating(
                partial(self._store, mq, topic, message, [*headers, *marks], timeout_s, **given), create
            )

        found = [destination(self.cluster.queue(one), partial(self.create_queue, mq, one), **options) for one in queues]
        if kind == "fanout" or (kind == "topic" and (_is_transient(message) or self.routes.listened(exchange))):
            create = partial(self.create_broadcast, mq, exchange)
            found.append(destination(self.cluster.broadcast(exchange), create, key=routing_key))
        elif not queues and is_reply:
            key = reply_key(exchange, routing_key)
            found.append(destination(self.cluster.replies, partial(self.create_replies, mq), key=key))
        elif not queues and is_task:
            text = f"no queue is bound to the exchange {exchange!r} with the routing key {routing_key!r}"
            hint = "name a queue with queue=, or declare one with this binding in task_queues"
            raise CorgiError("invalid-argument", f"the task {message.headers['task']} was not sent: {text}", hint=hint)
        return found

    async def _store(
        self, mq: Corgi, topic: str, message: Envelope, headers: list[Header], timeout_s: float | None, **options: Any
    ) -> None:
        publish: Callable[..., Awaitable[object]] = partial(mq.publish, timeout=timeout_s)
        if timeout_s is not None and is_delayed(options):
            publish = partial(publish_delayed, mq, timeout_s=timeout_s)
        try:
            await publish(topic, message.body, headers=headers, **options)
        except CorgiError as error:
            to_queue = topic.startswith(f"{self.cluster.prefix}.")
            if not (error.code == "record-too-large" and to_queue and _can_split(message, options)):
                raise
            reference = await self.bodies.store(mq, message.body)
            await publish(topic, b"", headers=[*headers, (bodies.HEADER, reference)], **options)

    def _queue_event(self, message: Envelope, headers: list[Header]) -> None:
        if len(self._unconfirmed) < UNCONFIRMED_MAX:
            self._unconfirmed.append((message, headers))
        if self._sending is None or self._sending.done():
            self._sending = self.client.spawn(self._send_events(), finish=True)

    async def _send_events(self) -> None:
        """Publish the waiting events in rounds, in order. A round that fails is dropped."""
        while self._unconfirmed:
            events, self._unconfirmed = self._unconfirmed, []
            try:
                mq = await self.connected(self.cluster.publish_timeout_s)
                if self.routes.age_s >= ROUTES_AGE_S:
                    await self.routes.refresh(mq)
                sends = [send for event in events for _, send in self._destinations(mq, *event, _options(event[0]))]
                for some in (sends[:1], sends[1:]):  # the first one creates the topic
                    await asyncio.gather(*[send(None) for send in some])
                self._dropping = False
            except CorgiError as error:
                if not self._dropping:
                    logger.warning("events are being dropped: %s", error)
                self._dropping = True


def _running_job() -> str:
    """Return the ID of the job that the caller is running, or ""."""
    return str((current_task.request.delivery_info or {}).get(JOB_FIELD, "")) if current_task else ""


def _is_retry(message: Envelope) -> bool:
    """Return whether a message is the retry of the running task."""
    return bool(message.headers.get("retries") and current_task.request.id == message.headers.get("id"))


async def _is_cancelled(mq: Corgi, job: str) -> bool:
    """A task in a pool's process has to ask. If it cannot, its end notice cancels the retry later."""
    try:
        return await lifecycle.is_cancelled(mq, job)
    except CorgiError as error:
        logger.debug("cannot check whether the job %s was cancelled: %s", job, error)
        return False


def _is_transient(message: Envelope) -> bool:
    """Return whether a message is an event or a reply. A task is durable whatever its delivery mode."""
    return message.properties.get("delivery_mode") == TRANSIENT and "task" not in message.headers


def _can_split(message: Envelope, options: dict[str, Any]) -> bool:
    """Return whether a body can be stored in pieces. They must be kept well beyond the task's ETA."""
    due_in_s = options["deliver_at"].timestamp() - message.sent_ms / 1000 if "deliver_at" in options else 0
    return bodies.PIECE_BYTES < len(message.body) <= bodies.BODY_BYTES_MAX and due_in_s <= ABANDONED_S / 2


def _priority(given: object) -> int:
    """Return the level of an AMQP priority. As on Redis, it may be text or a float. Raises "invalid-argument"."""
    with suppress(TypeError, ValueError, OverflowError):
        if 0 <= (priority := int(given)) <= AMQP_PRIORITY_MAX:  # type: ignore[call-overload]
            return min(int(priority), jobs.PRIORITIES - 1)
    hint = f"0 is the lowest priority, and {jobs.PRIORITIES - 1} or more is the highest"
    text = f"a priority must be an integer from 0 to {AMQP_PRIORITY_MAX}, not {given!r}"
    raise CorgiError("invalid-argument", text, hint=hint)


def _options(message: Envelope) -> dict[str, Any]:
    """Return the options of `publish` for a message to a durable queue. Raises "invalid-argument"."""
    options: dict[str, Any] = {}
    properties = message.properties
    if priority := _priority(properties.get("priority") or 0):
        options["priority"] = priority
    if (key := message.headers.get(KEY_HEADER)) is not None:
        options["key"] = key if isinstance(key, str | bytes) else str(key)
    if (dedup_id := properties.get(DEDUP_OPTION)) is not None:
        options["dedup_id"] = dedup_id
    if (due := records.due_time(message)) is not None and due.timestamp() * 1000 > message.sent_ms:
        options["deliver_at"] = due
    # An expired task must reach a worker, which records it as revoked.
    if "task" not in message.headers and "expiration" in properties:
        with suppress(TypeError, ValueError):
            options["expires"] = max(int(properties["expiration"]), 1) / 1000
    return options


async def _delete_topic(mq: Corgi, topic: str, *, unless: tuple[str, ...]) -> None:
    """Delete a topic, and ignore the errors with the codes ``unless``."""
    try:
        await mq.topics.delete(topic)
    except CorgiError as error:
        if error.code not in unless:
            raise
