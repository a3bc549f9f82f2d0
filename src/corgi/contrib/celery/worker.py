"""What a Celery worker does differently for tasks from Corgi.

Celery gives a transport no way to learn why a task failed, so the worker's `Request` of each task gets a subclass that
reports it, and that reports when it starts. Tasks from other brokers are not affected.
"""

import asyncio
import logging
import sys
from collections.abc import Callable
from datetime import datetime
from functools import cache, partial
from typing import Any

import kombu.message
from billiard.einfo import ExceptionInfo
from celery import signals
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.concurrency.solo import TaskPool as SoloPool
from celery.concurrency.thread import TaskPool as ThreadPool
from celery.exceptions import Ignore, Reject, Retry, TaskRevokedError, Terminated, TimeLimitExceeded, WorkerLostError
from celery.worker import state
from celery.worker.consumer import Gossip, Mingle
from celery.worker.control import Panel
from kombu.exceptions import KombuError

from corgi import Corgi, CorgiError
from corgi._internal import Reason, allows_attempt
from corgi.contrib.celery import bodies, contexts, deferred, etas, prefetched, records, solo
from corgi.contrib.celery.backend import CorgiBackend
from corgi.contrib.celery.broker import JOB_FIELD
from corgi.contrib.celery.channel import Message, delivering
from corgi.contrib.celery.errors import ResultNotStored
from corgi.contrib.celery.records import Envelope
from corgi.contrib.celery.transport import DRIVER, Transport
from corgi.contrib.jobs import lifecycle
from corgi.contrib.jobs.pending_results import PendingResults
from corgi.contrib.private import celery as private

logger = logging.getLogger("corgi.celery")
DEFAULT_STRATEGY = "celery.worker.strategy:default"
SCHEDULED_MAX = 100  # delayed tasks that `inspect scheduled` lists per queue
SCHEDULED_S = 0.8  # less than the default timeout of `inspect`
ETA_TIMER_PRIORITY = 6  # what Celery reports for the tasks in its own timer


@cache
def install() -> None:
    """Enable mingle and gossip for this transport, and connect the hooks."""
    Mingle.compatible_transports.add(DRIVER)
    Gossip.compatible_transports.add(DRIVER)
    signals.task_received.connect(_task_received)
    signals.task_revoked.connect(_revoked_on_arrival)
    Panel.data["scheduled"] = Panel.data["dump_schedule"] = partial(_scheduled, Panel.data["scheduled"])


def keep_reconnecting(app: Any) -> None:
    """Remove Celery's default limit of 100 reconnections, which would end a worker after an outage of 50 minutes."""
    if issubclass(app.connection_for_read().get_transport_cls(), Transport):
        layers = app.conf.maps  # the last one has Celery's defaults, under their new or their old names
        names = ("broker_connection_max_retries", "BROKER_CONNECTION_MAX_RETRIES")
        layers.insert(-1, {name: None for name in names if name in layers[-1]})


def discover_nodes(app: Any) -> None:
    """Find the nodes before the pool forks. A child connects on first use, when the configured ones may be gone."""
    if issubclass((connection := app.connection_for_read()).get_transport_cls(), Transport):
        connection.transport.discover()


def _task_received(sender: Any, request: Any, **_: Any) -> None:
    message = request.message
    if not isinstance(message, Message) or message.arrival.lease is None:
        return
    message.starts_later = request.task.Strategy == DEFAULT_STRATEGY  # another one may never use the pool
    contexts.isolate(request.task)
    message.acks_late = request.task.acks_late
    request.delivery_info[JOB_FIELD] = lifecycle.job_id(message.arrival.lease)
    request.__class__ = _reporting(request.__class__)
    # Celery would wait for its event loop, which the solo pool blocks. The exception is after a reconnection, when
    # its own callbacks also restore the prefetch limit.
    if private.has_full_prefetch(sender):
        private.set_callbacks(request, message.ack_log_error, message.reject_log_error)
    if request.eta is not None:
        if message.arrival.revoked:
            state.revoked.add(request.id)
        if etas.is_due(message, request.eta):
            private.clear_eta(request)


@cache
def _reporting(base: type) -> type:
    return type(base.__name__, (base,), {"__slots__": (), **_methods(base)})


def _methods(base: Any) -> dict[str, Callable[..., Any]]:
    @solo.settling_first
    def execute_using_pool(request: Any, pool: Any, **options: Any) -> Any:
        message = request.message
        # These pools have a queue of their own, and call `on_accepted` in the thread that then runs the task.
        queues = pool.is_green or isinstance(pool, ThreadPool)
        if not (message.check_lease() if queues else message.start()):
            prefetched.forget(request)
            message.channel.on_withdrawn()  # otherwise Celery would recurse once for each withdrawn task
            raise TaskRevokedError(request.id)  # the worker's signal that the task does not enter the pool
        if message.arrival.lease.exhausted and not request.revoked():
            _give_up(request, "the worker that had it died or lost its connection")
            raise TaskRevokedError(request.id)
        request.corgi_green = pool.is_green
        deferred.mark(request.request_dict, may_defer=_may_defer_result(request, pool))
        return base.execute_using_pool(request, pool, **options)

    def on_accepted(request: Any, *arguments: Any) -> Any:
        if not request.message.start():
            prefetched.forget(request)
            # Both pools discard these exceptions silently.
            raise sys.modules["greenlet"].GreenletExit if request.corgi_green else TaskRevokedError(request.id)
        if not request.task.acks_late:
            request.message.keep_running()
        return base.on_accepted(request, *arguments)

    def on_success(request: Any, outcome: Any, **options: Any) -> Any:
        if isinstance(outcome, ExceptionInfo):  # from a pool without processes, after `SystemExit` and its like
            return request.on_failure(outcome)
        if outcome[0]:  # a failure continues in `on_failure`
            return base.on_success(request, outcome, **options)
        _store_deferred(request, outcome[1])
        request.message.finish()
        handled = base.on_success(request, outcome, **options)
        request.message.discard_body()
        return handled

    def on_failure(request: Any, info: Any, *arguments: Any, **options: Any) -> Any:
        error = info.exception
        error = error.exc if type(error).__name__ == "ExceptionWithTraceback" else error
        return _report(request, error, lambda: base.on_failure(request, info, *arguments, **options), info.traceback)

    def on_timeout(request: Any, soft: bool, timeout: float) -> Any:
        handle = partial(base.on_timeout, request, soft, timeout)
        return handle() if soft else _report(request, TimeLimitExceeded(timeout), handle)

    methods: list[Callable[..., Any]] = [execute_using_pool, on_accepted, on_success, on_failure, on_timeout]
    methods += private.lost_process_hooks(base)
    methods += private.termination_hooks(
        base, lambda request, abandoned: request.message.finish(abandoned=abandoned), _revoked
    )
    return {method.__name__: method for method in methods if hasattr(base, method.__name__)}


def _may_defer_result(request: Any, pool: Any) -> bool:
    """Return whether a task's result may wait for a batch, as far as the worker's main process can tell."""
    message, task, events = request.message, request.task, request.eventer
    lease, client = message.arrival.lease, message.source.broker.client
    if not (task.acks_late and message.channel.is_busy) or client.green or message.arrival.redelivered:
        return False
    if lease.key is not None or lease.header(bodies.HEADER) is not None:
        return False
    if events and events.enabled and (not events.groups or "task" in events.groups):  # a monitor may read the result
        return False
    if not (isinstance(pool, SoloPool | ThreadPool) or (isinstance(pool, PreforkPool) and pool.num_processes > 1)):
        return False  # a single child runs its tasks in order, but cannot wait for its parent's pending results
    return isinstance(task.backend, CorgiBackend) and task.backend.may_defer_to(client)


def _store_deferred(request: Any, text: object) -> None:
    """If a task's result was deferred, take over its acknowledgement from Celery, and send that after the write."""
    if not isinstance(text, deferred.Unstored):
        return
    message = request.message
    request.acknowledged = True
    message.channel.forget(message)
    result = request.task.backend.result_of(message.arrival.lease, *text.result)
    PendingResults.of(message.source.broker.client).add(result, partial(_fail_refused, request))


def _fail_refused(request: Any, error: Exception) -> None:
    _fail(request, ResultNotStored.of(error) if isinstance(error, CorgiError) else error)


def _revoked_on_arrival(request: Any, expired: bool, **_: Any) -> None:
    """Celery discards such a task before `task_received`, so its request has none of the methods above."""
    message = delivering.get()
    if message is None or message.arrival.lease is None or message.starts_later:
        return
    if message.headers.get("id") == request.id:
        _record_discarded(message, expired)


def _revoked(request: Any, is_expired: bool) -> None:
    _record_discarded(request.message, is_expired)


def _record_discarded(message: Any, is_expired: bool) -> None:
    message.channel.settle(partial(lifecycle.record_discarded, message.arrival.lease, is_expired=is_expired))


def _report(request: Any, error: BaseException, handle: Callable[[], Any], traceback: str = "") -> Any:
    """Let Celery handle a failure and store the result. Then settle the message as it decided, with the error."""
    try:
        return _handle_failure(request, error, handle, traceback)
    finally:
        request.message.finish()


def _handle_failure(request: Any, error: BaseException, handle: Callable[[], Any], traceback: str) -> Any:
    harmless = isinstance(error, Ignore | Terminated) or (isinstance(error, Reject) and error.requeue)
    if harmless or getattr(request, "corgi_reported", False):
        return handle()
    acknowledged_early, requeued = request.acknowledged, []
    callbacks = request.on_ack, request.on_reject
    private.set_callbacks(request, lambda *_: None, lambda _, __, requeue: requeued.append(requeue))
    try:
        return handle()
    finally:
        private.set_callbacks(request, *callbacks)
        if request.acknowledged:
            request.corgi_reported = True
            _settle(request, error, traceback, held=not acknowledged_early, requeue=any(requeued))


def _settle(request: Any, error: BaseException, traceback: str, *, held: bool, requeue: bool) -> None:
    message = request.message
    channel, lease = message.channel, message.arrival.lease
    options = channel.options
    retried = isinstance(error, Retry) or getattr(request, "corgi_retried", False)
    reason = Reason.of(_text(error), traceback or "")
    if held:
        channel.forget(message)
    if getattr(request, "corgi_succeeded", False):
        if held:
            channel.settle(message.ack_lease)
    elif requeue and not allows_attempt(lease.attempt + 1, options.attempts):
        _give_up(request, reason)
    elif requeue:
        channel.settle(partial(lease.retry, reason=reason))
    elif held and not retried and (options.dead_letter_failures or isinstance(error, Reject)):
        channel.settle(lease.reject, reason)
    else:
        if held:
            channel.settle(message.ack_lease)
        is_dead = options.dead_letter_failures and not retried and not lease.cancelled
        channel.settle(partial(lease.record_failure, reason, dead_letter=is_dead))
        if retried:
            channel.settle(lifecycle.record_retry, lease)
            message.discard_body()  # the retry has a copy


def _give_up(request: Any, cause: str) -> None:
    """Fail a task that has no attempts left."""
    state.task_ready(request)
    attempts = request.message.channel.options.attempts
    _fail(request, WorkerLostError(f"gave up after {attempts} attempts; the last time, {cause}"))


def _fail(request: Any, error: Exception) -> None:
    """Fail a task as if it had raised this error, and then move it to the dead letters."""
    message = request.message
    try:
        raise error
    except type(error):
        info = ExceptionInfo()
    logger.error("Task %s[%s] is dead-lettered: %s", request.name, request.id, error)
    request.acknowledged = True
    try:
        request.task.backend.mark_as_failure(
            request.id, error, info.traceback, request=private.context_of(request), store_result=request.store_errors
        )
    except Exception:
        logger.exception("The failure of task %s[%s] could not be stored", request.name, request.id)
    signals.task_failure.send(
        sender=request.task, task_id=request.id, exception=error, args=request.args, kwargs=request.kwargs,
        traceback=error.__traceback__, einfo=info,
    )  # fmt: skip
    request.send_event("task-failed", exception=repr(error), traceback=info.traceback)
    message.channel.forget(message)
    message.channel.settle(message.arrival.lease.reject, _text(error))


def _text(error: BaseException) -> str:
    if isinstance(error, Retry) and isinstance(error.exc, BaseException):
        return f"{_text(error.exc)} (Celery retries it as a new message)"
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:  # noqa: BLE001 - the application's __str__
        return type(error).__name__


def _scheduled(in_worker: Callable[..., list[Any]], panel: Any, **options: Any) -> list[Any]:
    """Answer `inspect scheduled`: the worker's own timers, and the next delayed tasks of its queues."""
    found = in_worker(panel, **options)
    transport = panel.consumer.connection and panel.consumer.connection.transport
    if isinstance(transport, Transport) and panel.consumer.task_consumer:
        topics = panel.consumer.task_consumer.channel.topics
        tasks = transport.broker.client.call(lambda mq: _delayed_tasks(mq, topics), SCHEDULED_S)
        found += [_described(task, due, panel) for due, task in sorted(tasks, key=lambda one: one[0])]
    return found


async def _delayed_tasks(mq: Corgi, topics: list[str]) -> list[tuple[datetime, Envelope]]:
    lists = await asyncio.gather(*[mq.timers.list(topic, limit=SCHEDULED_MAX) for topic in topics])
    timers = [timer for listed in lists for timer in listed.next]
    traces = await asyncio.gather(*[mq.trace(timer.topic, timer=timer.id) for timer in timers])
    tasks = []
    for message in [trace.message for found in traces for trace in found]:
        try:
            task = records.decode(message.value, message.headers)
        except ValueError:
            continue
        if (due := records.due_time(task)) is not None:
            tasks.append((due, task))
    return tasks


def _described(task: Envelope, due: datetime, panel: Any) -> dict[str, Any]:
    headers, (exchange, routing_key) = task.headers, task.route
    message = kombu.message.Message(
        task.body, None, task.content_type, task.content_encoding, headers=headers,
        accept=panel.consumer.task_consumer.accept,
    )  # fmt: skip
    try:
        args, kwargs, _ = message.decode()
    except KombuError, TypeError, ValueError:
        args, kwargs = headers.get("argsrepr"), headers.get("kwargsrepr")
    priority = task.properties.get("priority")
    request = {
        "id": headers.get("id"),
        "name": headers.get("shadow") or headers["task"],
        "args": args,
        "kwargs": kwargs,
        "type": headers["task"],
        "hostname": panel.hostname,
        "time_start": None,
        "acknowledged": False,
        "delivery_info": {"exchange": exchange, "routing_key": routing_key, "priority": priority, "redelivered": False},
        "worker_pid": None,
    }
    return {"eta": due.isoformat(), "priority": ETA_TIMER_PRIORITY, "request": request}
