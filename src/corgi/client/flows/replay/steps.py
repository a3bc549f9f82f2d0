"""The boundary between a function and its flow: how an attempt begins its steps, and how a wait ends it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, TypeVar

from corgi.client.consume.delivered import Delivered
from corgi.client.consume.retry_policy import Rejected, Waiting, error_text
from corgi.client.flows.replay.errors import FinalError, Interrupted, StepError, leaves
from corgi.client.flows.replay.flow import Flow, Skips
from corgi.client.flows.replay.journal_updates import JournalUpdates

T = TypeVar("T")


class Steps:
    """The flow of one attempt, which begins with its first step. ``task`` runs the function, unless a thread does."""

    def __init__(
        self,
        updates: JournalUpdates,
        skips: Skips,
        step_threads: Executor,
        job: Delivered[bytes],
        task: asyncio.Task[None] | None,
    ) -> None:
        self.loop = updates.shell.loop
        self._step_threads = step_threads
        self._in_threads: set[Future[Any]] = set()
        self.thread: threading.Thread | None = None
        interrupt = None if task is None else task.cancel
        self._new_flow: Callable[[], Flow] | None = partial(Flow, updates, job, skips, interrupt)
        self._task = task
        self._flow: Flow | None = None

    def flow(self) -> Flow:
        if self._new_flow is None:
            raise asyncio.CancelledError
        self._flow = self._flow or self._new_flow()
        return self._flow

    def run_in_thread(self, work: Callable[[], T]) -> Awaitable[T]:
        self._in_threads.add(call := self._step_threads.submit(work))
        call.add_done_callback(self._in_threads.discard)
        return asyncio.wrap_future(call)

    async def wait_for_threads(self) -> None:
        """Keep a cancelled job's key until its plain steps have returned, unless a timeout or a stop comes too."""
        if self._task is not None and self._task.cancelling() <= 1:
            await asyncio.gather(*map(asyncio.wrap_future, self._in_threads.copy()), return_exceptions=True)

    def note_branch_thread(self) -> None:
        if self._new_flow is not None:
            self.flow().has_threads = True

    @property
    def is_waiting(self) -> bool:
        return self._flow is not None and self._flow.postponement_s is not None

    async def around(self, function: Awaitable[object]) -> object:
        """Return the function's value. Raise Waiting if it has waited, even if it has caught its interruption."""
        returned = None
        try:
            returned = await function
        except BaseException as error:
            if self.is_waiting and (_is_interruption(error) or self._follows_interrupted_future(error)):
                if self._task is None and isinstance(error, asyncio.CancelledError):
                    raise
            elif isinstance(error, Exception) and await self._is_final(error) and not isinstance(error, Rejected):
                raise FinalError(error_text(leaves(error)[0])) from error
            else:
                raise
        finally:
            self._new_flow = None
            if self._flow is not None:
                self._flow.end()
            is_cancelled = self.is_waiting and self._task is not None and self._task.uncancel()
        if is_cancelled:
            raise asyncio.CancelledError
        if self._flow is not None and self._flow.postponement_s is not None:
            raise Waiting(self._flow.postponement_s)
        return returned

    def _follows_interrupted_future(self, error: BaseException) -> bool:
        """Return whether a waiting function may have taken an interrupted thread for a failed one.

        ``Future.exception`` returns the interruption like any error. A real error is raised again after the wait.
        """
        flow = self._flow
        if self._task is not None or flow is None or not flow.has_threads or not isinstance(error, Exception):
            return False
        is_from_cleanup = error.__context__ is not None and _is_interruption(error.__context__)
        return not (is_from_cleanup or flow.operations_behind(error))

    async def _is_final(self, error: Exception) -> bool:
        if self._flow is not None:
            return await self._flow.failed(error)
        return all(isinstance(one, StepError) for one in leaves(error))  # the first step was refused


def _is_interruption(error: BaseException) -> bool:
    return all(isinstance(one, asyncio.CancelledError | Interrupted) for one in leaves(error))
