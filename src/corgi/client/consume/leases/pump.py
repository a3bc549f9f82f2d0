"""The state of a receiver.

The event loop moves messages from a ``QueueSource`` to an inbox, where any thread may take them. Settlements travel
back through a queue that the event loop drains, so a burst of them costs one thread switch.

Invariant: the messages in the inbox, and those that were received and not settled, never exceed the prefetch limit.
(Lowering the limit takes nothing away from the application.)
"""

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.client.arguments import between
from corgi.client.consume.delivered import Decode, Delivered, decoded_value, not_delivered
from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.leases import receipts
from corgi.client.consume.leases.held_messages import REPORTED
from corgi.client.consume.leases.inbox import Inbox
from corgi.client.consume.leases.queue_partition import WorkerMessage
from corgi.client.consume.leases.queue_source import QueueSource
from corgi.client.consume.options import check_queues
from corgi.client.consume.received import Received, Settlement
from corgi.client.consume.retry_policy import Rejected, RetryRequested, reason_text
from corgi.client.consume.verdicts import ACKNOWLEDGE, RELEASE, Action, Decision
from corgi.client.core.continuations import Continuation
from corgi.client.core.routing import TopicRoute
from corgi.client.tasks import start_task
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell
from corgi.wire.queue_bounds import DELAY_MS_MAX, ROOM_MAX

logger = logging.getLogger("corgi.client")
OnRevoked = Callable[[list[Received[Any]]], object]
_RECEIPT_ACTIONS = {
    Action.ACKNOWLEDGE: "ack",
    Action.RETRY: "retry",
    Action.POSTPONE: "postpone",  # refused; it gets here only if the lease was extended in the meantime
    Action.REJECT: "reject",
    Action.RELEASE: "retry",
}


class Lease:
    """One delivery, as a ``Received`` message refers to it. Any thread may call it."""

    __slots__ = ("_continuation", "_once", "_resets", "_start", "message", "pump")

    def __init__(self, pump: Pump, message: WorkerMessage) -> None:
        self.pump = pump
        self.message = message
        self._resets = message.held.work.resets
        self._once = threading.Lock()
        self._start: Settlement | None = None
        self._continuation: Continuation | None = None

    @property
    def settled(self) -> bool:
        return self._once.locked()

    @property
    def leased(self) -> bool:
        return not self.settled and bool(self.message.held.is_leased(self.message))

    @property
    def cancelled(self) -> bool:
        return self.message.cancelled or (self._continuation is not None and self._continuation.cancelled)

    @property
    def receipt(self) -> str:
        return str(receipts.receipt_of(self.message, self.pump.attempts, self._resets))

    def start(self) -> Settlement:
        if self._start is None:
            self._start = self.pump.start(self.message)
        return self._start

    def keep_running(self) -> None:
        """Report the job as running until ``finish``, even once it is acknowledged."""
        self._continuation = Continuation(self.pump.shell.precise_time())
        self._continuation.cancelled = self.message.cancelled
        self.message.held.work.continuations.running[Offset(self.message.offset)] = self._continuation

    def finish(self) -> None:
        """Reverse ``keep_running``."""
        running = self.message.held.work.continuations.running
        if self._continuation is not None and running.get(Offset(self.message.offset)) is self._continuation:
            running.pop(Offset(self.message.offset), None)

    def settle(self, verdict: Decision) -> Settlement:
        """Validate the verdict in the caller's thread, and pass it to the event loop."""
        failure = None
        if verdict is not ACKNOWLEDGE and verdict is not RELEASE:
            failure = self._failure_for(verdict)
            if verdict.action is Action.RETRY and not verdict.reason:
                verdict = verdict._replace(reason=reason_text(failure))
        if not self._once.acquire(blocking=False):
            raise not_delivered(self.message)
        return self.pump.submit(partial(self._settle, verdict, failure))

    def _failure_for(self, verdict: Decision) -> Exception:
        if verdict.action is Action.POSTPONE and self.message.handed_over:
            text = "a message cannot be postponed after its lease was extended, or settled by its receipt"
            raise CorgiError("invalid-argument", text, hint="use retry(), which counts an attempt")
        return self.pump.failure_for(verdict, DELAY_MS_MAX / 1000)

    def _settle(self, verdict: Decision, failure: Exception | None, settlement: Settlement) -> None:
        if self.message.handed_over:
            after = failure.after_s if isinstance(failure, RetryRequested) else 0
            action = cast("Any", _RECEIPT_ACTIONS[verdict.action])
            by_receipt = receipts.Verdict(self.receipt, action, after, verdict.reason)
            self.pump.settle_by_receipt(self.message.topic, by_receipt, settlement)
        else:
            self.pump.settle(self.message, verdict, failure, settlement)

    def record_failure(self, reason: str, dead_letter: bool) -> Settlement:
        return self.pump.submit(partial(self.pump.record_failure, self.message, reason, dead_letter))

    def record_ending(self, outcome: int, text: str) -> Settlement:
        return self.pump.submit(partial(self.pump.record_ending, self.message, outcome, text))


class Pump:
    """The state of a receiver, and the ``SourceListener`` of its source.

    Only ``take``, ``start``, ``submit`` and the inbox may be used outside the event loop.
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
        reserve: bool,
        on_revoked: OnRevoked | None,
    ) -> None:
        self.shell = shell
        self.topics = topics
        self.prefetch = prefetch
        self.attempts = failures.policy.attempts
        self._requests: set[asyncio.Task[None]] = set()
        self.inbox: Inbox[Received[Any]] = Inbox()
        self.closing = False
        self.failure_for = failures.failure_for
        self._failures = failures
        self._decode = decode
        self._reserve = reserve
        self._on_revoked = on_revoked
        self._started = Settlement(shell.loop)
        self._started.resolve(None)
        self._unsettled: dict[int, Received[Any]] = {}  # in the inbox or with the application, by the message's id()
        self._changed = asyncio.Event()
        self._fill_due = False
        self._calls: deque[tuple[Callable[[Settlement], None], Settlement]] = deque()
        self._calls_lock = threading.RLock()  # a signal handler may interrupt its holder
        self._calls_ended = False
        self._routes: list[TopicRoute] = []
        self._source = QueueSource(
            shell, (), group, session_ms, failures, exact=True, deliver_exhausted=deliver_exhausted
        )
        self._source.listener = self
        del shell.on_close[self._source.close]
        shell.on_close[self.close] = None
        self._changing_topics = asyncio.Lock()
        self._starting = start_task(self._attach(), loop=shell.loop)

    # Any thread

    def take(self, limit: int, timeout_s: float | None) -> list[Received[Any]]:
        """Take messages from the inbox, and start them unless they are only reserved."""
        messages = self.inbox.take(limit, timeout_s)
        if not self._reserve:
            starts = [one.start() for one in messages if one._lease.message._suspect]
            if (pending := next((start for start in starts if not start.done), None)) is not None:
                self.inbox.hold(messages)  # another message could crash the process before these have run
                pending.add_done_callback(lambda _: self.submit(self._resume))
                return []
        taken = []
        for received in messages:
            message = received._lease.message
            if message.held.is_leased(message) if self._reserve else message.held.start(message):
                taken.append(received)
            else:
                _ = self.submit(partial(self.settle, message, RELEASE, None))
        return taken

    def start(self, message: WorkerMessage) -> Settlement:
        if message._suspect and not message.state:
            return self.submit(partial(self._start_suspect, message))
        if message.held.start(message):
            return self._started
        _ = self.submit(partial(self.settle, message, RELEASE, None))
        refused = Settlement(self.shell.loop)
        refused.resolve(not_delivered(message))
        return refused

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
        excess = len(self._unsettled) - prefetch
        if excess > 0:
            self._give_back(lambda waiting: list(waiting)[-excess:])
        self._source.select(self._routes, prefetch)
        self.notify()

    def drain(self) -> None:
        self.set_prefetch(0)
        self._source.drain()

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
        self, message: WorkerMessage, verdict: Decision, failure: Exception | None, settlement: Settlement
    ) -> None:
        source = self._source
        self._unsettled.pop(id(message), None)
        if not source.holds(message):
            settlement.resolve(not_delivered(message))
        elif verdict is RELEASE:
            message.held.release(message, settlement.resolve)
        else:
            message.held.watchers[message.offset] = settlement.resolve
            message.state = message.state or REPORTED  # so that it is not withdrawn while its dead letter is written
            if failure is None:
                source.ack(message)
            else:
                self._failures.fail(source, message, failure, verdict.reason)

    def settle_by_receipt(self, topic: str, verdict: receipts.Verdict, settlement: Settlement) -> None:
        async def send() -> None:
            try:
                settlement.resolve((await receipts.settle(self.shell, topic, [verdict]))[0])
            except CorgiError as error:
                settlement.resolve(error)

        task = start_task(send(), loop=self.shell.loop)
        self._requests.add(task)
        task.add_done_callback(self._requests.discard)

    def record_failure(self, message: Delivered[Any], reason: str, dead_letter: bool, settlement: Settlement) -> None:
        self._failures.record(message, reason, settlement.resolve, dead_letter=dead_letter)

    def record_ending(self, message: Delivered[Any], outcome: int, text: str, settlement: Settlement) -> None:
        self._failures.record_ending(message, outcome, text)
        settlement.resolve(None)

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
            await asyncio.gather(*self._requests)
        finally:
            self.inbox.close()
            self._unsettled.clear()  # each refers to this pump

    # SourceListener

    computes = False

    @property
    def running(self) -> int:
        return len(self._unsettled)

    @property
    def idle(self) -> bool:
        return len(self._unsettled) < self.prefetch

    def notify(self) -> None:
        if self._source.error is not None:
            self._end(self._source.error)
        elif not self._fill_due:
            self._fill_due = True
            self.shell.loop.call_soon(self._fill)

    def cancelled(self, messages: Sequence[Delivered[Any]]) -> None:
        """Do nothing: the application can ask ``Received.cancelled``."""

    def revoked(self, holder: object, kept: Container[int] = ()) -> None:
        def is_lost(received: Received[Any]) -> bool:
            return received._lease.message.held is holder and received.offset not in kept

        for received in self.inbox.remove(partial(filter, is_lost)):
            self._unsettled.pop(id(received._lease.message), None)
        reserved = []
        for received in list(filter(is_lost, self._unsettled.values())):
            message = received._lease.message
            if message.handed_over or not message.state:
                del self._unsettled[id(message)]
                reserved += [received] * (not message.handed_over)
        if reserved and self._reserve and self._on_revoked is not None:
            try:
                self._on_revoked(reserved)
            except Exception:
                logger.exception("the on_revoked callback of a receiver has raised an exception")
        self.notify()

    # Internals

    async def _attach(self) -> None:
        try:
            await self.set_topics(self.topics)
        except CorgiError as error:
            self._end(error)

    def _start_suspect(self, message: WorkerMessage, settlement: Settlement) -> None:
        def confirmed(started: bool) -> None:
            if not started:
                self._unsettled.pop(id(message), None)
            settlement.resolve(None if started else not_delivered(message))

        self._source.start_suspect(message, confirmed)

    def _resume(self, _settlement: Settlement) -> None:
        self.inbox.resume()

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
        while self.idle and self.inbox.error is None and (message := self._source.take(reserve=True)) is not None:
            try:
                value = message.value if self._decode is None else decoded_value(self._decode, message)
            except Rejected as error:
                self._failures.fail(self._source, message, error)
                continue
            admitted.append(
                Received(
                    message.topic, message.partition, message.offset, message.timestamp, message.key, value,
                    message.headers, message.attempt, not self._failures.policy.allows(message.attempt),
                    message._suspect, Lease(self, message),
                )
            )  # fmt: skip
            self._unsettled[id(message)] = admitted[-1]
        if admitted:
            self.inbox.put(admitted)
        self._changed.set()

    def _give_back(self, choose: Callable[[deque[Received[Any]]], list[Received[Any]]]) -> None:
        """Release messages that the application has not received yet."""
        for received in self.inbox.remove(choose):
            self.settle(received._lease.message, RELEASE, None, Settlement(self.shell.loop))
