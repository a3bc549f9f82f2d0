"""Failing the tasks that wait for a failed one, where Celery would leave them pending.

Celery fails the plain tasks in the rest of a chain. It omits the members of a group, and it does not report the failed
body of a chord to an enclosing chord.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from celery import states
from celery.app.task import Context

Signature = Mapping[str, Any]


def fail_pending(backend: Any, signatures: Iterable[Signature], error: Exception, state: str) -> None:
    """Store the error for each task in these signatures that has no outcome, and report it to its chord."""
    for request in _requests_of(signatures):
        if backend.get_state(request.id) in states.READY_STATES:
            continue
        if request.chord:  # first, so that an interrupted call can be repeated
            backend.on_chord_part_return(request, state, error)
        backend.store_result(request.id, error, state, request=request)


def fail_chord_body(backend: Any, body: Signature, error: Exception) -> None:
    """Complete the work of ``chord_error_from_stack``. The backend must count a repeated part only once."""
    for request in _requests_of([body]):
        if request.chord and backend.get_state(request.id) in states.READY_STATES:
            backend.on_chord_part_return(request, states.FAILURE, error)
    fail_pending(backend, [body, *(body.get("options", {}).get("chain") or ())], error, states.FAILURE)


def _requests_of(signatures: Iterable[Signature], *, in_header: bool = False) -> Iterator[Any]:
    """Yield a request for each task with an ID. One in a header has no chord, because that never began."""
    for signature in signatures:
        kind, parts = signature.get("subtask_type"), signature.get("kwargs") or {}
        options = signature.get("options") or {}
        if kind == "chord":
            yield from _requests_of(_members(parts.get("header")), in_header=True)
            yield from _requests_of(filter(None, [parts.get("body")]), in_header=in_header)
        elif kind in ("group", "chain"):
            yield from _requests_of(_members(parts.get("tasks")), in_header=in_header)
        elif options.get("task_id"):
            yield Context(
                id=options["task_id"], task=signature.get("task"), args=signature.get("args"), kwargs=parts,
                group=options.get("group_id"), group_index=options.get("group_index"),
                chord=None if in_header else options.get("chord"),
            )  # fmt: skip


def _members(tasks: Any) -> Iterable[Signature]:
    return [tasks] if isinstance(tasks, Mapping) else tasks or ()
