"""Errors of requests that have already written something, and so must not report a refusal (ADR 81)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from corgi.base.errors import CorgiError, error_from_number, write_error
from corgi.broker.service.futures import Future
from corgi.broker.service.scopes import is_refusal
from corgi.wire.batch_cancel_messages import CancelBatchJobs
from corgi.wire.queue_messages import PurgeQueues
from corgi.wire.steering_messages import CancelTasks, ExpediteJobs, FireTimers
from corgi.wire.writes import is_write

_IN_PORTIONS = (CancelBatchJobs, CancelTasks, ExpediteJobs, PurgeQueues)  # any portion can meet a concurrent change


@contextmanager
def after_write() -> Iterator[None]:
    """Report an error of the block as in doubt, because an earlier step has taken effect."""
    try:
        yield
    except CorgiError as error:
        if error.in_doubt or not is_refusal(error):
            raise
        raise write_error(error, in_doubt=True) from error


def answer_in_doubt(error: int, text: str) -> tuple[int, str]:
    """Return the error number and text for a request that may have taken effect, at least in part."""
    doubt = write_error(error_from_number(error, text), in_doubt=True)
    return doubt.kind.number, doubt.message


def was_refused(command: Future[Any]) -> bool:
    """Return whether a command has ended without an effect."""
    return isinstance(command.error, CorgiError) and not command.error.in_doubt


def after_wait(request: object, error: CorgiError) -> CorgiError:
    """Return the error for a request that this node has accepted and worked on.

    Its "not-leader" is not a refusal:

    1. The leader proposes the request's command.
    2. It is deposed, and ends the request before it has learned the outcome.
    3. Its successor finds the command on a replica, and commits it.
    """
    if isinstance(request, FireTimers):  # any node waits for a barrier first, and the handler knows what it has written
        return error
    is_interrupted = error.code == "not-leader" or (error.code == "unsettled" and isinstance(request, _IN_PORTIONS))
    return write_error(error, in_doubt=True) if is_interrupted and is_write(request) else error
