"""The boundary between a function and its flow: how an attempt begins its steps, and how a wait ends it."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from typing import Any, ClassVar, cast

from corgi.base.jobs.flows import EntryKind
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.slots import Slots
from corgi.client.consume.leases.held_messages import QueueMessage
from corgi.client.consume.retry_policy import Rejected, RetryPolicy, Waiting, error_text
from corgi.client.flows.replay.branches import Branches, Watched, watch_tasks
from corgi.client.flows.replay.errors import FinalError, Interrupted, StepError, leaves
from corgi.client.flows.replay.flow import Flow
from corgi.client.flows.replay.journal_updates import JournalUpdates
from corgi.client.flows.replay.lives import Continuing, argument_in, begin_next_life
from corgi.client.flows.replay.step_work import Hooks
from corgi.client.flows.replay.threads import Caller, Threads
from corgi.client.flows.replay.waits import Mailbox
from corgi.client.messages import Message


@dataclass(slots=True)
class Worker:
    """The shared state of one run's flows. ``hooks`` are those around each step."""

    updates: JournalUpdates
    step_threads: Executor
    hooks: Hooks
    slots: Slots = field(init=False)
    on_flow: ClassVar[Callable[[Flow], None] | None] = None  # during a test, whose clock must know the flows' waits


class Steps:
    """The flow of one attempt, which begins with its first step."""

    def __init__(self, worker: Worker, attempt: Attempt, policy: RetryPolicy, *, in_thread: bool) -> None:
        self.loop = worker.updates.shell.loop
        self.hooks = worker.hooks
        self.branches = Branches()
        self.threads = Threads(self.loop, self.branches)
        self.mailboxes: dict[str, Mailbox] = {}
        self._worker = worker
        self._attempt = attempt
        self._message = cast("QueueMessage", attempt.messages[0])
        self._policy = policy
        self._in_thread = in_thread
        self._in_threads: set[Future[Any]] = set()
        self._flow: Flow | None = None
        self._has_ended = False
        if in_thread:
            self.branches.begin(self.branches.root)

    def flow(self) -> Flow:
        if self._has_ended:
            raise asyncio.CancelledError
        if self._flow is None:
            worker = self._worker
            task = None if self._in_thread else self._attempt.task
            self._flow = Flow(worker.updates, worker.slots, self._attempt, self.branches, task, self._policy)
            if Worker.on_flow is not None:
                Worker.on_flow(self._flow)
        return self._flow

    async def latest_argument(self) -> Message[bytes] | None:
        """Return the argument with which the job has continued as new, if it has."""
        flow = self.flow()
        flow.continues = True
        await flow.load()
        return argument_in(flow.journal)

    def as_root[T](self, function: Awaitable[T]) -> Awaitable[T]:
        """Return the call of a coroutine function as the first branch."""
        watch_tasks(self.loop)
        coroutine = function if isinstance(function, Coroutine) else _awaited(function)
        return Watched(self.branches.root, coroutine)

    def perform[T](self, operation: Coroutine[Any, Any, T], caller: Caller) -> T:
        """Run an operation on the event loop, for the calling thread."""
        return self.threads.perform(operation, caller, self._met_foreign_thread)

    def run_in_thread[T](self, work: Callable[[], T]) -> Awaitable[T]:
        self._in_threads.add(call := self._worker.step_threads.submit(work))
        call.add_done_callback(self._in_threads.discard)
        return asyncio.wrap_future(call)

    async def wait_for_threads(self) -> None:
        """Keep a cancelled job's key until its plain steps have returned, unless a timeout or a stop comes too."""
        if not (self._in_thread or self._attempt.is_abandoned):
            await self.threads_returned()

    async def threads_returned(self) -> None:
        await asyncio.gather(*map(asyncio.wrap_future, self._in_threads.copy()), return_exceptions=True)

    def is_last(self) -> bool:
        """Return whether the job has no attempt left after this one."""
        self._note_forgiven()
        return not self._policy.allows(self._message.attempt - self._message.forgiven + 1)

    @property
    def life(self) -> int:
        return self._flow.journal.life if self._flow is not None and self._flow.continues else 0

    @property
    def is_waiting(self) -> bool:
        return self._flow is not None and isinstance(self._flow.interruption, Waiting)

    async def around(self, function: Awaitable[object]) -> object:
        """Return the function's value. Raise the flow's interruption, even if the function has caught that."""
        try:
            returned = await self._outcome(function)
            if (flow := self._flow) is not None and isinstance(flow.interruption, Continuing):
                await self._attempt.await_dropped()  # no replay would publish this life's messages again
                await begin_next_life(flow, flow.interruption.job)
        finally:
            self._has_ended = True
            if (flow := self._flow) is not None:
                if self.is_last() and _owes_undoing(flow):
                    self._message.forgiven += 1  # the admission of one more attempt begins the undoing
                flow.end(is_postponed=self.is_waiting)
            self.branches.close()
        if flow is None or flow.interruption is None:
            return returned
        if self._attempt.is_interrupted:
            raise asyncio.CancelledError
        # The flow must not hold the raised exception, whose traceback holds the flow.
        raise Waiting(flow.interruption.delay_s) if type(flow.interruption) is Waiting else flow.interruption

    async def _outcome(self, function: Awaitable[object]) -> object:
        try:
            returned = await self._unless_abandoned(function)
            if self._flow is not None and self._flow.interruption is None:
                await self._flow.returned()
        except BaseException as error:
            flow = self._flow
            if flow is not None and flow.interruption is not None and _follows_interruption(flow, error):
                return None
            if isinstance(error, Exception) and await self._is_final(error) and not isinstance(error, Rejected):
                why = "" if flow is None else flow.explanation(error)
                raise FinalError(error_text(leaves(error)[0]) + why) from error
            raise
        return returned

    async def _unless_abandoned(self, function: Awaitable[object]) -> object:
        try:
            return await function
        finally:
            if self._flow is not None and self._flow.failure is not None:
                raise self._flow.failure

    async def _is_final(self, error: Exception) -> bool:
        if (flow := self._flow) is None:
            return all(isinstance(one, StepError) for one in leaves(error))  # the first step was refused
        return await flow.failed(error, is_last=self.is_last)

    def _note_forgiven(self) -> None:
        if (flow := self._flow) is not None and flow.is_loaded:
            self._message.forgiven = min(flow.journal.forgiven, self._message.attempt - 1)

    def _met_foreign_thread(self) -> None:
        """Undo a suspension that has overlooked a thread. The next attempt in this worker stays."""
        flow = self._flow
        if flow is None or not self.is_waiting or flow.hides_errors:
            return
        flow.journal.has_threads = flow.hides_errors = True
        flow.interruption = Waiting(0)
        if self._has_ended:
            flow.updates.wake_soon(flow.job)


def _owes_undoing(flow: Flow) -> bool:
    journal = flow.journal
    return flow.is_loaded and journal.has_open_saga and not journal.of_saga(EntryKind.UNDOING, journal.saga)


def _follows_interruption(flow: Flow, error: BaseException) -> bool:
    if flow.hides_errors and isinstance(error, Exception):
        return True
    return all(isinstance(one, asyncio.CancelledError | Interrupted) for one in leaves(error))


async def _awaited[T](awaitable: Awaitable[T]) -> T:
    return await awaitable
