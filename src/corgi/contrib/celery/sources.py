"""The three sources of a consumer's messages: durable queues, broadcasts and replies.

A task in the client's thread fills each source's buffer and signals a `Waker`. The consumer's thread empties it.
"""

import asyncio
import logging
import os
import select
import time
import weakref
from collections import deque
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from itertools import compress
from typing import Any, NamedTuple, override

from corgi import Corgi, CorgiError, Message, Received, Receiver, Subscription
from corgi.contrib import jobs
from corgi.contrib.celery import bodies, records
from corgi.contrib.celery.broker import Broker
from corgi.contrib.celery.records import Envelope
from corgi.contrib.celery.routes import matches

logger = logging.getLogger("corgi.celery")
PREFETCH_MAX = 10_000
BUFFERED_MAX = 10_000  # broadcasts or replies that wait for the consumer; the rest wait in the cluster
FULL_PAUSE_S = 0.05
MAILBOX_IDLE_S = 30.0  # how long a reply queue stays attached without a consumer
GET_S = 2.0  # how long a poll waits for a message that is known to exist


class Arrival(NamedTuple):
    """A message for a consumer. Only one from a durable queue has a lease."""

    envelope: Envelope
    lease: Received[bytes] | None = None
    revoked: bool = False
    redelivered: bool = False


class Waker:
    """A descriptor that is readable after `wake`. It closes when it is collected, so a late `wake` is harmless."""

    def __init__(self) -> None:
        self.fd, self._write_fd = os.pipe()
        self._signalled = False
        for fd in (self.fd, self._write_fd):
            os.set_blocking(fd, False)
            weakref.finalize(self, os.close, fd).atexit = False

    def wake(self) -> None:
        if not self._signalled:
            self._signalled = True
            os.write(self._write_fd, b"\0")

    def clear(self) -> None:
        """Reset the descriptor. Check the buffers again afterwards, because a concurrent `wake` may be lost."""
        with suppress(BlockingIOError):
            os.read(self.fd, 4096)
        self._signalled = False

    def wait(self, timeout_s: float | None) -> None:
        poller = select.poll()  # gevent's, if that is in use
        poller.register(self.fd, select.POLLIN)
        poller.poll(None if timeout_s is None else timeout_s * 1000)


class Source:
    """A buffer of messages.

    Attributes:
        error: Why no more messages will arrive, if so.
        wakers: Those of the connections that consume from this source.
    """

    def __init__(self, broker: Broker) -> None:
        self.buffer: deque[Arrival] = deque()
        self.error: Exception | None = None
        self.wakers: tuple[weakref.ref[Waker], ...] = ()
        self.broker = broker
        self._tasks: list[asyncio.Task[None]] = []

    def watch(self, waker: Waker) -> None:
        self.wakers = (*[one for one in self.wakers if one() not in (None, waker)], weakref.ref(waker))
        waker.wake()

    def requeue(self, arrival: Arrival) -> None:
        self.buffer.appendleft(arrival._replace(redelivered=True))
        self._notify()

    async def close(self) -> None:
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _notify(self) -> None:
        for reference in self.wakers:
            if (waker := reference()) is not None:
                waker.wake()

    def _start(self, pump: Coroutine[Any, Any, None]) -> None:
        task = self.broker.client.spawn(pump)
        task.add_done_callback(self._ended)
        self._tasks.append(task)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if task in self._tasks:
            self._tasks.remove(task)
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self.error = error
            self._notify()

    def _add(self, record: Message[bytes]) -> None:
        try:
            self.buffer.append(Arrival(records.decode(record.value, record.headers)))
        except ValueError as error:
            logger.warning("skipped %s at offset %d: %s", record.topic, record.offset, error)

    async def _wait_for_space(self) -> None:
        while len(self.buffer) >= BUFFERED_MAX:  # noqa: ASYNC110 - the consumer's thread cannot set an event cheaply
            await asyncio.sleep(FULL_PAUSE_S)


class Queues(Source):
    """The durable queues of one channel, which share its prefetch limit. Their messages are only reserved.

    Attributes:
        revoked: Whether leases have ended since the consumer's thread last reset this.
    """

    def __init__(self, broker: Broker, prefetch: int) -> None:
        super().__init__(broker)
        self.revoked = False
        self._prefetch = prefetch
        self._draining = False
        self._receiver: Receiver[bytes] | None = None
        self._held: list[Received[bytes]] = []  # by `get`

    async def select(self, mq: Corgi, topics: Sequence[str]) -> None:
        """Receive from these topics from now on. Messages of other topics can still be settled."""
        if self._receiver is None:
            self._receiver = self._open(mq, self._prefetch)
            self._start(self._pump(self._receiver))
        await self._receiver.set_topics(topics)

    def set_prefetch(self, prefetch: int) -> None:
        self._prefetch = prefetch
        if self._receiver is not None and not self._draining:
            self._receiver.set_prefetch(_limited(prefetch))

    def drain(self) -> None:
        """Take nothing more, and return the messages that have not started."""
        self._draining = True
        if self._receiver is not None:
            self._receiver.drain()

    def note_revoked(self, _lease: object = None) -> None:
        """Have the consumer's thread drop the messages whose leases have ended. Any thread may call this."""
        self.revoked = True
        self._notify()

    async def get(self, mq: Corgi, queue: str) -> Arrival | None:
        """Take one message, and keep its lease until it is settled or this source is closed."""
        if not await jobs.creating(lambda: self.broker.length(mq, queue), lambda: self.broker.create_queue(mq, queue)):
            return None
        if self._receiver is None:
            self._receiver = self._open(mq, PREFETCH_MAX)
        receiver = self._receiver
        self._held = [lease for lease in self._held if not lease.settled]
        receiver.set_prefetch(min(len(self._held) + 1, PREFETCH_MAX))
        await receiver.set_topics([self.broker.cluster.queue(queue)])
        try:
            leases = await receiver.receive(1, GET_S)
        finally:
            await receiver.set_topics([])
        self._held += leases
        return next(iter(await self._arrivals(leases)), None)

    @override
    async def close(self) -> None:
        """Store the pending acknowledgements, and return the other messages without counting an attempt."""
        await super().close()
        self.buffer.clear()
        if self._receiver is not None:
            await self._receiver.close()

    def _open(self, mq: Corgi, prefetch: int) -> Receiver[bytes]:
        options = self.broker.cluster.options
        self.broker.client.connection.serves_tasks = True
        return mq.receiver(
            [], group=jobs.GROUP, prefetch=0 if self._draining else _limited(prefetch), attempts=options.attempts,
            session_timeout=options.session_timeout, deliver_exhausted=True, reserve=True, on_revoked=self.note_revoked,
        )  # fmt: skip

    async def _pump(self, receiver: Receiver[bytes]) -> None:
        while True:
            self.buffer += await self._arrivals(await receiver.receive(PREFETCH_MAX))
            self._notify()

    async def _arrivals(self, leases: Sequence[Received[bytes]]) -> list[Arrival]:
        arrivals: list[Arrival] = []
        delayed = []
        for lease in await self._without_lost(leases):
            try:
                envelope = records.decode(await self._body(lease), lease.headers)
            except ValueError as error:
                if lease.leased:
                    _ = lease.reject(str(error))
                continue
            if envelope.headers.get("eta"):
                delayed.append(len(arrivals))
            arrivals.append(Arrival(envelope, lease, False, lease.attempt > 1 or lease.suspect))
        if delayed:
            revoked = await asyncio.gather(*[self._is_revoked(arrivals[at].envelope) for at in delayed])
            for at in [at for at, found in zip(delayed, revoked, strict=True) if found]:
                arrivals[at] = arrivals[at]._replace(revoked=True)
        return arrivals

    async def _without_lost(self, leases: Sequence[Received[bytes]]) -> Sequence[Received[bytes]]:
        """Acknowledge the tasks that only held their keys when their worker died. Their start marks fail them."""
        starts = self.broker.starts
        again = [lease for lease in leases if lease.key is not None and await starts.may_have_started(lease)]
        if not again:
            return leases
        marked = await asyncio.gather(*map(starts.is_marked, again))
        lost = {id(lease): lease for lease in compress(again, marked)}
        for lease in lost.values():
            if lease.leased:
                _ = lease.ack()
        return [lease for lease in leases if id(lease) not in lost]

    async def _body(self, lease: Received[bytes]) -> bytes | None:
        if (reference := lease.header(bodies.HEADER)) is None:
            return lease.value
        connection, large = self.broker.client.connection, self.broker.bodies
        return await connection.persist(lambda mq: large.load(mq, reference), "read a large task")

    async def _is_revoked(self, task: Envelope) -> bool:
        connection, revocations = self.broker.client.connection, self.broker.revocations
        return await connection.persist(lambda mq: revocations.covers(mq, task), "read the revocations")


class Broadcasts(Source):
    """A temporary queue of fanout or topic exchanges. It gets the messages that are published after `open`."""

    async def open(self, mq: Corgi, bindings: Sequence[tuple[str, str]]) -> None:
        """Subscribe to the exchanges. Each binding is an exchange and a routing key or pattern."""
        for exchange in sorted({exchange for exchange, _ in bindings}):
            await self.broker.announce_listener(mq, exchange)
            subscription = mq.subscribe(self.broker.cluster.broadcast(exchange))
            await subscription.ready()
            self._start(self._pump(mq, subscription, exchange, [key for name, key in bindings if name == exchange]))

    async def _pump(self, mq: Corgi, subscription: Subscription[bytes], exchange: str, patterns: list[str]) -> None:
        while True:
            try:
                async with subscription:
                    await self._read(subscription, self.broker.routes.kind(exchange), patterns)
                return
            except CorgiError as error:
                if error.code != "offset-out-of-range":
                    raise
            logger.warning("messages of the exchange %r expired before this consumer read them", exchange)
            subscription = mq.subscribe(subscription.topic, start="earliest")

    async def _read(self, subscription: Subscription[bytes], kind: str | None, patterns: list[str]) -> None:
        async for batch in subscription.batches():
            keys = {record.key or b"" for record in batch}
            wanted = {key for key in keys if any(matches(kind, one, key.decode(errors="replace")) for one in patterns)}
            if wanted:
                for record in batch:
                    if (record.key or b"") in wanted:
                        self._add(record)
                self._notify()
                await self._wait_for_space()


class Mailbox(Source):
    """A reply queue. Only this process reads it, so messages are acknowledged on arrival and requeued in memory.

    The reader is detached when it is idle. Replies then wait in the cluster.
    """

    def __init__(self, broker: Broker, key: str) -> None:
        super().__init__(broker)
        self._key = key
        self._used_at = time.monotonic()
        self._arrived = asyncio.Event()

    @classmethod
    async def open(cls, broker: Broker, mq: Corgi, key: str) -> Mailbox:
        """Return the process's mailbox for a key, with the first of the messages that are already stored."""
        mailbox: Mailbox = broker.mailboxes.get(key) or broker.mailboxes.setdefault(key, cls(broker, key))
        mailbox._used_at = time.monotonic()
        if not mailbox._tasks:
            topic = broker.cluster.replies
            stored = await jobs.creating(
                lambda: mq.queues.peek(topic, key, group=jobs.GROUP, limit=1), lambda: broker.create_replies(mq)
            )
            if not mailbox._tasks:
                mailbox.error = None
                mailbox._arrived.clear()
                mailbox._start(mailbox._pump(mq))
            with suppress(TimeoutError):
                async with asyncio.timeout(GET_S if stored else 0):
                    await mailbox._arrived.wait()
        return mailbox

    def unwatch(self, waker: Waker) -> None:
        self._used_at = time.monotonic()
        self.wakers = tuple([one for one in self.wakers if one() not in (None, waker)])

    async def _pump(self, mq: Corgi) -> None:
        async with mq.queue(self.broker.cluster.replies, self._key, group=jobs.GROUP) as reader:
            while any(one() for one in self.wakers) or time.monotonic() - self._used_at < MAILBOX_IDLE_S:
                with suppress(TimeoutError):
                    async with asyncio.timeout(MAILBOX_IDLE_S):
                        async for message in reader:
                            self._add(message)
                            message.ack()
                            self._arrived.set()
                            self._notify()
                            await self._wait_for_space()
                        return
            self._tasks.clear()  # from now on, `open` starts another reader
            if not self.buffer:
                self.broker.mailboxes.pop(self._key, None)


def _limited(prefetch: int) -> int:
    """Return the receiver's limit for AMQP's, in which 0 means none."""
    return min(prefetch or PREFETCH_MAX, PREFETCH_MAX)
