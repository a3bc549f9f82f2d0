"""Gives each attempt what a task of its own would, at a fraction of the cost: a context, and a task that it may keep.

Each step of an attempt runs in that attempt's copy of the context variables.

Attempts share their worker's task only while the application has no reference to it. Otherwise:

1. A handler passes ``asyncio.current_task()`` to a watchdog, and returns.
2. The worker starts the next job.
3. The watchdog cancels the task, and that job fails.

So the references to the task are counted around each step, during which the event loop adds and drops none. If a step
leaves another number behind, the task is *exposed*: it ends with the attempt, and the worker continues in a new one.
The runner's handler timeout holds one reference, which is left out. No frame of the runner that began before a step may
release another one during it, or two changes could cancel out.

A task for each attempt would need no counting. It costs about 8 µs more on CPython 3.11 with uvloop, which doubles a
worker's CPU time for a quick job.
"""

import types
from collections.abc import Generator
from contextvars import Context
from sys import getrefcount
from typing import Any, Final
from weakref import getweakrefcount

from corgi.client.consume.handlers.attempt import Attempt

_NOT_STARTED: Final = object()


@types.coroutine
def in_scope(
    attempt: Attempt, context: Context, steps: Generator[Any, Any, Any], awaited: object = _NOT_STARTED
) -> Generator[Any, Any, Any]:
    """Return the value of a coroutine's ``__await__()``. ``awaited`` is what it has yielded, if it has started."""
    thrown: BaseException | None = None
    while True:
        if awaited is not _NOT_STARTED:
            try:
                yield awaited
            except GeneratorExit:
                context.run(steps.close)
                raise
            except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
                thrown = error
        before = getrefcount(attempt.task) + getweakrefcount(attempt.task) - (attempt.timeout is not None)
        try:
            awaited = context.run(next, steps) if thrown is None else context.run(steps.throw, thrown)
        except StopIteration as end:
            return end.value
        finally:
            after = getrefcount(attempt.task) + getweakrefcount(attempt.task) - (attempt.timeout is not None)
            if after != before or thrown is not None:
                attempt.is_task_exposed = True  # also after an exception, whose traceback may have held the task
                thrown = None
