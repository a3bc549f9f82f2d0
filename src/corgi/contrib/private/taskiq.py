"""Facts about a Taskiq worker that only the call stack and a private attribute of Python's executors give."""

import inspect
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from taskiq import TaskiqResult
from taskiq.receiver import Receiver

from corgi.contrib.private.checks import require


def check() -> None:
    """Raise CorgiError "unsupported-version" if an attribute is missing."""
    with ThreadPoolExecutor(1) as sample:  # it starts no thread
        require("Python", sample, "_max_workers", tested="3.15")


def pool_size() -> int:
    """Return the size of the calling receiver's pool, or 0. Taskiq does not pass the receiver to middlewares."""
    frame = inspect.currentframe()
    while frame is not None and not isinstance(frame.f_locals.get("self"), Receiver):
        frame = frame.f_back
    return 0 if frame is None else int(getattr(frame.f_locals["self"].executor, "_max_workers", 0))


def retried_result(task_id: str) -> TaskiqResult[Any] | None:
    """Return the result of this task's attempt, if the calling middleware retries it and Taskiq will store it."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "on_error":
        frame = frame.f_back
    if frame is None or getattr(frame.f_locals.get("self"), "no_result_on_retry", True):
        return None
    if getattr(frame.f_locals.get("message"), "task_id", None) != task_id:  # it sends another task
        return None
    return frame.f_locals.get("result")
