"""Failing a job that has dropped the coroutine of a step or a submit, because it lacks an ``await`` or ``.sync``.

A call is noted unless a coroutine stores it or passes it on. An error or a cancellation may then skip its await.
A noted call is *dropped* if it has not started, and nothing else refers to it. A task that has yet to run it does.
The calls of a cancelled task do not count, since it may have been about to await them.
"""

import asyncio
import inspect
import sys
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from opcode import opmap
from types import FrameType
from typing import Any, cast

from corgi.client.flows.replay.transactions import UnreplayableError

_DROPPING = frozenset((opmap["POP_TOP"], opmap["TO_BOOL"]))  # the instructions that discard or test a value
_KEEPING = _DROPPING | {code for name, code in opmap.items() if name.startswith("STORE_FAST")}
_CACHE = opmap["CACHE"]
_OWN_REFERENCES = 2  # that of a `_Call`, and the argument of `getrefcount`


@dataclass(eq=False, slots=True)
class _Call:
    coroutine: Any
    place: str
    task: asyncio.Task[Any] | None  # None in a plain function
    is_dropped: bool


noted_calls: ContextVar[set[_Call] | None] = ContextVar("corgi_noted_calls", default=None)  # of the running attempt


def step_call[F: Callable[..., Coroutine[Any, Any, Any]]](method: F) -> F:
    """Decorate a method that only the worker's event loop can run."""
    return cast("F", _noting(method, needs_loop=True))


def submit_call[F: Callable[..., Coroutine[Any, Any, Any]]](method: F) -> F:
    """Decorate a method that a thread may also pass to ``asyncio.run``."""
    return cast("F", _noting(method, needs_loop=False))


def refuse_dropped() -> None:
    """Raise UnreplayableError if the running attempt has dropped a call. Every later check raises it too."""
    if (calls := noted_calls.get()) and (call := _first_dropped(calls)):
        text = f"{call.coroutine.__name__}() at {call.place} was never awaited, so it has not run"
        hint = "in a plain function, use job.sync or FUNCTION.sync" if call.task is None else "await it"
        call.coroutine.close()
        raise UnreplayableError.mismatch("invalid-step", text, hint)  # a saga stays open for the corrected code


def _noting(method: Callable[..., Any], *, needs_loop: bool) -> Callable[..., Any]:
    @wraps(method)
    def call(*arguments: Any, **options: Any) -> Any:
        coroutine = method(*arguments, **options)
        if (calls := noted_calls.get()) is not None:
            caller = sys._getframe(1)
            is_in_thread = asyncio._get_running_loop() is None
            is_kept = _next_instruction(caller) in (_KEEPING if is_in_thread else _DROPPING)
            if is_kept or is_in_thread:
                if len(calls).bit_count() == 1:  # at each doubling, forget those that have started
                    _first_dropped(calls)
                place = f"{caller.f_code.co_filename}:{caller.f_lineno}"
                task = None if is_in_thread else asyncio.current_task()
                calls.add(_Call(coroutine, place, task, is_dropped=needs_loop and is_kept and is_in_thread))
        return coroutine

    return inspect.markcoroutinefunction(call)


def _next_instruction(caller: FrameType) -> int | None:
    code, at = caller.f_code.co_code, caller.f_lasti + 2
    while at < len(code) and code[at] == _CACHE:
        at += 2
    return code[at] if at < len(code) else None


def _first_dropped(calls: set[_Call]) -> _Call | None:
    dropped = None
    for call in calls.copy():
        is_alone = sys.getrefcount(call.coroutine) <= _OWN_REFERENCES  # first, since another thread may be starting it
        is_new = inspect.getcoroutinestate(call.coroutine) == inspect.CORO_CREATED
        is_due = is_new and not (call.task is not None and call.task.cancelling())
        if call.is_dropped or (is_alone and is_due):
            call.is_dropped, dropped = True, dropped or call
        elif not is_due:
            calls.discard(call)
    return dropped
