"""What a flow's branches wait for. Only this module reads the private state of asyncio and of thread pools.

Whatever it does not recognise is ``BUSY``. So a new Python can keep a flow in memory, but cannot suspend it wrongly.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from collections.abc import Callable
from enum import IntEnum
from types import CoroutineType, FrameType, MethodType
from typing import Any, NamedTuple

from corgi.client.flows.replay.branches import Branch, Branches

Work = tuple[object, Callable[[], bool]]


class Shape(IntEnum):
    """What can make a branch continue. Each includes the causes before it."""

    PARKED = 0  # only the flow, or the end of other branches
    TIMED = 1  # also an ``asyncio.timeout``
    BLOCKED = 2  # also a lock, an event or a queue
    BUSY = 3  # anything


class Shapes(NamedTuple):
    """The most independent shape among some branches. Unless that is BUSY, ``timeouts`` has all that are running."""

    worst: Shape
    timeouts: list[asyncio.Timeout]


def shapes_of(branches: Branches) -> Shapes:
    if branches.has_foreign_threads:
        return Shapes(Shape.BUSY, [])
    worst = Shape.PARKED
    timeouts: list[asyncio.Timeout] = []
    for branch in branches.live:
        chain = _awaiting(branch.coroutine)
        worst = max(worst, _shape(branch, chain[-1].cr_frame if chain else None))
        if worst is Shape.BUSY:
            break
        timeouts += [timeout for coroutine in chain for timeout in _timeouts_in(coroutine)]
    return Shapes(max(worst, Shape.TIMED) if timeouts else worst, timeouts)


def work_of_thread() -> Work:
    """Return the piece of work that the caller's pool is running, or else its thread, and a test that this lasts."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if _place(frame) == ("concurrent.futures.thread", "_WorkItem.run"):
            future = frame.f_locals["self"].future
            return future, future.running
        frame = frame.f_back
    return threading.current_thread(), threading.current_thread().is_alive


def _shape(branch: Branch, frame: FrameType | None) -> Shape:
    if branch.is_parked or _is_join(branch.awaited, branch.owner):
        return Shape.PARKED
    if frame is None:
        return Shape.BUSY
    module, name = _place(frame)
    if module in ("asyncio.locks", "asyncio.queues"):
        return Shape.BLOCKED
    if (module, name) == ("asyncio.tasks", "_wait") and frame.f_locals["timeout"] is None:
        joined = frame.f_locals["fs"]
    elif module == "asyncio.taskgroups":
        joined = frame.f_locals["self"]._tasks
    else:
        return Shape.BUSY
    return Shape.PARKED if all(one.done() or _is_join(one, branch.owner) for one in joined) else Shape.BUSY


def _is_join(awaited: Any, branches: Branches) -> bool:
    """Return whether a future can end only with other branches."""
    if type(awaited).__name__ == "_GatheringFuture":
        return not awaited.done() and all(one.done() or _is_join(one, branches) for one in awaited._children)
    return awaited in branches.tasks


def _awaiting(coroutine: object) -> list[CoroutineType[Any, Any, Any]]:
    """Return a coroutine, the one that it awaits, and so on."""
    chain = []
    while isinstance(coroutine, CoroutineType):
        chain.append(coroutine)
        coroutine = coroutine.cr_await
    return chain


def _timeouts_in(coroutine: CoroutineType[Any, Any, Any]) -> set[asyncio.Timeout]:
    """Return the timeouts that a coroutine is inside. Its stack has them, or their ``__aexit__`` methods."""
    held = [one.__self__ if type(one) is MethodType else one for one in gc.get_referents(coroutine)]
    return {one for one in held if type(one) is asyncio.Timeout and getattr(one, "_timeout_handler", True) is not None}


def _place(frame: FrameType) -> tuple[str, str]:
    return frame.f_globals.get("__name__", ""), frame.f_code.co_qualname
