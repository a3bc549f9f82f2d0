"""Finishing the writes of a solo worker's earlier tasks before a task that may take long.

The client's thread stores results and acknowledgements in batches. A task that holds the GIL stops that thread, so the
finished tasks would stay pending, and would run again once the session ends. Only a task whose last run was short
starts without waiting, which is where batches matter.
"""

import time
from collections.abc import Callable
from functools import wraps
from typing import Any

from celery.concurrency.solo import TaskPool as SoloPool

SHORT_S = 0.25

_short_tasks: set[str] = set()  # by name


def settling_first(execute: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a request's `execute_using_pool`, which with the solo pool runs the task in the calling thread."""

    @wraps(execute)
    def execute_using_pool(request: Any, pool: Any, **options: Any) -> Any:
        if not isinstance(pool, SoloPool):
            return execute(request, pool, **options)
        name = request.task.name
        if name not in _short_tasks:
            request.message.channel.await_finished()
        started = time.monotonic()
        outcome = execute(request, pool, **options)
        (_short_tasks.add if time.monotonic() - started < SHORT_S else _short_tasks.discard)(name)
        return outcome

    return execute_using_pool
