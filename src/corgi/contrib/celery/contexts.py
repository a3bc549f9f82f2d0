"""Separate context variables for each task. Celery's pools share them among the tasks of a thread or a process."""

from typing import Any

from corgi.contrib.celery import deferred
from corgi.contrib.celery.transport import Transport
from corgi.contrib.jobs.contexts import run_in_copy
from corgi.contrib.private import celery as private


def isolate(task: Any) -> None:
    """Have each run of a task in this process, with its signals, start from a copy of its thread's context."""
    private.wrap_tracer(task, _trace)


def _trace(task: Any, tracer: Any, *arguments: Any) -> Any:
    return run_in_copy(deferred.trace, task, tracer, *arguments)


def isolate_all(app: Any) -> None:
    """Isolate the tasks in a process of the prefork pool, unless they come from another broker."""
    if issubclass(app.connection_for_read().get_transport_cls(), Transport):
        for task in app.tasks.values():
            isolate(task)
