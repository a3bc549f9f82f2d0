"""AMQP's declarations and routing, on Corgi topics.

A message can have three kinds of destination:

- A durable queue is a topic with queues.
- A reply queue, which one process reads, is a key in the shared reply topic.
- The temporary queues of a fanout or topic exchange all read the exchange's broadcast topic, and filter it.

The coroutines run in the client's thread. There is one `Broker` per client and topic prefix.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.records import Header
from corgi.client.corgi import Corgi
from corgi.contrib import jobs
from corgi.contrib.celery import records
from corgi.contrib.celery.records import Envelope
from corgi.contrib.celery.revocations import Revocations, revoked_by
from corgi.contrib.celery.routes import BINDING, EXCHANGE, LISTENED, Key, Routes, is_reply_name
from corgi.contrib.celery.settings import Cluster

logger = logging.getLogger("corgi.celery")
KEY_HEADER = "corgi_key"  # a task header, so that retries keep it
DEDUP_OPTION = "corgi_dedup_id"  # an option of apply_async, which retries do not repeat
TRANSIENT = 1  # AMQP's delivery mode
AMQP_PRIORITY_MAX = 255
ROUTES_AGE_S = 1.0  # how old the routing table may be for a transient message
BROADCAST_RETENTION_MS = 300_000
REPLY_AGE_MS = 86_400_000
UNCONFIRMED_MAX = 10_000  # events that wait for the cluster; further ones are dropped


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
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.client = cluster.client
        self.routes = Routes(cluster.routes)
        self.revocations = Revocations(cluster.revoked)
        self.durable: set[str] = set()
        self.mailboxes: dict[str, Any] = {}
        self._unconfirmed: list[tuple[Envelope, list[Header]]] = []
        self._sending: asyncio.Task[None] | None = None
        self._dropping = False

    # Declarations

    async def create_queue(self, mq: Corgi, queue: str, ttl_ms: int | None = None) -> None:
        settings = {"partitions": self.cluster.options.partitions, "queue_age_ms": ttl_ms or None}
        await jobs.ensure_queue(mq, self.cluster.queue(queue), **settings)

    async def create_replies(self, mq: Corgi) -> None:
        await jobs.ensure_queue(
            mq, self.cluster.replies, priorities=None, min_compaction_lag_ms=None, queue_age_ms=REPLY_AGE_MS
        )

    async def create_broadcast(self, mq: Corgi, exchange: str) -> None:
        await jobs.ensure_topic(mq, self.cluster.broadcast(exchange), retention_ms=BROADCAST_RETENTION_MS)

    async def length(self, mq: Corgi, queue: str) -> int:
        """Return the number of messages that wait for a worker. Raises "unknown-topic"."""
        stats = await mq.queues.stats(self.cluster.queue(queue), group=jobs.GROUP)
        return stats.ready + stats.retrying

    async def purge(self, mq: Corgi, queue: str) -> int:
        """Discard the waiting and delayed messages of a queue, and return their number."""
        try:
            return await mq.queues.purge_all(self.cluster.queue(queue), group=jobs.GROUP, delayed=True)
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            return 0

    async def delete_queue(self, mq: Corgi, queue: str) -> None:
        await self.unbind(mq, lambda _, bound, __: bound == queue)
        try:
            await mq.topics.delete(self.cluster.queue(queue))
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise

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

    def publish(self, message: Envelope, timeout_s: float | None) -> None:
        """Publish from any thread, and wait until the message is durable. Only events do not wait."""
        exchange, routing_key = message.route
        headers = records.encode(message)
        if not exchange:
            if is_reply_name(routing_key) and routing_key not in self.durable and "task" not in message.headers:
                self.client.call(lambda mq: self._reply(mq, message, headers), timeout_s)
            else:
                self.client.call(partial(self._enqueue, routing_key, message, headers, _options(message)), timeout_s)
        elif _is_transient(message) and self.routes.kind(exchange) == "topic":
            self.client.post(self._queue_event, message, headers)
        else:
            revoked = revoked_by(message) if exchange.endswith(".pidbox") and not routing_key else []
            self.client.call(lambda mq: self._route(mq, message, headers, revoked), timeout_s)

    async def _route(self, mq: Corgi, message: Envelope, headers: list[Header], revoked: list[str]) -> None:
        transient = _is_transient(message)
        if not transient or self.routes.age_s >= ROUTES_AGE_S:
            await self.routes.refresh(mq)
        if revoked:
            await self.revocations.add(mq, revoked)
        await self._deliver(mq, message, headers, transient=transient)

    async def _deliver(self, mq: Corgi, message: Envelope, headers: list[Header], *, transient: bool) -> None:
        exchange, routing_key = message.route
        kind, queues = self.routes.kind(exchange), self.routes.queues(exchange, routing_key)
        for queue in queues:
            await self._enqueue(queue, message, headers, _options(message), mq)
        if kind == "fanout" or (kind == "topic" and (transient or self.routes.listened(exchange))):
            topic = self.cluster.broadcast(exchange)
            await jobs.creating(
                lambda: mq.publish(topic, message.body, key=routing_key, headers=headers),
                lambda: self.create_broadcast(mq, exchange),
            )
        elif not queues and is_reply_name(routing_key):
            await self._reply(mq, message, headers)
        elif not queues and "task" in message.headers:
            logger.warning(
                "the task %s was discarded: no queue is bound to the exchange %r with the routing key %r",
                message.headers["task"], exchange, routing_key,
            )  # fmt: skip

    def _enqueue(
        self, queue: str, message: Envelope, headers: list[Header], options: dict[str, Any], mq: Corgi
    ) -> Awaitable[object]:
        topic = self.cluster.queue(queue)
        return jobs.creating(
            lambda: mq.publish(topic, message.body, headers=headers, **options), lambda: self.create_queue(mq, queue)
        )

    def _reply(self, mq: Corgi, message: Envelope, headers: list[Header]) -> Awaitable[object]:
        return jobs.creating(
            lambda: mq.publish(self.cluster.replies, message.body, key=reply_key(*message.route), headers=headers),
            lambda: self.create_replies(mq),
        )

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
                mq = await self.client.connected()
                if self.routes.age_s >= ROUTES_AGE_S:
                    await self.routes.refresh(mq)
                first, *rest = [partial(self._deliver, mq, *event, transient=True) for event in events]
                await first()  # creates the topic
                await asyncio.gather(*[send() for send in rest])
                self._dropping = False
            except CorgiError as error:
                if not self._dropping:
                    logger.warning("events are being dropped: %s", error)
                self._dropping = True


def _is_transient(message: Envelope) -> bool:
    """Return whether a message is an event or a reply. A task is durable whatever its delivery mode."""
    return message.properties.get("delivery_mode") == TRANSIENT and "task" not in message.headers


def _options(message: Envelope) -> dict[str, Any]:
    """Return the options of `publish` for a message to a durable queue. Raises "invalid-argument"."""
    options: dict[str, Any] = {}
    properties = message.properties
    if priority := properties.get("priority"):
        if type(priority) is not int or not 0 <= priority <= AMQP_PRIORITY_MAX:
            hint = f"0 is the lowest priority, and {jobs.PRIORITIES - 1} or more is the highest"
            text = f"a priority must be an integer from 0 to {AMQP_PRIORITY_MAX}, not {priority!r}"
            raise CorgiError("invalid-argument", text, hint=hint)
        options["priority"] = min(priority, jobs.PRIORITIES - 1)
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
