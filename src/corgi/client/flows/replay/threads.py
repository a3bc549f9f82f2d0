"""The threads of a flow: how they hand their operations to the worker's event loop, and the branches that they are."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, cast

from corgi.client.consume.handlers.supervision import handler_pool
from corgi.client.consume.handlers.threads import future_safe
from corgi.client.flows.replay.branches import Branch, Branches, thread_branch
from corgi.client.flows.replay.errors import Interrupted, StepError
from corgi.client.flows.replay.shapes import Work, work_of_thread
from corgi.client.hosts.contexts import with_locale
from corgi.client.tasks import start_task

FAILED_CHECK_S = 0.02  # between two checks of the threads beside one that has failed
_running: set[asyncio.Task[Any]] = set()  # an event loop refers to its tasks only weakly


class Outcome(NamedTuple):
    """It carries an exception between threads as it is. Futures replace some, such as ``TimeoutError``."""

    value: Any = None
    error: BaseException | None = None

    @classmethod
    def of(cls, call: Callable[[], object]) -> Outcome:
        try:
            return cls(call())
        except BaseException as error:  # noqa: BLE001 - raised by ``unwrapped``
            return cls(error=error)

    def unwrapped(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


class Caller:
    """A thread that waits for its operation, and meanwhile runs the work that this gives it.

    Each message is a future that names the next one, because gevent's queues cannot cross threads.
    """

    def __init__(self) -> None:
        self._to_send: Future[Any] = Future()
        self._to_receive = self._to_send

    async def run(self, call: Callable[[], Any]) -> Any:
        outcome: Future[Outcome] = Future()
        message, self._to_send = self._to_send, Future()
        message.set_result((call, outcome, self._to_send))
        return (await asyncio.wrap_future(outcome)).unwrapped()

    def finish(self, outcome: Outcome) -> None:
        self._to_send.set_result(outcome)

    def serve(self) -> Any:
        while not isinstance(message := self._to_receive.result(), Outcome):
            call, outcome, self._to_receive = message
            if outcome.set_running_or_notify_cancel():
                outcome.set_result(Outcome.of(call))
        return message.unwrapped()


class Threads:
    """Those of one attempt."""

    def __init__(self, loop: asyncio.AbstractEventLoop, branches: Branches) -> None:
        self._loop = loop
        self._branches = branches
        self._known: dict[threading.Thread, Branch] = {}
        self._operations: dict[Branch, asyncio.Task[Any]] = {}  # the current one of each thread

    def adopt(self, branch: Branch) -> None:
        """Make the calling thread this branch."""
        self._known[threading.current_thread()] = branch

    def perform[T](self, operation: Coroutine[Any, Any, T], caller: Caller, met_foreign: Callable[[], None]) -> T:
        """Run an operation on the event loop for the calling thread, after ``met_foreign`` if that is unknown."""
        if asyncio._get_running_loop() is self._loop:
            operation.close()
            raise StepError("invalid-step", "job.sync would block the worker", hint="in a coroutine, await the step")
        known = self._known.get(threading.current_thread())
        foreign = work_of_thread() if known is None else None

        async def run() -> Outcome:
            branch = known or self._branches.foreign(*cast("Work", foreign))
            branch.is_thread = True
            thread_branch.set(branch)
            self._operations[branch] = cast("asyncio.Task[Any]", asyncio.current_task())
            try:
                return Outcome(await operation)
            except asyncio.CancelledError:
                return Outcome(error=Interrupted())
            except BaseException as error:  # noqa: BLE001 - the thread raises it
                return Outcome(error=error)
            finally:
                del self._operations[branch]

        def ended(task: asyncio.Task[Outcome]) -> None:
            _running.discard(task)
            operation.close()  # it may not have started
            caller.finish(Outcome(error=Interrupted()) if task.cancelled() else task.result())

        def start() -> None:
            if foreign is not None:
                met_foreign()
            _running.add(task := start_task(run(), loop=self._loop))
            task.add_done_callback(ended)

        try:
            self._loop.call_soon_threadsafe(with_locale(start))
        except RuntimeError:  # the worker has stopped
            operation.close()
            raise Interrupted from None
        value: T = caller.serve()
        return value

    async def gather[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        """Run each function as a branch in its own thread.

        Threads have no order. So after an error the others run until they end or wait, and positions decide the error.
        """
        branches, parent = self._branches, self._branches.current()
        pool = handler_pool(max(len(works), 1), "corgi-branch")
        running = {branches.begin(Branch(branches, parent)): work for work in works}
        over: asyncio.Future[None] = self._loop.create_future()  # all have ended, or one has failed

        def run(branch: Branch, work: Callable[[], T]) -> Outcome:
            self.adopt(branch)
            return Outcome.of(future_safe(work))

        def end(branch: Branch, future: asyncio.Future[Outcome]) -> None:
            del running[branch]
            has_returned = not future.cancelled() and future.result().error is None
            if not (over.done() or (running and has_returned)):
                parent.is_parked = False
                over.set_result(None)
            branches.end(branch, has_returned=has_returned)

        futures = []
        for branch, work in running.items():
            futures.append(asyncio.wrap_future(pool.submit(copy_context().run, with_locale(run), branch, work)))
            futures[-1].add_done_callback(partial(end, branch))
        pool.shutdown(wait=False)
        if running:
            parent.is_parked = True
            await over
        while running:
            self._cancel_waits_below(parent)
            await asyncio.wait(futures, timeout=FAILED_CHECK_S)
        errors = [error for future in futures if (error := future.result().error) is not None]
        if errors:
            raise next((error for error in errors if not isinstance(error, Interrupted)), errors[0])
        return [future.result().value for future in futures]

    def _cancel_waits_below(self, parent: Branch) -> None:
        below = [one for one in self._branches.live if one is not parent and parent in one.with_ancestors()]
        if all(branch.is_parked for branch in below):
            for branch in [one for one in below if one.in_operation]:
                self._operations[branch].cancel()
