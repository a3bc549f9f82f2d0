"""Waiting for a condition in real time, or in the virtual time of the running event loop.

A deadline here only ends a test that would otherwise hang. It says nothing about speed. Exceptions of the condition,
failed assertions included, are never retried.
"""

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator
from typing import Any

PATIENCE_S = 120
FIRST_PAUSE_S = 0.001
LONGEST_PAUSE_S = 0.1
PAUSE_GROWTH = 1.3

Explanation = str | Callable[[], object]


async def eventually(condition: Callable[[], Any], explain: Explanation = "", *, timeout_s: float = PATIENCE_S) -> Any:
    """Call ``condition`` until its result is true, and return that result. The condition may be asynchronous.

    ``explain`` is added to the failure, such as a function that returns a log.
    """
    __tracebackhide__ = True
    result = None
    for pause_s in _pauses(asyncio.get_running_loop().time, timeout_s):
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        await asyncio.sleep(pause_s)
    raise _failure(result, explain, timeout_s)


def eventually_sync(condition: Callable[[], Any], explain: Explanation = "", *, timeout_s: float = PATIENCE_S) -> Any:
    """The blocking form of ``eventually``."""
    __tracebackhide__ = True
    result = None
    for pause_s in _pauses(time.monotonic, timeout_s):
        result = condition()
        assert not inspect.isawaitable(result), "an asynchronous condition needs `await eventually(...)`"
        if result:
            return result
        time.sleep(pause_s)
    raise _failure(result, explain, timeout_s)


def _pauses(now: Callable[[], float], timeout_s: float) -> Iterator[float]:
    """Yield the pause after each attempt. The last attempt starts after the deadline, in case this process stalled."""
    deadline = now() + timeout_s
    pause_s = FIRST_PAUSE_S
    while now() < deadline:
        yield pause_s
        pause_s = min(pause_s * PAUSE_GROWTH, LONGEST_PAUSE_S)
    yield 0.0


def _failure(result: object, explain: Explanation, timeout_s: float) -> AssertionError:
    explanation = explain() if callable(explain) else explain
    return AssertionError(f"the condition is still {result!r} after {timeout_s:g} s\n{explanation}".rstrip())
