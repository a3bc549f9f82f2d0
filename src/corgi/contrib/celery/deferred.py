"""Deferring a task's result, so that the worker stores it in a batch while the pool runs further tasks (ADR 72).

1. The worker's main process decides whether it could store the result, and `mark`s the request.
2. In the pool, `deferrable_run` checks that nothing follows the task. The backend then keeps the encoded success.
3. That returns with the task's outcome, as `Unstored`, also from another process.
4. The main process gives it to `PendingResults`, which acknowledges the task after the write.
"""

import weakref
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from celery import signals
from celery.app.task import Task

MARK = "corgi_may_defer"
_HOOKS = ("on_success", "after_return")
_KNOWN_RECEIVERS = {"celery.fixups.django"}  # the modules of signal handlers that announce no result


@dataclass(slots=True)
class Run:
    """A marked run of a task. `unstored` is the key and the value of its deferred result."""

    task: Any
    task_id: str
    unstored: tuple[bytes, bytes] | None = None


class Unstored(str):
    """The printable return value of a task, with the key and the value of its deferred result."""

    __slots__ = ("result",)
    result: tuple[bytes, bytes]


_current: ContextVar[Run | None] = ContextVar("corgi_deferrable_run", default=None)


def mark(request: dict[str, Any], *, may_defer: bool) -> None:
    """Tell the pool whether it may defer a request's result. `inspect active` still shows the original."""
    if may_defer:
        request["delivery_info"] = request["delivery_info"] | {MARK: True}


def trace(task: Any, tracer: Callable[..., Any], task_id: str, args: Any, kwargs: Any, request: Any = None) -> Any:
    """Call Celery's tracer, in a context of its own."""
    is_marked = bool(request) and (request.get("delivery_info") or {}).pop(MARK, False)
    run = Run(task, task_id) if is_marked else None
    _current.set(run)
    outcome = tracer(task_id, args, kwargs, request)
    if run is None or run.unstored is None or outcome.info is not None:
        return outcome
    text = Unstored(outcome.retstr)
    text.result = run.unstored
    return outcome._replace(retstr=text)


def deferrable_run(task_id: str, request: Any) -> Run | None:
    """Return the run that has just succeeded, if it is marked, and no hook or further task may read its result."""
    run = _current.get()
    if run is None or run.task_id != task_id or request is None or request.is_eager:
        return None
    has_followers = request.chain or request.callbacks or request.chord or request.children
    return None if has_followers or _has_hooks(run.task) else run


def _has_hooks(task: Any) -> bool:
    """Return whether code runs after a task's result is stored, or Celery counts on its being stored."""
    if any(getattr(getattr(task, name), "__func__", None) is not getattr(Task, name) for name in _HOOKS):
        return True
    for _, receiver in (*signals.task_success.receivers, *signals.task_postrun.receivers):
        function = receiver() if isinstance(receiver, weakref.ref) else receiver
        if getattr(function, "__module__", None) not in _KNOWN_RECEIVERS:
            return True
    return task.Request != Task.Request or bool(task.app.conf.worker_deduplicate_successful_tasks)
