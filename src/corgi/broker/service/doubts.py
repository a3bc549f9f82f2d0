"""Errors of requests that have already written something, and so must not report a refusal (ADR 81)."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from corgi.base.errors import CorgiError, error_from_number, write_error
from corgi.broker.service.futures import Future
from corgi.broker.service.scopes import is_refusal
from corgi.wire.batch_cancel_messages import CancelBatchJobs
from corgi.wire.queue_messages import PurgeQueues
from corgi.wire.steering_messages import CancelTasks, FireTimers
from corgi.wire.writes import is_write

_IN_PORTIONS = (CancelBatchJobs, CancelTasks, PurgeQueues)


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


def after_wait(request: object, error: CorgiError, *, has_written: bool) -> CorgiError:
    """Return the error for a request that this node has accepted and worked on.

    If it ``has_written`` a portion, such as the end notices of its jobs, no error is a refusal. The exception is the
    answer that a single job or timer has ended in another way. Its "not-leader" is never a refusal:

    1. The leader proposes the request's command.
    2. It is deposed, and ends the request before it has learned the outcome.
    3. Its successor finds the command on a replica, and commits it.
    """
    if has_written and (error.retryable or isinstance(request, _IN_PORTIONS)):
        return write_error(error, in_doubt=True)
    if isinstance(request, FireTimers):  # any node waits for a barrier first, and the handler knows what it has written
        return error
    return write_error(error, in_doubt=True) if error.code == "not-leader" and is_write(request) else error
