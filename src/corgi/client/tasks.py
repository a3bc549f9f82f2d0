"""The one function that starts Corgi's own asyncio tasks."""

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from typing import Any


def start_task[T](
    coroutine: Coroutine[Any, Any, T],
    *,
    name: str | None = None,
    context: Context | None = None,
    eager: bool = False,
    loop: asyncio.AbstractEventLoop | None = None,
) -> asyncio.Task[T]:
    """Start a task in the next event loop iteration, or with ``eager`` before this call returns.

    The application owns the event loop, and may have set ``asyncio.eager_task_factory``. The task still comes from that
    factory, so that tracers see it, but the factory does not decide when it starts. Callers rely on that: they store
    the task, or add to its work, after this call.
    """
    loop = loop or asyncio.get_running_loop()
    return loop.create_task(coroutine, name=name, context=context, eager_start=eager)
