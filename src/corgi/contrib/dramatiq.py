"""A Dramatiq broker and result backend: ``dramatiq.set_broker(CorgiBroker("corgi://host:7450"))``."""

import logging
import math
import os
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from typing import Any, cast, override

from dramatiq import Broker, Consumer, Message, MessageProxy, Middleware
from dramatiq.errors import ActorNotFound, BrokerError, ConnectionClosed, DecodeError, QueueJoinTimeout, QueueNotFound
from dramatiq.middleware import Pipelines, Retries, ShutdownNotifications, SkipMessage, TimeLimit
from dramatiq.results import Results
from dramatiq.results.backend import DEFAULT_TIMEOUT, Missing
from dramatiq.results.errors import ResultFailure, ResultMissing, ResultTimeout

from corgi import Corgi, CorgiError, Received
from corgi._internal import limits
from corgi.contrib.jobs import (
    GROUP,
    ProcessClient,
    ResultStore,
    check_prefix,
    client_for,
    creating,
    ensure_task_queue,
    is_transient,
    queue_topic,
)
from corgi.contrib.jobs.contexts import run_in_copy
from corgi.contrib.jobs.endings import Ending, EndingsThread
from corgi.contrib.jobs.lifecycle import TaskEndedError, record_retry
from corgi.contrib.jobs.options import ATTEMPTS_DEFAULT, LONG_SESSION_DEFAULT, WorkerOptions
from corgi.contrib.jobs.oversized import is_too_large, short_error
from corgi.contrib.jobs.pending_results import PendingResults
from corgi.contrib.jobs.prefetch import GrowingPrefetch
from corgi.contrib.jobs.result_batches import VALUE_BYTES_MAX, Result
from corgi.contrib.jobs.topics import purge_tasks
from corgi.contrib.jobs.workers import (
    TIMEOUTS,
    BlockingSource,
    FrameworkError,
    call,
    current_task,
    limit_outside_task,
    lost_workers,
    send_task,
    task_headers,
)
from corgi.contrib.private import dramatiq as private

logger = logging.getLogger("corgi.dramatiq")
JOIN_POLL_S = 0.05
RESULTS_S = 600  # Dramatiq's default result_ttl; the topic's retention grows with longer ones

_adding_middleware: ContextVar[bool] = ContextVar("corgi_adding_middleware", default=False)
_deferring: ContextVar[_Delivery | None] = ContextVar("corgi_deferring", default=None)  # its result may be stored later
# The modules of middleware that reads no result, and acts on a success only for messages with one of `_FOLLOW_UPS`.
_KNOWN_MIDDLEWARE = {
    "dramatiq.middleware.age_limit",
    "dramatiq.middleware.asyncio",
    "dramatiq.middleware.callbacks",
    "dramatiq.middleware.current_message",
    "dramatiq.middleware.group_callbacks",
    "dramatiq.middleware.pipelines",
    "dramatiq.middleware.prometheus",
    "dramatiq.middleware.retries",
    "dramatiq.middleware.shutdown",
    "dramatiq.middleware.time_limit",
    "dramatiq.results.middleware",
    "dramatiq.worker",
}
_FOLLOW_UPS = ("pipe_target", "on_success", "group_completion_uuid")


class ClusterUnavailable(FrameworkError, ConnectionClosed):
    """A failure that may pass. After `enqueue`, `in_doubt` says whether the message may be stored."""


class ResultUnavailable(ClusterUnavailable, ResultTimeout):
    """The timeout of `get_result` has passed without an answer from the cluster."""


class QueueUnavailable(ClusterUnavailable, QueueJoinTimeout):
    """The timeout of `join` has passed without an answer from the cluster."""


class RequestRefused(FrameworkError, BrokerError):
    """A failure that repeating the call cannot fix."""


class CorgiBroker(Broker):
    """Stores each queue in the topic ``PREFIX.QUEUE``. It connects on first use, once per process.

    Args:
        url: The `servers` of `corgi.connect`. By default, the cluster that the environment names.
        middleware: As for any Dramatiq broker.
        prefix: The prefix of the topic names.
        attempts: A message is dead-lettered after this many crashes while it ran in isolation. The default is 5.
        session_timeout: How long a silent worker keeps its messages, in seconds or as text such as "5m".
        **connect_options: Other arguments of `corgi.connect`, such as `profile`.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        middleware: list[Middleware] | None = None,
        prefix: str = "dramatiq",
        attempts: int = ATTEMPTS_DEFAULT,
        session_timeout: float | str = LONG_SESSION_DEFAULT,
        **connect_options: Any,
    ) -> None:
        private.check_broker()
        self._consumed: set[str] = set()  # the queues that a worker reads; `queues` also has those of other services
        super().__init__(middleware=middleware)
        self._client = partial(client_for, url, **TIMEOUTS | connect_options)
        with _translated():
            self._prefix = check_prefix(prefix)
            self._options = WorkerOptions(attempts, session_timeout)
        self._consumers: dict[tuple[threading.Thread, str], _Consumer] = {}

    @override
    def declare_queue(self, queue_name: str) -> None:
        """Register a queue for this process's worker to read. Its topic is created on first use."""
        if queue_name not in self._consumed:
            topic = self._topic_name(queue_name)
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = topic
            self._consumed.add(queue_name)
            self.emit_after("declare_queue", queue_name)

    @override
    def add_middleware(self, middleware: Middleware, **position: Any) -> None:
        """Add a middleware, and announce only the consumed queues to it. A worker finds its queues in this way."""
        token = _adding_middleware.set(True)
        try:
            super().add_middleware(middleware, **position)
        finally:
            _adding_middleware.reset(token)

    @override
    def get_declared_queues(self) -> set[str]:
        """Return the queues that this process has declared or has sent to."""
        return set(self._consumed if _adding_middleware.get() else self.queues)

    @override
    def enqueue(self, message: Message[Any], *, delay: int | None = None) -> Message[Any]:
        """Store a message durably. The cluster holds a delayed message until it is due, in milliseconds.

        The message options `broker_priority` (0 to 15, higher is sooner) and `corgi_key` are honoured.
        This process's worker starts to read the message's queue only if it knows the actor.
        """
        if message.actor_name in self.actors:
            self.declare_queue(message.queue_name)
        elif message.queue_name not in self.queues:
            self.queues[message.queue_name] = self._topic_name(message.queue_name)
        self.emit_before("enqueue", message, delay)
        topic, body = self.queues[message.queue_name], message.encode()
        options: dict[str, Any] = {
            "key": message.options.get("corgi_key"),
            "priority": message.options.get("broker_priority"),
            "headers": task_headers(message.actor_name, message.message_id, message.args, message.kwargs),
            "delay": delay / 1000 if delay and delay > 0 else None,
        }
        with _translated():
            client = self._client()
            if current_task.get() is not None:  # the new message may read the result of an earlier one
                PendingResults.of(client).wait()
            send_task(client, topic, body, **options)
        self.emit_after("enqueue", message, delay)
        return message

    @override
    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 30_000) -> Consumer:
        """Return the calling thread's consumer, which lasts until the worker closes it."""
        topic, key = self._topic(queue_name), (threading.current_thread(), queue_name)
        if key not in self._consumers:
            with _translated():
                source = BlockingSource(self._client(), [topic], prefetch, self._options)
                endings = EndingsThread(self._client(), lambda: [topic], partial(_record_ending, self), self._options)
            forget = partial(self._consumers.pop, key, None)
            consumer = self._consumers[key] = _Consumer(self, source, endings, queue_name, timeout / 1000, forget)
            is_fixed = int(os.getenv("dramatiq_queue_prefetch", "0"))  # noqa: SIM112 - Dramatiq's name
            if not (is_fixed or source.client.green):
                consumer.prefetch = GrowingPrefetch(prefetch, source.client.post, consumer.set_prefetch)
        return self._consumers[key]

    @override
    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Start a message before any middleware sees it, and return the prefetched ones when a worker stops."""
        if signal == "process_message" and isinstance(args[0], _Delivery):
            args[0].start()
        elif signal == "worker_shutdown":
            for (thread, _), consumer in list(self._consumers.items()):
                if thread in args[0].consumers.values():
                    consumer.is_stopping = True
                    consumer.source.drain()
        elif signal == "worker_thread_shutdown":  # here, so that the timeout of `Worker.stop` applies
            self._wait_for_results()
        elif signal == "worker_boot":
            for name in ("join", "pause"):
                setattr(args[0], name, partial(self._wait_for_results, getattr(args[0], name)))
        if not _withdrawn(args):
            super().emit_before(signal, *args, **kwargs)

    @override
    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Hide a withdrawn message from the middleware, which would store its result.

        Each message of a worker's thread gets its own context variables.
        """
        if _withdrawn(args):
            return
        if signal in ("process_message", "skip_message"):
            token = _deferring.set(args[0] if self._may_defer_result(args[0]) else None)
            try:
                _emit(self, self.middleware, f"after_{signal}", *args, **kwargs)
            finally:
                _deferring.reset(token)
        else:
            super().emit_after(signal, *args, **kwargs)
        if signal == "worker_thread_boot":
            args[0].process_message = partial(_process, args[0], args[0].process_message)

    @override
    def flush(self, queue_name: str) -> None:
        """Drop the waiting and delayed messages of a queue."""
        topic = self._topic(queue_name)
        _call(
            self._client,
            lambda mq: creating(lambda: purge_tasks(mq, topic), lambda: ensure_task_queue(mq, topic)),
        )

    @override
    def flush_all(self) -> None:
        for queue_name in list(self.queues):
            self.flush(queue_name)

    @override
    def join(self, queue_name: str, *, timeout: int | None = None) -> None:
        """Wait until a queue has no waiting, running or delayed messages. Meant for tests."""
        topic = self._topic(queue_name)
        deadline = math.inf if timeout is None else time.monotonic() + timeout / 1000

        def read_stats(mq: Corgi) -> Awaitable[Any]:
            return creating(lambda: mq.queues.stats(topic, group=GROUP), lambda: ensure_task_queue(mq, topic))

        empty = 0
        while empty < 2:  # a message that moves from one count to another can be missed once
            limit = limits.REQUESTS if timeout is None else limits.answered_within(deadline - time.monotonic())
            with _timing_out(QueueUnavailable, deadline):
                stats = _call(self._client, read_stats, limit)
            empty = 0 if stats.unsettled + stats.delayed else empty + 1
            if not empty:
                if time.monotonic() >= deadline:
                    raise QueueJoinTimeout(queue_name)
                time.sleep(JOIN_POLL_S)

    def _may_defer_result(self, message: MessageProxy) -> bool:
        """Return whether nothing but its acknowledgement has to wait for a message's result."""
        if not isinstance(message, _Delivery) or message.failed or private.exception_of(message) is not None:
            return False
        if message.received.key is not None or message.received.attempt > 1:  # the key, or the worker, is held anyway
            return False
        actor = self.actors.get(message.actor_name)
        if actor is None or any(name in message.options or name in actor.options for name in _FOLLOW_UPS):
            return False
        if any(type(one).__module__ not in _KNOWN_MIDDLEWARE for one in self.middleware):
            return False
        backends = [one.backend for one in self.middleware if type(one) is Results]
        if len(backends) != 1 or type(backends[0]) is not CorgiBackend:
            return False
        client = message.source.client
        return not client.green and backends[0]._client() is client

    def _wait_for_results(self, first: Callable[[], object] = lambda: None) -> None:
        first()
        with suppress(CorgiError):  # the client is closed, so their messages are redelivered
            PendingResults.of(self._client()).wait()

    def _topic(self, queue_name: str) -> str:
        if queue_name not in self.queues:
            raise QueueNotFound(queue_name)
        return cast("str", self.queues[queue_name])

    def _topic_name(self, queue_name: str) -> str:
        with _translated():
            return queue_topic(self._prefix, queue_name)


class _Delivery(MessageProxy):
    def __init__(self, message: Message[Any], received: Received[bytes], source: BlockingSource) -> None:
        super().__init__(message)
        self.received = received
        self.source = source
        self.withdrawn = False
        self.unstored: Result | None = None  # a deferred result
        self._claimed = threading.Lock()

    def claim(self) -> bool:
        """Return True only to the first caller: a thread that will run the message, or the consumer that returns it."""
        return self._claimed.acquire(blocking=False)

    def start(self) -> None:
        """Skip the message if its lease ended while it waited in the worker's queue."""
        if not self.source.start(self.received):
            self.withdrawn = True
            raise SkipMessage("its lease has ended, so it will be delivered again")
        current_task.set(self.received)


class _Consumer(Consumer):
    def __init__(
        self,
        broker: Broker,
        source: BlockingSource,
        endings: EndingsThread,
        queue_name: str,
        timeout_s: float,
        on_close: Callable[[], object],
    ) -> None:
        self.source = source
        self.is_stopping = False
        self.prefetch: GrowingPrefetch | None = None
        self._endings = endings
        self._broker = broker
        self._queue_name = queue_name
        self._timeout_s = timeout_s
        self._on_close = on_close
        self._waiting: deque[Received[bytes]] = deque()
        self._unsettled: dict[int, _Delivery] = {}  # those that wait or run in the worker, by their id()

    @override
    def __next__(self) -> MessageProxy | None:
        if not self._waiting:
            with _translated():
                self._waiting += self.source.receive(100, self._timeout_s)
        if not self._waiting:
            return None
        received = self._waiting.popleft()
        try:
            message = Message.decode(received.value or b"")
        except DecodeError as error:
            logger.error("offset %d of %s is not a Dramatiq message", received.offset, received.topic)
            self.source.settle(partial(received.reject, error))
            return None
        delivery = _Delivery(message.copy(queue_name=self._queue_name), received, self.source)
        if not received.exhausted:
            self._unsettled[id(delivery)] = delivery
            return delivery
        delivery.fail()
        delivery.stuff_exception(lost_workers(received))
        token = current_task.set(received)
        self._reject(delivery)  # the Results middleware stores the failure
        current_task.reset(token)
        return None

    @override
    def ack(self, message: MessageProxy) -> None:
        try:
            self._acknowledge(message)
        finally:
            self._unsettled.pop(id(message), None)

    def _acknowledge(self, message: MessageProxy) -> None:
        if message.withdrawn:
            return
        if self.prefetch is not None:
            self.prefetch.count_finished()
        if message.unstored is not None:
            PendingResults.of(self.source.client).add(message.unstored, partial(self._fail_refused, message))
            return
        error = private.exception_of(message)
        if error is not None:  # the Retries middleware has enqueued another message
            self.source.settle(partial(message.received.record_failure, error))
            self.source.settle(partial(record_retry, message.received))
        self.source.acknowledge(message.received, is_busy=len(self._unsettled) > 1)

    @override
    def nack(self, message: MessageProxy) -> None:
        try:
            if message.actor_name not in self._broker.actors:  # the Results middleware would store nothing
                with suppress(CorgiError):
                    _store_failure(self._broker, message, ActorNotFound(message.actor_name))
            reason = private.exception_of(message) or "the message was marked as failed"
            self.source.settle(partial(message.received.reject, reason))
        finally:
            self._unsettled.pop(id(message), None)

    @override
    def requeue(self, messages: Iterable[MessageProxy]) -> None:
        for message in messages:
            self._unsettled.pop(id(message), None)
            self.source.settle(message.received.release)

    @override
    def close(self) -> None:
        if getattr(threading.current_thread(), "paused", False):
            self._finish_running()
        if not self.is_stopping:  # a stopping worker has waited for as long as it may
            with suppress(CorgiError):
                PendingResults.of(self.source.client).wait()
        self._on_close()
        self._endings.stop()
        self.source.close()

    def set_prefetch(self, prefetch: int) -> None:
        """Change the limit, and return the newest messages beyond it. This runs in the client's thread."""
        self.source.set_prefetch(prefetch)
        self._return_unstarted(keep=prefetch)

    def _finish_running(self) -> None:
        """Wait for the messages that a paused worker still runs. Closing the source would return them too."""
        self.source.drain()
        self._return_unstarted(keep=0)
        while self._unsettled and not self.is_stopping:
            time.sleep(JOIN_POLL_S)

    def _return_unstarted(self, *, keep: int) -> None:
        for delivery in list(self._unsettled.copy().values())[keep:]:
            if delivery.claim():
                self.requeue([delivery])

    def _fail_refused(self, finished: MessageProxy, cause: Exception) -> None:
        message = _Delivery(finished.copy(), finished.received, self.source)  # its thread clears its exception
        error = RequestRefused(cause) if isinstance(cause, CorgiError) else cause
        logger.error("the result of message %s was refused: %s", message.message_id, error)
        _fail_unstored(self._broker, message, error, error)
        self._reject(message)

    def _reject(self, message: MessageProxy) -> None:
        self._broker.emit_before("nack", message)
        self.nack(message)
        self._broker.emit_after("nack", message)


class CorgiBackend(private.Backend):
    """A result backend in the compacted topic ``PREFIX-results``. The arguments are those of `CorgiBroker`."""

    def __init__(self, url: str | None = None, *, prefix: str = "dramatiq", **connect_options: Any) -> None:
        super().__init__(encoder=connect_options.pop("encoder", None))
        self._client = partial(client_for, url, **TIMEOUTS | connect_options)
        with _translated():
            self._results = ResultStore(f"{check_prefix(prefix)}-results", RESULTS_S)

    @override
    def get_result(self, message: Any, *, block: bool = False, timeout: int | None = None) -> Any:
        """Return a message's result. With `block`, the cluster reports it as soon as it is stored."""
        if not block:
            return super().get_result(message)
        wait_s = (DEFAULT_TIMEOUT if timeout is None else timeout) / 1000
        with _timing_out(ResultUnavailable, time.monotonic() + wait_s):
            result = self._read_result(self.build_message_key(message), wait_s, limits.answered_within(wait_s))
        if result is Missing:
            raise ResultTimeout(message)
        unwrap: Any = self.unwrap_result  # untyped in Dramatiq
        return unwrap(result)

    @override
    def store_exception(self, message: Any, exception: Any, ttl: int) -> None:
        """Store a failure. One that is too large loses most of its text."""
        try:
            super().store_exception(message, exception, ttl)
        except RequestRefused as error:
            if not is_too_large(error):
                raise
            super().store_exception(message, cast("Exception", short_error(exception)), ttl)

    @override
    def _read_result(self, key: str, wait_s: float = 0, limit: limits.Limit = limits.REQUESTS) -> Any:
        if not wait_s:  # otherwise the cluster reports a pending result too
            with _translated():
                PendingResults.of(self._client()).wait(key.encode(), limit_outside_task(limit))
        value = _call(self._client, lambda mq: self._results.get(mq, key, wait_s=wait_s), limit)
        return Missing if value is None else self.encoder.decode(value)

    @override
    def _put_result(self, key: str, result: Any, ttl_ms: int) -> None:
        value = self.encoder.encode(result)
        if (delivery := _deferring.get()) is not None and len(value) <= VALUE_BYTES_MAX:
            delivery.unstored = Result(delivery.received, self._results, key.encode(), value, ttl_ms / 1000)
            return
        _call(self._client, lambda mq: self._results.put(mq, key, value, expires_s=ttl_ms / 1000), limits.PUBLISHES)


class _Result(Enum):
    """What a message's result was before a failure was stored."""

    NOT_KEPT = auto()
    MISSING = auto()
    FAILURE = auto()
    SUCCESS = auto()


def _process(thread: Any, process: Callable[[MessageProxy], None], message: MessageProxy) -> None:
    """Run a message in a worker's thread, unless its consumer has returned it to the cluster."""
    if isinstance(message, _Delivery) and not message.claim():
        thread.work_queue.task_done()
    else:
        run_in_copy(process, message)


def _record_ending(broker: Broker, ending: Ending) -> None:
    """Fail the results of a message that will not run and of the rest of its pipeline, and notify the middleware."""
    try:
        message: Message[Any] = Message.decode(ending.notice.value or b"")
    except DecodeError:
        return
    before = _store_failure(broker, message, ending.error)
    if before is _Result.SUCCESS:
        return
    _fail_following(broker, message, ending.error)
    is_repeated = before is _Result.FAILURE and not ending.was_interrupted
    may_have_succeeded = before is _Result.NOT_KEPT and ending.was_running
    if message.actor_name in broker.actors and not (is_repeated or may_have_succeeded):
        _emit_failure(broker, MessageProxy(message), ending)


def _emit_failure(broker: Broker, message: MessageProxy, ending: Ending) -> None:
    """Call the hooks of a message that fails permanently, in Dramatiq's order."""
    middleware = [one for one in broker.middleware if not isinstance(one, Retries | Results)]
    emit = partial(_emit, broker, middleware, message=message)
    try:
        raise ending.error
    except TaskEndedError as error:  # hooks expect an active exception
        if not ending.was_running:  # otherwise the middleware has seen the run and its exception
            emit("before_process_message")
        message.stuff_exception(error)
        message.fail()
        if not ending.was_running:
            emit("after_process_message", exception=error)
        emit("before_nack")
        emit("after_nack")


def _emit(broker: Broker, middleware: list[Middleware], hook: str, message: MessageProxy, **details: Any) -> None:
    """Call a hook. Unlike Dramatiq, fail the message if its retry, its result or its next step is not stored."""
    if hook.startswith("after"):  # disarm the interrupts first, because other hooks may wait for the cluster
        middleware = sorted(middleware, key=lambda one: isinstance(one, TimeLimit | ShutdownNotifications))[::-1]
    exception = details.get("exception")
    essential: tuple[type, ...] = (Pipelines, Results) if exception is None else (Retries,)
    for one in middleware:
        try:
            with suppress(SkipMessage):
                getattr(one, hook)(broker, message, **details)
            if isinstance(one, Pipelines) and exception is None and message.options.get("pipe_target"):
                essential = ()  # the next step is stored, and a retried dead letter would repeat it
        except Exception as error:
            logger.exception("%s of %r has failed", hook, one)
            if isinstance(one, essential) and not message.failed:
                _fail_unstored(broker, message, error, exception or error)


def _fail_unstored(broker: Broker, message: MessageProxy, refusal: Exception, reason: Exception) -> None:
    """Fail a message whose retry, result or next step could not be stored."""
    message.fail()
    message.stuff_exception(reason)
    token = _deferring.set(None)  # only an acknowledgement stores a deferred result
    with suppress(Exception):  # of any result backend; the dead letter remains
        _fail_following(broker, message, refusal)
        _store_failure(broker, message, reason)
    _deferring.reset(token)
    message.options["store_results"] = False  # Results would overwrite a stored success


def _fail_following(broker: Broker, message: Any, error: Exception) -> None:
    """Fail the results of the later steps of a message's pipeline."""
    while (target := message.options.get("pipe_target")) is not None:
        message = Message(**target)
        _store_failure(broker, message, error)


def _store_failure(broker: Broker, message: Any, error: Exception) -> _Result:
    """Store an error as a message's result, unless it has one."""
    actor = broker.actors.get(message.actor_name)
    options = ({"store_results": True} if actor is None else actor.options) | message.options
    before = _Result.NOT_KEPT
    for results in broker.middleware:
        if not isinstance(results, Results) or not options.get("store_results", results.store_results):
            continue
        try:
            results.backend.get_result(message)
        except ResultMissing:
            results.backend.store_exception(message, error, options.get("result_ttl", results.result_ttl))
            before = _Result.MISSING
        except ResultFailure:
            before = _Result.FAILURE
        else:
            return _Result.SUCCESS
    return before


def _withdrawn(arguments: tuple[object, ...]) -> bool:
    return bool(arguments) and isinstance(arguments[0], _Delivery) and arguments[0].withdrawn


def _call[T](
    client: Callable[[], ProcessClient], action: Callable[[Corgi], Awaitable[T]], limit: limits.Limit = limits.REQUESTS
) -> T:
    with _translated():
        return call(client(), action, limit)


@contextmanager
def _timing_out(kind: type[ClusterUnavailable], deadline: float) -> Iterator[None]:
    """Report an outage as the caller's timeout too, if that has passed, whichever timer has ended the call."""
    try:
        yield
    except ClusterUnavailable as error:
        if time.monotonic() >= deadline:
            raise kind(error) from error.__cause__
        raise


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except CorgiError as error:
        raise (ClusterUnavailable if is_transient(error) else RequestRefused)(error) from error
