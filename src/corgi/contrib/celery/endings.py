"""Tasks that an operator, a limit or the death of their worker ends. Celery's hooks see them fail."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import kombu.message
from billiard.einfo import ExceptionInfo
from celery import bootsteps, signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import TaskRevokedError, WorkerLostError
from kombu.exceptions import KombuError

from corgi.base.jobs.end_notices import EXPIRED, LOST
from corgi.contrib.celery import bodies, records
from corgi.contrib.celery.broker import Broker
from corgi.contrib.celery.channel import Channel
from corgi.contrib.celery.dependents import fail_pending
from corgi.contrib.jobs.endings import LOST_ERROR, Ending, EndingsThread

logger = logging.getLogger("corgi.celery")


class _Target(NamedTuple):
    """An ended task and its result backend. `task` is None if this worker does not know it."""

    request: Any
    task: Any
    backend: Any
    is_readable: bool
    stores: bool


class EndedTasks(bootsteps.StartStopStep):  # type: ignore[misc]
    """The step of a worker's consumer that records the endings of its queues."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        self._thread: EndingsThread | None = None

    def start(self, consumer: Any) -> None:
        channel = consumer.task_consumer.channel
        if not isinstance(channel, Channel):
            return
        broker: Broker = channel.connection.broker
        tasks = consumer.task_consumer

        def topics() -> list[str]:
            return [broker.cluster.queue(queue.name) for queue in tasks.queues if channel.has_topic(queue.name)]

        record = partial(_record, consumer, broker, tasks.accept)
        self._thread = EndingsThread(broker.client, topics, record, broker.cluster.options)

    def stop(self, *_: Any) -> None:
        if self._thread is not None:
            self._thread.stop()
            self._thread = None

    shutdown = stop


def _record(consumer: Any, broker: Broker, accept: Any, ending: Ending) -> None:
    """Store the end of a task, and of the rest of its chain and its chord, unless it has an outcome."""
    request = _request_of(ending, broker, accept)
    if request is None:
        return
    task = consumer.app.tasks.get(request.task)
    backend = consumer.app.backend if task is None else task.backend
    is_readable = not isinstance(backend, DisabledBackend | RPCBackend)
    stored = backend.get_task_meta(request.id, cache=False) if is_readable else {"status": states.PENDING}
    stores = not request.ignore_result or (task is not None and task.store_errors_even_if_ignored)
    target = _Target(request, task, backend, is_readable, stores)
    if ending.reason != LOST:
        if stored["status"] not in (states.SUCCESS, states.FAILURE):
            _revoke(consumer, target, stored["status"], ending)
    elif stored["status"] not in (states.SUCCESS, states.REVOKED):
        if stored["status"] != states.FAILURE or isinstance(stored["result"], WorkerLostError):
            _fail_lost(consumer, target)
        broker.client.wait_for(ending.dead_letter)


def _fail_lost(consumer: Any, target: _Target) -> None:
    request, task, backend, is_readable, stores = target
    logger.error("Task %s[%s] is dead-lettered: %s", request.task, request.id, LOST_ERROR)
    try:
        raise WorkerLostError(LOST_ERROR)
    except WorkerLostError as error:  # hooks expect an active exception
        traceback = ExceptionInfo().traceback
        with _as_failed_task(task, request, error, states.FAILURE):
            backend.mark_as_failure(request.id, error, traceback, request=request, store_result=stores)
        if stores and is_readable:
            fail_pending(backend, request.chain or (), error, states.FAILURE)
        _send_event(consumer, "task-failed", uuid=request.id, exception=repr(error), traceback=traceback)


def _revoke(consumer: Any, target: _Target, state: str, ending: Ending) -> None:
    request, task, backend, is_readable, stores = target
    # A revoked state may be from an attempt that was interrupted before the chain and the chord, so it is repeated.
    is_new = state != states.REVOKED or ending.was_interrupted
    may_have_succeeded = ending.was_running and (request.ignore_result or not is_readable)
    has_failed = is_new and not may_have_succeeded
    try:
        raise TaskRevokedError(ending.reason)
    except TaskRevokedError as error:  # hooks expect an active exception
        with _as_failed_task(task if has_failed else None, request, error, states.REVOKED):
            backend.mark_as_failure(
                request.id, error, request=request, store_result=stores, call_errbacks=has_failed, state=states.REVOKED
            )
        if stores and is_readable:
            fail_pending(backend, request.chain or (), error, states.REVOKED)
    if not is_new:
        return
    logger.info("Task %s[%s] is revoked: %s", request.task, request.id, ending.reason)
    details = {"terminated": False, "signum": None, "expired": ending.reason == EXPIRED}
    signals.task_revoked.send(task, request=request, **details)
    _send_event(consumer, "task-revoked", uuid=request.id, **details)


def _send_event(consumer: Any, kind: str, **fields: object) -> None:
    events = consumer.event_dispatcher
    if events is not None and events.enabled:
        events.send(kind, **fields)


@contextmanager
def _as_failed_task(task: Any, request: Any, error: Exception, state: str) -> Iterator[None]:
    """Surround the storing of a failure with a task's signals and handlers, in Celery's order. None has none."""
    if task is None:
        yield
        return
    info = ExceptionInfo()
    args, kwargs = request.args or (), request.kwargs or {}
    call = {"sender": task, "task_id": request.id, "args": args, "kwargs": kwargs}
    task.request_stack.push(request)
    try:
        signals.task_prerun.send(task=task, **call)
        yield
        _call_handler(task.on_failure, error, request.id, args, kwargs, info)
        signals.task_failure.send(exception=error, traceback=error.__traceback__, einfo=info, **call)
        _call_handler(task.after_return, state, error, request.id, args, kwargs, info)
    finally:
        signals.task_postrun.send(task=task, retval=error, state=state, **call)
        task.request_stack.pop()


def _call_handler(handler: Callable[..., object], *arguments: object) -> None:
    try:
        handler(*arguments)
    except Exception:  # application code, which must not have the ending repeated for ever
        logger.exception("the handler %r of an ended task has failed", handler)


def _request_of(ending: Ending, broker: Broker, accept: Any) -> Any:
    """Return the task's request in the form that result backends take, or None if the message is no task."""
    notice = ending.notice
    body = notice.value
    try:
        if (reference := notice.header(bodies.HEADER)) is not None:
            body = broker.call(lambda mq: broker.bodies.load(mq, reference))
    except ValueError:  # the pieces have expired
        body = None
    try:
        task = records.decode(body, notice.headers)
    except ValueError:
        return None
    message = kombu.message.Message(
        task.body, None, task.content_type, task.content_encoding, headers=task.headers, accept=accept
    )
    fields = {**task.headers, **{name: task.properties.get(name) for name in ("reply_to", "correlation_id")}}
    fields.update(delivery_info=task.properties.get("delivery_info") or {}, called_directly=False)
    try:
        payload = message.decode()
        if isinstance(payload, dict):  # task protocol 1
            fields.update(payload)
        else:
            args, kwargs, workflow = payload
            fields.update(workflow or {}, args=args, kwargs=kwargs)
    except KombuError, TypeError, ValueError:
        logger.debug("the chain and the chord of task %s are unknown", ending.task_id, exc_info=True)
    return Context(fields) if fields.get("id") and fields.get("task") else None
