"""What a flow's branches wait for. Only this module reads the private state of asyncio and of thread pools.

Whatever it does not recognise is ``BUSY``. So a new Python can keep a flow in memory, but cannot suspend it wrongly.
"""

import asyncio
import gc
import sys
import threading
from collections.abc import Callable
from enum import IntEnum
from types import CoroutineType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

from corgi.client.flows.replay.branches import Branch, Branches

Work = tuple[object, Callable[[], bool]]
SEARCHED_MAX = 200  # objects, in the search of a context manager for timers
_TIMERS = ("Timeout", "CancelScope", "TimerHandle")
_OPAQUE = (type, ModuleType, FunctionType, asyncio.Future, asyncio.AbstractEventLoop)


class Shape(IntEnum):
    """What can make a branch continue. Each includes the causes before it."""

    PARKED = 0  # only the flow, or the end of other branches
    TIMED = 1  # also an ``asyncio.timeout``, which would cancel operations
    LOCKED = 2  # also a lock or a semaphore
    BUSY = 3  # anything


def shape_of(branches: Branches) -> Shape:
    """Return the most independent shape of any branch."""
    worst = Shape.BUSY if branches.has_foreign_threads else Shape.PARKED
    for branch in branches.live:
        if worst is Shape.BUSY:
            break
        worst = max(worst, _shape(branch))
    return worst


def timeouts_of(branch: Branch) -> list[asyncio.Timeout]:
    """Return the running timeouts that a branch is inside."""
    return [timer for timer in _timers(branch) if type(timer) is asyncio.Timeout]


def is_unretrieved(task: asyncio.Future[Any]) -> bool:
    """Return whether a task has ended with an exception that no code has asked for."""
    return not task.done() or task._log_traceback


def joined_by(awaited: Any) -> list[Any]:
    """Return the futures whose outcomes an awaited one passes on."""
    if type(awaited).__name__ == "_GatheringFuture":
        return [future for child in awaited._children for future in joined_by(child)]
    return [awaited]


def work_of_thread() -> Work:
    """Return the piece of work that the caller's pool is running, or else its thread, and a test that this lasts."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if _place(frame) == ("concurrent.futures.thread", "_WorkItem.run"):
            future = frame.f_locals["self"].future
            return future, future.running
        frame = frame.f_back
    return threading.current_thread(), threading.current_thread().is_alive


def _shape(branch: Branch) -> Shape:
    timers, chain = _timers(branch), _awaiting(branch.coroutine)
    if not all(type(timer) is asyncio.Timeout for timer in timers):
        return Shape.BUSY
    joining = Shape.TIMED if timers else Shape.PARKED
    if branch.is_parked or _are_branches([branch.awaited], branch.owner):
        return joining
    if not chain or (frame := chain[-1].cr_frame) is None:
        return Shape.BUSY
    module, name = _place(frame)
    if module == "asyncio.taskgroups" and _are_branches(frame.f_locals["self"]._tasks, branch.owner):
        return joining
    if timers:  # it would end the wait of this branch without cancelling an operation
        return Shape.BUSY
    if (module, name) == ("asyncio.tasks", "_wait") and frame.f_locals["timeout"] is None:
        return Shape.PARKED if _are_branches(frame.f_locals["fs"], branch.owner) else Shape.BUSY
    return Shape.LOCKED if module == "asyncio.locks" and name.endswith(".acquire") else Shape.BUSY


def _are_branches(futures: Any, branches: Branches) -> bool:
    """Return whether some of these futures are unfinished, and all of those can end only with other branches."""
    joined = [one for future in futures for one in joined_by(future) if not (asyncio.isfuture(one) and one.done())]
    return bool(joined) and all(one in branches.tasks for one in joined)


def _awaiting(coroutine: object) -> list[CoroutineType[Any, Any, Any]]:
    """Return a coroutine, the one that it awaits, and so on."""
    chain = []
    while isinstance(coroutine, CoroutineType):
        chain.append(coroutine)
        coroutine = coroutine.cr_await
    return chain


def _timers(branch: Branch) -> list[Any]:
    """Return the timers in a branch's context managers. A coroutine's stack has those, or their exit methods."""
    found: dict[int, Any] = {}
    for coroutine in _awaiting(branch.coroutine):
        if coroutine.cr_frame is not None and _place(coroutine.cr_frame)[0].startswith("corgi."):
            break
        for held in gc.get_referents(coroutine):
            manager = held.__self__ if type(held) is MethodType else held
            if hasattr(type(manager), "__aexit__") or hasattr(type(manager), "__exit__"):
                found |= {id(timer): timer for timer in _timers_in(manager)}
    return [timer for timer in found.values() if _is_running(timer, branch)]


def _timers_in(manager: object) -> list[object]:
    found, queue = [], [manager]
    for one in queue:
        if type(one).__name__ in _TIMERS:
            found.append(one)
        elif len(queue) < SEARCHED_MAX and not (issubclass(type(one), _OPAQUE) or _is_ours(type(one))):
            queue += filter(gc.is_tracked, gc.get_referents(one)[:SEARCHED_MAX])
    return found


def _is_running(timer: Any, branch: Branch) -> bool:
    if type(timer) is asyncio.Timeout:
        return timer._task is branch.task and timer._timeout_handler is not None  # type: ignore[attr-defined]
    if type(timer).__name__ == "TimerHandle":
        return not timer.cancelled()
    return hasattr(timer, "__exit__")  # another library's ``Timeout`` may be only a setting


def _is_ours(class_: type) -> bool:
    return str(class_.__module__).startswith("corgi.")


def _place(frame: FrameType) -> tuple[str, str]:
    return frame.f_globals.get("__name__", ""), frame.f_code.co_qualname
