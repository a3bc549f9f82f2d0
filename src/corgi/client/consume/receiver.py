"""``mq.receiver``: pulling messages from topics with queues, to settle them later from any thread.

The event loop moves messages from a ``QueueSource`` to an inbox, where any thread may take them. Settlements travel
back through a queue that the event loop drains, so a burst of them costs one thread switch.

Invariant: the messages in the inbox, and those that were received and not settled, never exceed the prefetch limit.
(Lowering the limit takes nothing away from the application.)
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, between, group_name, seconds
from corgi.client.consume.delivered import Delivered, not_delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.inbox import Inbox
from corgi.client.consume.options import session_milliseconds, topic_names
from corgi.client.consume.queue_reader import check_queues
from corgi.client.consume.queue_source import QueueSource
from corgi.client.consume.received import Received, Settlement
from corgi.client.consume.retry_policy import ATTEMPTS_MAX, Rejected, RetryPolicy
from corgi.client.consume.runner import Decode, decoded_value
from corgi.client.core.routing import TopicRoute
from corgi.client.shell import Shell
from corgi.client.topics import route_of
from corgi.wire.queue_bounds import ROOM_MAX

logger = logging.getLogger("corgi.client")
V = TypeVar("V")
PREFETCH_DEFAULT = 16


class Receiver(Generic[V]):
    """Pulls messages from topics with queues. Returned by `Corgi.receiver`.

    Use it with `async with`, or await `close()`. Iterating over it yields one message at a time.
    """

    def __init__(self, pump: Pump) -> None:
        self._pump = pump

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics that it receives from."""
        return self._pump.topics

    @property
    def prefetch(self) -> int:
        """The maximum number of unsettled messages."""
        return self._pump.prefetch

    async def receive(self, limit: int = 1, timeout: Duration | None = None) -> list[Received[V]]:
        """Return up to `limit` messages as soon as there is one.

        Args:
            limit: The maximum number of messages.
            timeout: How long to wait for the first message. 0 does not wait, and None waits indefinitely.

        Returns:
            The messages, or an empty list after the timeout.

        Raises:
            CorgiError: `unknown-topic`, `invalid-argument` if a topic has no queues, or `closed`.
        """
        pump, timeout_s = self._pump, receive_timeout(limit, timeout)
        pump.shell.check_loop()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not (messages := pump.take(limit, 0)) and timeout_s != 0:
                    await pump.wait()
                return messages
        return []

    def fileno(self) -> int:
        """Return a descriptor that is readable while `receive` would not wait. Poll it, but do not read it."""
        return self._pump.inbox.fileno()

    def set_prefetch(self, prefetch: int) -> None:
        """Change the prefetch limit. 0 stops deliveries; received messages stay leased until they are settled.

        Raises:
            CorgiError: `invalid-argument` unless the limit is from 0 to 10,000.
        """
        self._pump.set_prefetch(prefetch)

    async def set_topics(self, topics: str | Iterable[str]) -> None:
        """Receive from these topics from now on. Received messages of other topics can still be settled.

        Raises:
            CorgiError: `unknown-topic`, or `invalid-argument` if a topic has no queues. Nothing changes then.
        """
        await self._pump.set_topics(topic_names(topics, allow_empty=True))

    async def ready(self) -> None:
        """Wait until the leaders of all partitions have registered this receiver.

        Raises:
            CorgiError: As for `receive`.
        """
        await self._pump.ready()

    async def close(self) -> None:
        """Store the pending settlements, and return all unsettled messages without counting an attempt."""
        await self._pump.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Received[V]:
        try:
            return (await self.receive())[0]
        except CorgiError:
            if self._pump.closing:
                raise StopAsyncIteration from None
            raise

    async def __aenter__(self) -> Self:
        try:
            await self.ready()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


class Lease:
    """One delivery, as a ``Received`` message refers to it. Any thread may call it."""

    __slots__ = ("_once", "message", "pump")

    def __init__(self, pump: Pump, message: Delivered[Any]) -> None:
        self.pump = pump
        self.message = message
        self._once = threading.Lock()

    @property
    def settled(self) -> bool:
        return self._once.locked()

    def settle(self, verdict: str, request: Exception | None, reason: str) -> Settlement:
        if not self._once.acquire(blocking=False):
            raise not_delivered(self.message)
        return self.pump.submit(partial(self.pump.settle, self.message, verdict, request, reason))

    def record_failure(self, reason: str, dead_letter: bool) -> Settlement:
        return self.pump.submit(partial(self.pump.record_failure, self.message, reason, dead_letter))


class Pump:
    """The state of a receiver, and the ``SourceListener`` of its source.

    Only ``take``, ``submit`` and the inbox may be used outside the event loop.
    """

    def __init__(
        self,
        shell: Shell,
        topics: tuple[str, ...],
        group: str,
        prefetch: int,
        failures: FailureHandler,
        session_ms: int,
        decode: Decode | None,
        *,
        deliver_exhausted: bool,
    ) -> None:
        self.shell = shell
        self.topics = topics
        self.prefetch = prefetch
        self.inbox: Inbox[Received[Any]] = Inbox()
        self.closing = False
        self._failures = failures
        self._decode = decode
        self._unsettled = 0  # in the inbox or with the application
        self._changed = asyncio.Event()
        self._fill_due = False
        self._calls: deque[tuple[Callable[[Settlement], None], Settlement]] = deque()
        self._calls_lock = threading.Lock()
        self._calls_ended = False
        self._routes: list[TopicRoute] = []
        self._source = QueueSource(
            shell, (), group, session_ms, failures, self, exact=True, deliver_exhausted=deliver_exhausted
        )
        del shell.on_close[self._source.close]
        shell.on_close[self.close] = None
        self._changing_topics = asyncio.Lock()
        self._starting = shell.loop.create_task(self._start())

    # Any thread

    def take(self, limit: int, timeout_s: float | None) -> list[Received[Any]]:
        """Take messages from the inbox. Those whose lease expired while the process was paused are dropped."""
        messages = self.inbox.take(limit, timeout_s)
        now = self.shell.loop.time()
        if expired := [one for one in messages if not one._lease.message.held.work.trusted_at(now)]:
            for message in expired:
                _ = message.release()
            return [message for message in messages if not message.settled]
        return messages

    def submit(self, call: Callable[[Settlement], None]) -> Settlement:
        """Have the event loop call a function that resolves the returned settlement."""
        settlement = Settlement(self.shell.loop)
        with self._calls_lock:
            if not self._calls_ended:
                with suppress(RuntimeError):  # the event loop is closed
                    if not self._calls:
                        self.shell.loop.call_soon_threadsafe(self._run_calls)
                    self._calls.append((call, settlement))
                    return settlement
        settlement.resolve(CorgiError("closed", "the receiver is closed"))
        return settlement

    # The application's calls, in the event loop

    async def wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def ready(self) -> None:
        self.shell.check_loop()
        while self.inbox.error is None:
            if self._starting.done() and all(partition.attached_once for partition in self._source.partitions):
                return
            await self.wait()
        raise self.inbox.error.copy()

    def set_prefetch(self, prefetch: int) -> None:
        self.prefetch = between(prefetch, "prefetch", 0, ROOM_MAX)
        excess = self._unsettled - prefetch
        if excess > 0:
            self._give_back(lambda waiting: list(waiting)[-excess:])
        self._source.select(self._routes, prefetch)
        self.notify()

    async def set_topics(self, topics: tuple[str, ...]) -> None:
        async with self._changing_topics:
            routes = [await route_of(self.shell, topic) for topic in topics]
            for route in routes:
                check_queues(route.info.config, route.name)
            if self.inbox.error is not None:
                raise self.inbox.error.copy()
            self.topics, self._routes = topics, routes
            self._give_back(lambda waiting: [message for message in waiting if message.topic not in topics])
            self._source.select(routes, self.prefetch)
            self.notify()

    def settle(
        self, message: Delivered[Any], verdict: str, request: Exception | None, reason: str, settlement: Settlement
    ) -> None:
        source = self._source
        self._unsettled -= 1
        if not source.holds(message):
            settlement.resolve(not_delivered(message))
        elif verdict == "release":
            message.held.release(message, settlement.resolve)
        else:
            message.held.watchers[message.offset] = settlement.resolve
            if verdict == "ack":
                source.ack(message)
            else:
                self._failures.fail(source, message, request or Rejected(), reason)

    def record_failure(self, message: Delivered[Any], reason: str, dead_letter: bool, settlement: Settlement) -> None:
        self._failures.record(message, reason, settlement.resolve, dead_letter=dead_letter)

    async def close(self) -> None:
        self.closing = True
        self.shell.on_close.pop(self.close, None)
        self._starting.cancel()
        self._end(CorgiError("closed", "the receiver is closed"))
        with self._calls_lock:
            self._calls_ended = True
        self._run_calls()
        try:
            await self._source.close()
        finally:
            self.inbox.close()

    # SourceListener

    @property
    def idle(self) -> bool:
        return self._unsettled < self.prefetch

    def notify(self, count: int = 1) -> None:
        if self._source.error is not None:
            self._end(self._source.error)
        elif not self._fill_due:
            self._fill_due = True
            self.shell.loop.call_soon(self._fill)

    def revoked(self, holder: object) -> None:
        lost = self.inbox.remove(lambda waiting: [one for one in waiting if one._lease.message.held is holder])
        self._unsettled -= len(lost)
        self.notify()

    # Internals

    async def _start(self) -> None:
        try:
            await self.set_topics(self.topics)
        except CorgiError as error:
            self._end(error)

    def _end(self, error: CorgiError) -> None:
        self.inbox.end(error)
        self._changed.set()

    def _run_calls(self) -> None:
        with self._calls_lock:
            calls, self._calls = self._calls, deque()
        for call, settlement in calls:
            call(settlement)
        self._fill()

    def _fill(self) -> None:
        self._fill_due = False
        admitted: list[Received[Any]] = []
        while self.idle and self.inbox.error is None and (message := self._source.take()) is not None:
            try:
                value = message.value if self._decode is None else decoded_value(self._decode, message)
            except Rejected as error:
                self._failures.fail(self._source, message, error)
                continue
            self._unsettled += 1
            admitted.append(
                Received(
                    message.topic, message.partition, message.offset, message.timestamp, message.key, value,
                    message.headers, message.attempt, message.attempt > self._failures.policy.attempts,
                    Lease(self, message),
                )
            )  # fmt: skip
        if admitted:
            self.inbox.put(admitted)
        self._changed.set()

    def _give_back(self, choose: Callable[[deque[Received[Any]]], list[Received[Any]]]) -> None:
        """Release messages that the application has not received yet."""
        for received in self.inbox.remove(choose):
            self.settle(received._lease.message, "release", None, "", Settlement(self.shell.loop))


def start_pump(
    shell: Shell,
    topics: str | Iterable[str],
    group: str,
    decode: Decode | None = None,
    *,
    prefetch: int = PREFETCH_DEFAULT,
    attempts: int | None = None,
    backoff: Duration = "100ms",
    backoff_max: Duration = "30s",
    session_timeout: Duration = "10s",
    deliver_exhausted: bool = False,
) -> Pump:
    """Validate the arguments of ``Corgi.receiver`` and start to attach."""
    shell.check_loop()
    policy = RetryPolicy.from_arguments(
        ATTEMPTS_MAX if attempts is None else attempts, backoff, backoff_max, shell.chance
    )
    return Pump(
        shell, topic_names(topics, allow_empty=True), group, between(prefetch, "prefetch", 0, ROOM_MAX),
        FailureHandler(shell, group_name(group), policy, queues=True), session_milliseconds(session_timeout), decode,
        deliver_exhausted=deliver_exhausted,
    )  # fmt: skip


def receive_timeout(limit: int, timeout: Duration | None) -> float | None:
    """Validate the arguments of ``receive``, and return the timeout in seconds."""
    between(limit, "limit", 1, ROOM_MAX)
    return timeout if timeout is None else 0 if timeout == 0 else seconds(timeout, "timeout")
