"""The check "no interference": an attempt inherits neither the context variables of another, nor its task."""

import asyncio
from contextvars import ContextVar
from weakref import WeakSet

from model.states import Mismatch

_is_used = ContextVar("is_used", default=False)


class Interference:
    """Watches the handlers of one worker. Every second one keeps its task, so that the others can share theirs."""

    def __init__(self):
        self._kept_tasks = WeakSet()
        self._attempts = 0

    def check_start(self):
        if _is_used.get():
            raise Mismatch("a handler sees the context variables of another attempt")
        if asyncio.current_task() in self._kept_tasks:
            raise Mismatch("a handler runs in a task that another attempt can cancel")
        _is_used.set(True)
        self._attempts += 1
        if self._attempts % 2:
            self._kept_tasks.add(asyncio.current_task())
