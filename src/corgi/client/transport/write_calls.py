"""The end of every call that writes with requests: its error says whether anything may have taken effect (ADR 81).

Inside a call, errors keep the code of the last failure, so that its steps can act on it. Only the outermost call turns
a refusal into "timeout" or "outcome-unknown", if any of its writes has succeeded or is in doubt. Plain publishes are
batches and not requests; ``client.core.delivery_results`` ends them with the same function, ``write_error``.

Invariant: a call that raises a refusal has no unfinished write.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any, cast

from corgi.base.errors import CorgiError, reworded, write_error
from corgi.base.jobs.origin_headers import is_named
from corgi.client.core.links import Answer
from corgi.client.core.requests import PendingRequest
from corgi.client.tasks import start_task
from corgi.wire.delay_messages import CancelTimer
from corgi.wire.messages import WireMessage
from corgi.wire.outcome_messages import CancelSubmittedJob
from corgi.wire.steering_messages import CancelJob
from corgi.wire.transaction_messages import EndTransaction, Settle, Transact, TransactReply
from corgi.wire.writes import reports_change

CANCELLED_IN_DOUBT = "the write may have taken effect"  # a note of the CancelledError


class WriteCall:
    """A call in progress.

    Attributes:
        tasks: The tasks that work for it. Others may inherit its context through a callback of the event loop.
        unfinished: The number of its writes that have no answer, including those whose wait was cancelled.
        has_effect: Whether one of its finished writes has changed something, or is in doubt.
    """

    __slots__ = ("has_effect", "tasks", "unfinished")

    def __init__(self) -> None:
        self.tasks = {asyncio.current_task()}
        self.unfinished = 0
        self.has_effect = False

    def finished(self, request: PendingRequest, answer: Answer, error: CorgiError | None) -> None:
        """Record the end of a write. ``error`` is the answer itself, or the error in it."""
        self.unfinished -= 1
        if error is None:
            self.has_effect |= request.in_doubt or reports_change(answer)
        elif _is_conclusive(request.message, answer, error):
            error.in_doubt = False
        else:
            self.has_effect |= request.in_doubt or error.in_doubt


_current: ContextVar[WriteCall | None] = ContextVar("corgi_write_call", default=None)


def current_call() -> WriteCall | None:
    """Return the call that the running task works for."""
    call = _current.get()
    return call if call is not None and asyncio.current_task() in call.tasks else None


def rule_out_effect() -> None:
    """Record that a read has shown the current call's only write to have had no effect."""
    if (call := current_call()) is not None:
        call.has_effect = False


def write_call[**P, T](function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorate a coroutine function that writes. Within another such call, it is one of that call's steps."""

    @wraps(function)
    async def run(*args: P.args, **kwargs: P.kwargs) -> T:
        if current_call() is not None:
            return await function(*args, **kwargs)
        call = WriteCall()
        outer = _current.get()
        _current.set(call)
        try:
            return await function(*args, **kwargs)
        except CorgiError as error:
            reported = write_error(error, in_doubt=error.in_doubt or call.has_effect or call.unfinished > 0)
            if reported.code == "no-quorum" and reported.in_doubt:  # unlike the others, it reads like a refusal
                reported = reworded(reported, f"{reported.message.removesuffix('.')}; the outcome is unknown")
            if reported is error:
                raise
            raise reported from error
        except asyncio.CancelledError as cancellation:
            if call.has_effect or call.unfinished:
                cancellation.add_note(CANCELLED_IN_DOUBT)
            raise
        finally:
            call.tasks.clear()
            if _current.get() is call:  # the garbage collector closes a coroutine in any context
                _current.set(outer)

    return run


async def gather_writes[T](steps: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run steps of the current call concurrently. The first error is raised only after all of them have ended."""
    call = current_call()
    tasks = [start_task(step) for step in steps]
    if call is not None:
        call.tasks.update(tasks)
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    if call is not None:
        call.tasks.difference_update(tasks)
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return cast("list[T]", outcomes)


@contextmanager
def bookkeeping() -> Iterator[None]:
    """Leave the writes in the block out of the current call, because they are not what its caller asked for."""
    outer = _current.get()
    _current.set(None)
    try:
        yield
    except CorgiError as error:
        error.in_doubt = False
        raise
    finally:
        _current.set(outer)


def _is_conclusive(request: WireMessage, answer: Answer, error: CorgiError) -> bool:
    """Return whether a refusal proves that no earlier attempt has taken effect, and that none will."""
    match request:
        case Transact() | EndTransaction() | Settle():
            return error.code == "transaction-aborted" or (isinstance(answer, TransactReply) and answer.aborted)
        case CancelJob() | CancelSubmittedJob():
            return error.code == "job-over"  # a repeated token gets the first answer
        case CancelTimer():
            return error.code == "timer-over" and not is_named(request.id)
    return False
