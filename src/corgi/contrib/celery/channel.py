"""Kombu's channel: the AMQP methods that its queues, producers and consumers call.

A channel belongs to one thread at a time, as with other transports. Messages may be settled from any thread.
"""

import itertools
import sys
import time
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple, Protocol

import kombu.message
from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError, DecodeError
from kombu.transport.base import StdChannel, to_rabbitmq_queue_arguments

from corgi import Corgi, CorgiError, Settlement
from corgi._internal import allows_attempt, limits
from corgi.base.errors import write_error
from corgi.contrib.celery import bodies
from corgi.contrib.celery.broker import Broker, reply_key
from corgi.contrib.celery.errors import ClusterUnavailable, RequestRefused, translated
from corgi.contrib.celery.records import Envelope
from corgi.contrib.celery.routes import is_reply_name
from corgi.contrib.celery.settings import Options
from corgi.contrib.celery.sources import PREFETCH_MAX, Arrival, Broadcasts, Mailbox, Queues, Source, Waker
from corgi.contrib.jobs import lifecycle, process_client
from corgi.contrib.jobs.pending_results import PendingResults
from corgi.contrib.jobs.settlements import BUSY_LINGER_S, LINGER_S, Settlements
from corgi.contrib.jobs.starts import Start
from corgi.contrib.private import celery as private

EXCHANGE_TYPES = frozenset(("direct", "topic", "fanout"))
NOT_FOUND = 404
REQUEUE_S = 0.001
RESULTS_WAIT_S = process_client.CLOSE_S
_delivery_tags = itertools.count(1)
delivering: ContextVar[Message | None] = ContextVar("corgi_delivering", default=None)  # during a consumer's callback


class Owner(Protocol):
    """The transport, as its channels see it."""

    client: Any
    temporary: dict[str, list[tuple[str, str]]]

    @property
    def broker(self) -> Broker: ...

    @property
    def waker(self) -> Waker: ...

    def publish(self, message: Envelope, timeout_s: float | None) -> None: ...

    def close_channel(self, channel: Channel) -> None: ...


class Consumer(NamedTuple):
    queue: str
    source: Source
    callback: Callable[[Any], object]
    no_ack: bool


class Message(kombu.message.Message):  # type: ignore[misc]
    """A received message.

    Attributes:
        arrival: The message as its source delivered it.
        starts_later: Whether the consumer has undertaken to call `start`.
        acks_late: Whether its acknowledgement follows its task, so that a delay can only repeat finished work.
        early_start: Set once its task runs, if the acknowledgement precedes the task's end.
    """

    def __init__(self, channel: Channel, source: Source, arrival: Arrival) -> None:
        envelope = arrival.envelope
        self.source = source
        self.arrival = arrival
        self.starts_later = self.acks_late = self.started = self._withdrawn = False
        self.early_start: Start | None = None
        self._stored: Settlement | None = None  # of the acknowledgement
        exchange, routing_key = envelope.route
        super().__init__(
            envelope.body,
            next(_delivery_tags),
            envelope.content_type,
            envelope.content_encoding,
            {"exchange": exchange, "routing_key": routing_key, "redelivered": arrival.redelivered},
            envelope.properties,
            envelope.headers,
            channel=channel,
        )

    def check_lease(self) -> bool:
        """Withdraw the message if its lease has ended before it started. Return False if it is withdrawn.

        A withdrawn message must be neither processed nor settled.
        """
        lease = self.arrival.lease
        if not (lease is None or self.started or self._withdrawn or lease.leased):
            self._withdraw()
            self.channel.settle(lease.release)  # frees its prefetch slot, if the receiver has not noticed yet
        return not self._withdrawn

    def start(self) -> bool:
        """Report that the message is processed from now on. Return False if it was withdrawn."""
        if not (self.started or self._withdrawn) and (lease := self.arrival.lease) is not None:
            self.started = True  # first, so that no other thread withdraws it meanwhile
            if not self.channel.start(lease.start):
                self._withdraw()
        return not self._withdrawn

    def keep_running(self) -> None:
        """Report that Celery is about to acknowledge the task, which runs until `finish`."""
        assert self.arrival.lease is not None
        if self.arrival.lease.key is None:  # otherwise it stays leased, to hold its key
            lifecycle.keep_running(self.arrival.lease)
        self.early_start = Start(self.arrival.lease, self.source, self.ack_lease)

    def finish(self, *, abandoned: bool = False) -> None:
        """Report the end of the task. `abandoned`: it has no outcome, and counts as lost."""
        if (start := self.early_start) is None:
            return
        self.early_start = None  # which refers to this message
        lifecycle.finish_running(start.task)
        if start.finish(abandoned=abandoned):
            self.channel.acknowledge(self, partial(self.source.broker.starts.conclude, start))

    def postpone(self, wait_s: float) -> None:
        """Withdraw a message that has not started, and have it delivered again later."""
        assert self.arrival.lease is not None
        assert isinstance(self.source, Queues)
        self._withdraw()
        self.channel.settle(self.arrival.lease.postpone, wait_s)
        self.source.note_revoked()

    def _withdraw(self) -> None:
        self._withdrawn = True
        self.channel.forget(self)

    def ack_lease(self) -> Settlement:
        """Acknowledge the lease. This runs in the client's thread."""
        assert self.arrival.lease is not None
        self._stored = self.channel.last_ack = self.arrival.lease.ack()
        return self._stored

    def discard_body(self) -> None:
        """Free the pieces of a large body, once the acknowledgement is stored. No dead letter may refer to them."""
        lease = self.arrival.lease
        if lease is None or (reference := lease.header(bodies.HEADER)) is None:
            return
        broker = self.source.broker

        async def discard() -> None:
            with suppress(CorgiError):  # the message is redelivered, or retention frees the pieces
                if self._stored is not None:
                    await self._stored
                    await broker.bodies.discard(await broker.client.connected(), reference)

        self.channel.settle(lambda: broker.client.spawn(discard(), finish=True))


class Channel(StdChannel):  # type: ignore[misc]
    """A set of consumers with one prefetch limit.

    Attributes:
        on_withdrawn: Set by a consumer that buffers messages, and called in its thread to drop the withdrawn ones.
            That consumer may set `starts_later` in its callback. All other messages start on delivery.
        last_ack: The latest acknowledgement that it has sent.
    """

    def __init__(self, transport: Owner, channel_id: int) -> None:
        self.connection: Any = transport
        self.channel_id = channel_id
        self.closed = False
        self.events: dict[str, set[Any]] = defaultdict(set)
        self.on_withdrawn: Callable[[], None] | None = None
        self.last_ack: Settlement | None = None
        self._owner = transport
        self._kombu_connection = transport.client
        self._consumers: dict[str, Consumer] = {}  # by tag
        self._by_topic: dict[str, Consumer] = {}
        self._sources: list[tuple[Source, Consumer | None]] = []  # None for the durable queues
        self._unsettled: dict[int, Message] = {}
        self._prefetch = 0
        self._queues: Queues | None = None
        self._polled: Queues | None = None  # for basic_get
        self._consuming: Broker | None = None  # the broker object of the process that has used the sources
        self._settlements: Settlements | None = None

    @property
    def options(self) -> Options:
        return self._owner.broker.cluster.options

    @property
    def topics(self) -> list[str]:
        """The topics of the durable queues that have consumers."""
        return list(self._by_topic)

    @property
    def is_busy(self) -> bool:
        """Whether it holds several tasks."""
        return len(self._unsettled) > 1 or bool(self._queues and self._queues.buffer)

    # Declarations

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def exchange_declare(self, exchange: str = "", type: str = "direct", *, passive: bool = False, **_: Any) -> None:
        kind, broker = type or "direct", self._owner.broker
        if not exchange:
            return
        if passive:
            if self._call(lambda mq: broker.exchange_kind(mq, exchange)) is None:
                raise _not_found("exchange", exchange)
        elif kind not in EXCHANGE_TYPES:
            hint = "use a direct, topic or fanout exchange"
            raise RequestRefused(
                "invalid-argument", f"the exchange {exchange!r} has the unsupported type {kind!r}", hint=hint
            )
        elif broker.routes.kind(exchange) != kind:
            self._call(lambda mq: broker.declare_exchange(mq, exchange, kind))

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        self._call(lambda mq: self._owner.broker.delete_exchange(mq, exchange))

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        *,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: dict[str, Any] | None = None,
        **_: Any,
    ) -> Any:
        """Declare a queue. What a temporary queue needs depends on its bindings, so that is created later."""
        queue, broker = queue or f"amq.gen-{uuid.uuid4()}", self._owner.broker
        if queue in self._owner.temporary or ((exclusive or auto_delete) and not passive):
            if not is_reply_name(queue):
                self._owner.temporary.setdefault(queue, [])
            return queue_declare_ok_t(queue, 0, 0)

        async def declare(mq: Corgi) -> int:
            if not passive:
                await broker.create_queue(mq, queue, (arguments or {}).get("x-message-ttl"))
            return await broker.length(mq, queue)

        try:
            length = self._call(declare)
        except CorgiError as error:
            raise (_not_found("queue", queue) if error.code == "unknown-topic" else error) from None
        if is_reply_name(queue):
            broker.durable.add(queue)
        return queue_declare_ok_t(queue, length, 0)

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        broker, binding = self._owner.broker, (exchange, routing_key or "")
        if not exchange:
            return
        if self._is_temporary(queue):
            kind = broker.routes.kind(exchange) or self._call(lambda mq: broker.exchange_kind(mq, exchange))
            bindings = self._owner.temporary.setdefault(queue, [])
            if binding in bindings:
                return
            if kind in ("fanout", "topic") or is_reply_name(binding[1]):
                bindings.append(binding)
                return
            self._call(lambda mq: broker.create_queue(mq, queue))
        self._call(lambda mq: broker.bind(mq, exchange, queue, binding[1]))

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        bindings = self._owner.temporary.get(queue, [])
        if (exchange, routing_key) in bindings:
            bindings.remove((exchange, routing_key))
        else:
            self._call(lambda mq: self._owner.broker.unbind(mq, lambda *key: key == (exchange, queue, routing_key)))

    def queue_purge(self, queue: str, **_: Any) -> int:
        if not self.has_topic(queue):
            return 0
        return self._call(lambda mq: self._owner.broker.purge(mq, queue))

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        if not self.has_topic(queue):
            self.after_reply_message_received(queue)
        elif not (if_empty and self.queue_declare(queue, passive=True).message_count):
            self._owner.temporary.pop(queue, None)
            self._call(lambda mq: self._owner.broker.delete_queue(mq, queue))

    def after_reply_message_received(self, queue: str) -> None:
        self._owner.temporary.pop(queue, None)

    def get_bindings(self) -> list[dict[str, str]]:
        routes = self._owner.broker.routes

        async def bindings(mq: Corgi) -> list[tuple[str, ...]]:
            await routes.refresh(mq)
            return sorted(routes.bindings())

        return [dict(zip(("source", "destination", "routing_key"), key, strict=True)) for key in self._call(bindings)]

    # Publishing

    def prepare_message(
        self,
        body: str | bytes,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: dict[str, Any] | None = None,
        properties: dict[str, Any] | None = None,
    ) -> Envelope:
        properties = {} if properties is None else properties
        if priority is not None:
            properties["priority"] = priority
        if isinstance(body, str):
            body = body.encode(content_encoding if content_encoding not in (None, "binary") else "utf-8")
        return Envelope(bytes(body), content_type, content_encoding, {} if headers is None else headers, properties)

    def basic_publish(
        self,
        message: Envelope,
        exchange: str = "",
        routing_key: str = "",
        *,
        timeout: float | None = None,
        confirm_timeout: float | None = None,
        **_: Any,
    ) -> None:
        message = Envelope(*message[:5], (exchange or "", routing_key or ""), int(time.time() * 1000))
        self._publisher().publish(message, confirm_timeout or timeout)

    def _publisher(self) -> Owner:
        """Return the connection's current transport, which need not be this channel's.

        1. A publish takes its channel, and declares its queue.
        2. The declaration fails. Kombu discards the transport, connects again, and repeats the declaration.
        3. The publish continues on the channel from step 1.
        """
        if self._owner.client is not None:
            return self._owner
        if not self._kombu_connection.connected:
            raise ClusterUnavailable("the connection is closed; the message was not sent")
        successor: Owner = self._kombu_connection.transport
        return successor

    # Consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, a_global: bool = False) -> None:
        self._prefetch = prefetch_count
        if self._queues is not None:
            self._post(self._queues.set_prefetch, prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], object], consumer_tag: str = "", **_: Any
    ) -> str:
        broker, tag = self._use_sources(), consumer_tag or str(uuid.uuid4())
        source: Source
        if self.has_topic(queue):
            self._call(lambda mq: broker.create_queue(mq, queue))
            source = self._queues = self._queues or Queues(broker, self._prefetch)
        elif (key := self._reply_key(queue)) is not None:
            source = self._call(lambda mq: Mailbox.open(broker, mq, key))
        else:
            source = broadcasts = Broadcasts(broker)
            self._call(lambda mq: broadcasts.open(mq, list(self._owner.temporary[queue])))
        self._consumers[tag] = Consumer(queue, source, callback, bool(no_ack))
        source.watch(self._owner.waker)
        self._consumers_changed(source)
        return tag

    def basic_cancel(self, consumer_tag: str, **_: Any) -> None:
        """Stop a consumer. The messages that it has received can still be settled."""
        consumer = self._consumers.pop(consumer_tag, None)
        if consumer is None or self._inherited:
            return
        source = consumer.source
        self._consumers_changed(source)
        if isinstance(source, Mailbox):
            source.unwatch(self._owner.waker)
        elif isinstance(source, Broadcasts):
            self._close(source)
        else:
            for _held in range(len(source.buffer)):
                self._pass_on(source.buffer.popleft(), source.buffer.append)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Message | None:
        broker = self._use_sources()
        self._flush()
        source: Source
        if self.has_topic(queue):
            source = polled = self._polled = self._polled or Queues(broker, 1)
            arrival = self._call(lambda mq: polled.get(mq, queue))
        elif (key := self._reply_key(queue)) is not None:
            source = self._call(lambda mq: Mailbox.open(broker, mq, key))
            arrival = source.buffer.popleft() if source.buffer else None
        else:
            hint = "use a consumer, or make the queue durable"
            raise RequestRefused("invalid-argument", f"the temporary queue {queue!r} cannot be polled", hint=hint)
        return None if arrival is None else self._message(source, arrival, no_ack=no_ack, start=True)

    def drain(self) -> None:
        """Take no more messages from durable queues, and return those that have not started. Any thread may call it."""
        if self._queues is not None:
            self._flush()
            self._post(self._queues.drain)

    @property
    def has_messages(self) -> bool:
        revoked = self._queues is not None and self._queues.revoked
        return revoked or any(source.buffer or source.error for source, _ in self._sources)

    def deliver_one(self) -> bool:
        """Call a consumer with the next message, and return whether there was one. The sources take turns."""
        self._drop_withdrawn()
        sources = self._sources
        for at, (source, consumer) in enumerate(sources):
            while source.buffer:
                try:
                    arrival = source.buffer.popleft()
                except IndexError:  # another connection reads the same reply queue
                    break
                receiver = consumer or self._by_topic.get(arrival.lease.topic)  # type: ignore[union-attr]
                if receiver is None:
                    self.settle(arrival.lease.release)  # type: ignore[union-attr]
                    continue
                message = self._message(source, arrival, no_ack=receiver.no_ack, start=self.on_withdrawn is None)
                if message is None:
                    continue
                if len(sources) > 1:
                    self._sources = sources[at + 1 :] + sources[: at + 1]
                with delivering.set(message):
                    receiver.callback(message)
                if not (message.starts_later or message.acknowledged):
                    message.start()
                return True
            if source.error is not None:
                raise ClusterUnavailable(str(source.error)) from source.error
        return False

    def message_to_python(self, message: Message) -> Message:
        return message

    def _message(self, source: Source, arrival: Arrival, *, no_ack: bool, start: bool) -> Message | None:
        """Return the message for a consumer, or None if it was withdrawn."""
        message = Message(self, source, arrival)
        if not (message.start() if start or no_ack else message.check_lease()):
            return None
        if not no_ack:
            self._unsettled[message.delivery_tag] = message
        elif arrival.lease is not None:
            self.settle(message.ack_lease)
        return message

    def _drop_withdrawn(self) -> None:
        if self._queues is None or not self._queues.revoked:
            return
        self._queues.revoked = False
        for message in list(self._unsettled.values()):
            message.check_lease()
        if self.on_withdrawn is not None:
            self.on_withdrawn()

    def _pass_on(self, arrival: Arrival, keep: Callable[[Arrival], None]) -> None:
        """Release a buffered message, unless its queue still has a consumer."""
        assert arrival.lease is not None
        if arrival.lease.topic in self._by_topic:
            keep(arrival)
        else:
            self.settle(arrival.lease.release)

    def _consumers_changed(self, source: Source) -> None:
        queues, cluster = self._queues, self._owner.broker.cluster
        consumers = self._consumers.values()
        self._by_topic = {cluster.queue(one.queue): one for one in consumers if one.source is queues}
        self._sources = [(one.source, one) for one in consumers if one.source is not queues]
        if queues is not None:
            self._sources.append((queues, None))
            if source is queues:
                self._call(lambda mq: queues.select(mq, list(self._by_topic)))

    # Settling

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        for tag in [tag for tag in list(self._unsettled) if tag <= delivery_tag] if multiple else (delivery_tag,):
            message = self._unsettled.pop(tag, None)
            if message is not None and (lease := message.arrival.lease) is not None:
                error = sys.exception()
                if isinstance(error, DecodeError):  # Celery acknowledges what it cannot decode, in its handler
                    self.settle(lease.reject, f"DecodeError: {error}")
                elif (start := message.early_start) is not None:
                    self.acknowledge(message, partial(message.source.broker.starts.acknowledge, start))
                else:
                    self.acknowledge(message, message.ack_lease)

    def acknowledge(self, message: Message, call: Callable[[], object]) -> None:
        """Make the call that acknowledges a message in the client's thread, together with others."""
        lease = message.arrival.lease
        if self._settlements is not None and lease is not None:
            is_last = message.acks_late and not (self._unsettled or message.source.buffer)
            send_at = 1 if is_last else max(1, (self._prefetch or PREFETCH_MAX) // 2)
            linger_s = BUSY_LINGER_S if message.acks_late and lease.key is None else LINGER_S
            self._settlements.add(call, send_at=send_at, linger_s=linger_s)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        message = self._unsettled.pop(delivery_tag, None)
        if message is None:
            return
        lease = message.arrival.lease
        if lease is None:
            if requeue:
                message.source.requeue(message.arrival)
        elif requeue and lease.attempt == 1 and allows_attempt(2, self.options.attempts):
            # Only a counted attempt lets the next worker see that the message is redelivered.
            self.settle(partial(lease.retry, REQUEUE_S, reason="requeued by the consumer"))
        elif requeue:
            self.settle(lease.release)
        else:
            self.settle(lease.reject, _rejection(message))

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in reversed(list(self._unsettled)):
            self.basic_reject(tag, requeue=True)

    def forget(self, message: Message) -> None:
        """Note that the caller settles a message through its lease."""
        self._unsettled.pop(message.delivery_tag, None)

    def settle(self, method: Callable[..., object], *arguments: object) -> None:
        """Call a method of a lease, from any thread. Calls keep their order."""
        if self._settlements is not None:
            self._settlements.add(partial(method, *arguments))

    def await_finished(self) -> None:
        """Wait until the results and acknowledgements of finished tasks are stored, but not through an outage."""
        client = self._owner.broker.client
        pending = PendingResults.of(client)
        earlier = pending.unstored()

        async def stored() -> None:
            await pending.until_stored(earlier)
            for ack in filter(None, (self.last_ack, pending.last_ack)):
                await ack

        self._flush()
        with suppress(CorgiError):
            client.wait_for(stored, limit=limits.at_most(RESULTS_WAIT_S))

    def _flush(self) -> None:
        if self._settlements is not None:
            self._post(self._settlements.flush)

    def start(self, method: Callable[[], Settlement]) -> bool:
        """Call the `start` of a lease, from any thread, and return whether its message may be processed."""
        assert self._consuming is not None
        client = self._consuming.client
        try:
            if client.green:
                client.wait_for(method)
            else:
                method().result()
        except CorgiError:
            return False
        return True

    def close(self) -> None:
        """Stop the consumers, and return the unsettled messages to their queues."""
        if self.closed:
            return
        self.closed = True
        try:
            if self._consuming is not None and not self._inherited:
                self._close_sources()
        finally:
            self._consumers, self._by_topic, self._sources, self._unsettled = {}, {}, [], {}
            self._owner.close_channel(self)
            self.connection = None

    def _close_sources(self) -> None:
        for tag, message in reversed(list(self._unsettled.items())):
            if message.arrival.lease is None:
                self.basic_reject(tag, requeue=True)
        if self._queues is not None:
            self._await_results()
        self._flush()
        self._post(self._owner.broker.starts.acknowledge_all, self._queues)
        sources = {self._queues, self._polled, *[consumer.source for consumer in self._consumers.values()]}
        for source in sources:
            if isinstance(source, Mailbox):
                source.unwatch(self._owner.waker)
        if others := [source for source in sources if source is not None and not isinstance(source, Mailbox)]:
            self._close(*others)

    def _await_results(self) -> None:
        """Wait for the results of finished tasks. Only a warm shutdown outlasts an outage; otherwise they run again."""
        client = self._owner.broker.client
        pending = PendingResults.of(client)
        while True:
            with suppress(CorgiError):
                pending.wait(limit=limits.at_most(RESULTS_WAIT_S))
            if client.closed or not (pending.unstored() and private.is_in_warm_shutdown()):
                return

    def _close(self, *sources: Source) -> None:
        """Close sources within one time limit. After an error, their messages return when the session ends."""

        async def close() -> None:
            for source in sources:
                with suppress(CorgiError):
                    await source.close()

        with suppress(CorgiError):
            self._owner.broker.client.wait_for(close, limit=limits.CLOSING)

    # Internals

    @property
    def _inherited(self) -> bool:
        """Whether the sources belong to the parent process, or to a client that was closed."""
        return self._consuming is not None and self._consuming.client.closed

    def _use_sources(self) -> Broker:
        if self._inherited:
            self._consumers, self._by_topic, self._sources, self._unsettled = {}, {}, [], {}
            self._queues = self._polled = None
        if self._consuming is not self._owner.broker:
            self._consuming = self._owner.broker
            self._settlements = Settlements(self._consuming.client.post, self._count_unstarted)
        return self._owner.broker

    def _count_unstarted(self) -> int:
        """Return the number of prefetched tasks. Any thread may call it."""
        buffered = 0 if self._queues is None else len(self._queues.buffer)
        return buffered + sum(not message.started for message in list(self._unsettled.values()))

    def _is_temporary(self, queue: str) -> bool:
        return queue in self._owner.temporary or (is_reply_name(queue) and queue not in self._owner.broker.durable)

    def has_topic(self, queue: str) -> bool:
        """Return whether a queue is a topic. That includes a temporary queue that workers may share."""
        return not self._is_temporary(queue) or not (self._owner.temporary.get(queue) or is_reply_name(queue))

    def _reply_key(self, queue: str) -> str | None:
        """Return the key of a reply queue, or None for a queue of broadcasts."""
        exchange, routing_key = next(iter(self._owner.temporary.get(queue, ())), ("", queue))
        broadcast = self._owner.broker.routes.kind(exchange) in ("fanout", "topic")
        return None if broadcast else reply_key(exchange, routing_key)

    def _call[T](self, function: Callable[[Corgi], Awaitable[T]]) -> T:
        broker = self._owner.broker
        try:
            return broker.declare(function) if private.is_publishing() else broker.call(function)
        except CorgiError as error:
            message = private.message_being_published()  # a retry repeats its declarations, and reports their error
            if isinstance(message, Envelope) and broker.publications.is_interrupted(message):
                raise translated(write_error(error, in_doubt=True)) from None
            raise translated(error) from None

    def _post(self, function: Callable[..., object], *arguments: object) -> None:
        if self._consuming is not None:
            with suppress(CorgiError):
                self._consuming.client.post(function, *arguments)


def _rejection(message: Message) -> str:
    """Return the reason for a dead letter. Celery rejects an invalid task while it handles the exception."""
    error = sys.exception()
    if isinstance(error, KeyError) and error.args == (message.headers.get("task"),):
        return f"NotRegistered: {error}"
    return "rejected by the consumer" if error is None else f"{type(error).__name__}: {error}"


def _not_found(kind: str, name: str) -> Any:
    return ChannelError(f"NOT_FOUND - no {kind} {name!r}", None, f"Channel.{kind}_declare", NOT_FOUND)
