"""Django's database connections in the threads that run an application's code.

Django keeps a connection for each thread, and replaces it only between requests. A worker has no requests, so a broken
connection would fail every later job.

Invariant: a connection inside ``transaction.atomic`` is never closed. A test, or another job, is still using it.
"""

import asyncio
import importlib
import logging
import sys
import time
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any

from corgi.client.tasks import start_task

logger = logging.getLogger("corgi.client")
PING_S = 0.1  # the shortest interval between two checks of the shared thread, unless a job is retried


def is_configured() -> bool:
    """Return whether the program has loaded Django's settings."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is not None and settings.configured


def as_request[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Return a function that closes its thread's broken and expired connections before and after each call."""
    return partial(_call_as_request, function) if "django.db" in sys.modules else function


def cover_default_executor(loop: asyncio.AbstractEventLoop, is_in_job: Callable[[], bool]) -> None:
    """Treat each call that a job passes to the loop's default executor as a request, as that of ``asyncio.to_thread``.

    This wraps the loop's method, once. The executor may be the application's, and a loop does not reveal it.
    """
    if getattr(loop.run_in_executor, "func", None) is not _run_in_executor and hasattr(loop, "__dict__"):
        vars(loop)["run_in_executor"] = partial(_run_in_executor, loop.run_in_executor, is_in_job)


class SharedThread:
    """The one thread in which the asynchronous ORM and ``sync_to_async`` serve all coroutines.

    Only its broken connections are closed, because another job may be iterating over a cursor of an expired one.
    """

    def __init__(self) -> None:
        self._context = copy_context()  # that of the run: it selects the thread, and belongs to no job
        self._check: asyncio.Task[None] | None = None
        self._due_at = -inf

    async def check(self, *, is_retry: bool) -> None:
        """Queue a check ahead of the caller's queries. A job never waits for it, since the thread may be busy."""
        now = time.monotonic()
        if (is_retry or now >= self._due_at) and (self._check is None or self._check.done()):
            self._due_at = now + PING_S
            in_thread = importlib.import_module("asgiref.sync").sync_to_async(_for_each_connection)
            self._check = start_task(in_thread(_close_if_broken), context=self._context.copy())
        if self._check is not None and not self._check.done():
            await asyncio.sleep(0)  # its first step queues the call


def _run_in_executor[T](
    run: Callable[..., T], is_in_job: Callable[[], bool], executor: object, func: Callable[..., object], *args: object
) -> T:
    return run(executor, as_request(func) if executor is None and is_in_job() else func, *args)


def _call_as_request[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    _for_each_connection(_close_if_old)
    try:
        return function(*args, **kwargs)
    finally:
        _for_each_connection(_close_if_old)


def _for_each_connection(check: Callable[[Any], None]) -> None:
    if not is_configured():
        return
    for connection in importlib.import_module("django.db").connections.all(initialized_only=True):
        try:
            if connection.connection is not None and not connection.in_atomic_block:
                check(connection)
        except Exception as error:  # noqa: BLE001 - it must not replace the outcome of a job
            logger.warning("cannot close Django's connection to the database %r: %r", connection.alias, error)


def _close_if_old(connection: Any) -> None:
    connection.close_if_unusable_or_obsolete()


def _close_if_broken(connection: Any) -> None:
    if not connection.is_usable():
        connection.close()
