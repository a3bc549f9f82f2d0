"""The check "no interference": an attempt inherits neither the context variables of another, nor its task."""

import asyncio
from contextvars import ContextVar
from weakref import WeakSet

from model.states import Mismatch

_is_used = ContextVar("is_used", default=False)


class Interference:
    """Watches the handlers of one worker."""

    def __init__(self):
        self._kept_tasks = WeakSet()

    def check_start(self):
        if _is_used.get():
            raise Mismatch("a handler sees the context variables of another attempt")
        if asyncio.current_task() in self._kept_tasks:
            raise Mismatch("a handler runs in a task that another attempt can cancel")
        _is_used.set(True)
        self._kept_tasks.add(asyncio.current_task())
