"""Tasks that an operator or a limit ends. Their state is revoked, and Celery's hooks see them fail."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import kombu.message
from billiard.einfo import ExceptionInfo
from celery import bootsteps, signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import TaskRevokedError
from kombu.exceptions import KombuError

from corgi.base.end_notices import EXPIRED
from corgi.contrib.celery import bodies, records
from corgi.contrib.celery.broker import Broker
from corgi.contrib.celery.channel import Channel
from corgi.contrib.celery.dependents import fail_pending
from corgi.contrib.jobs.endings import Ending, EndingsThread

logger = logging.getLogger("corgi.celery")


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

        record = partial(_revoke, consumer, broker, tasks.accept)
        self._thread = EndingsThread(broker.client, topics, record, broker.cluster.options)

    def stop(self, *_: Any) -> None:
        if self._thread is not None:
            self._thread.stop()
            self._thread = None

    shutdown = stop


def _revoke(consumer: Any, broker: Broker, accept: Any, ending: Ending) -> None:
    """Mark a task as revoked, with the rest of its chain and its chord, unless it has an outcome."""
    request = _request_of(ending, broker, accept)
    if request is None:
        return
    task = consumer.app.tasks.get(request.task)
    backend = consumer.app.backend if task is None else task.backend
    is_readable = not isinstance(backend, DisabledBackend | RPCBackend)
    stored = backend.get_task_meta(request.id, cache=False) if is_readable else {"status": states.PENDING}
    if stored["status"] in (states.SUCCESS, states.FAILURE):
        return
    # A revoked state may be from an attempt that was interrupted before the chain and the chord, so it is repeated.
    stores = not request.ignore_result or (task is not None and task.store_errors_even_if_ignored)
    is_new = stored["status"] != states.REVOKED or ending.was_interrupted
    may_have_succeeded = ending.was_running and (request.ignore_result or not is_readable)
    has_failed = is_new and not may_have_succeeded
    try:
        raise TaskRevokedError(ending.reason)
    except TaskRevokedError as error:  # hooks expect an active exception
        with _as_failed_task(task if has_failed else None, request, error):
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
    events = consumer.event_dispatcher
    if events is not None and events.enabled:
        events.send("task-revoked", uuid=request.id, **details)


@contextmanager
def _as_failed_task(task: Any, request: Any, error: Exception) -> Iterator[None]:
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
        _call_handler(task.after_return, states.REVOKED, error, request.id, args, kwargs, info)
    finally:
        signals.task_postrun.send(task=task, retval=error, state=states.REVOKED, **call)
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
    except (KombuError, TypeError, ValueError):
        logger.debug("the chain and the chord of task %s are unknown", ending.task_id, exc_info=True)
    return Context(fields) if fields.get("id") and fields.get("task") else None
