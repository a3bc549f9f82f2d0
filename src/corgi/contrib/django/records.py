"""The JSON form of a task and its status. The task's message and each version of its result have this form."""

import json
from datetime import datetime
from typing import Any

from django.core.exceptions import SuspiciousOperation
from django.utils.module_loading import import_string

from corgi.contrib.django.framework import base
from corgi.contrib.private import django as private

Record = dict[str, Any]
_TIMES = ("enqueued_at", "started_at", "finished_at", "last_attempted_at")


def encode(record: Record) -> bytes:
    return json.dumps(record, separators=(",", ":")).encode()


def record_of(result: Any) -> Record:
    """Convert a ``TaskResult``."""
    task = result.task
    return {
        "id": result.id,
        "task": task.module_path,
        "args": result.args,
        "kwargs": result.kwargs,
        "queue_name": task.queue_name,
        "priority": task.priority,
        "run_after": _text(task.run_after),
        "status": str(result.status.value),
        "errors": [[error.exception_class_path, error.traceback] for error in result.errors],
        "worker_ids": result.worker_ids,
        "return_value": private.return_value_of(result),
        **{name: _text(getattr(result, name)) for name in _TIMES},
    }


def result_of(record: Record, alias: str) -> Any:
    """Return the ``TaskResult``. Raises ImportError, or SuspiciousOperation if the path does not name a task."""
    declared = import_string(record["task"])
    if not isinstance(declared, base.Task):
        raise SuspiciousOperation(f"{record['task']!r} is not a task")
    task = declared.using(
        priority=record["priority"],
        queue_name=record["queue_name"],
        run_after=_time(record["run_after"]),
        backend=alias,
    )
    result = base.TaskResult(
        task=task, id=record["id"], status=base.TaskResultStatus(record["status"]), args=record["args"],
        kwargs=record["kwargs"], backend=alias, worker_ids=record["worker_ids"],
        errors=[base.TaskError(exception_class_path=path, traceback=text) for path, text in record["errors"]],
        **{name: _time(record[name]) for name in _TIMES},
    )  # fmt: skip
    private.set_return_value(result, record["return_value"])
    return result


def update(result: Any, **fields: object) -> None:
    """Change a ``TaskResult``, which is frozen for applications."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def _text(time: datetime | None) -> str | None:
    return None if time is None else time.isoformat()


def _time(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)
