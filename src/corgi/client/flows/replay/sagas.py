"""A saga: the block whose actions are undone if its flow fails permanently, or is cancelled.

1. After SAGA, the leader passes a cancellation on as a CANCEL, instead of ending the job.
2. An ACTION is stored before its step or its call has an effect.
3. A CANCEL or an UNDOING *stops* the block at its position in the journal, in the first run and in every replay: the
   running steps finish, and all other operations inside the block raise ``CancelledError``.
4. The children of all actions end before the first undo, which may take long or fail.
5. The undos are ordinary steps and calls. UNDONE follows them, and lets the leader complete a cancellation.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from corgi.base.jobs import flows
from corgi.base.jobs.flows import EntryKind, saga_entry
from corgi.client.consume.retry_policy import Postponed, Waiting, error_text
from corgi.client.flows.replay.branches import Branch
from corgi.client.flows.replay.errors import FinalError, StepError, leaves
from corgi.client.flows.replay.flow import Flow

CANCELLED_S = 60.0  # the postponement of a job that the leader is about to cancel
Work = Callable[[], Awaitable[object]]


@dataclass(slots=True)
class Action:
    """``undo`` takes the name of its step or call. ``is_refused`` says that the last try has had no effect.

    ``end_child`` takes that name too. It returns once the child of a call cannot run, and whether it was stored.
    """

    entry: flows.Entry
    undo: Callable[[str], Awaitable[object]]
    end_child: Callable[[str], Awaitable[bool]] | None = None
    is_refused: bool = False

    @property
    def undo_name(self) -> str:
        earlier = self.entry.generation // 2
        return f"undo {self.entry.name}" + (f" #{earlier + 1}" if earlier else "")


class Attempt(Protocol):
    def is_last(self) -> bool: ...

    async def threads_returned(self) -> None: ...


class OpenSaga:
    """Implements ``turns.Stopper``. It belongs to the worker's event loop."""

    def __init__(self, flow: Flow, attempt: Attempt) -> None:
        self.actions: list[Action] = []
        self._flow = flow
        self._journal = flow.journal
        self.number = flow.sagas + 1
        self._attempt = attempt
        self._branch = flow.branches.current()
        self._outside = set(flow.branches.live) - {self._branch}
        self._is_stopped = self._is_undoing = self._has_cancelled_task = False

    async def begin(self) -> None:
        flow = self._flow
        if flow.turns.stopper is not None or self._branch is not flow.branches.root:
            hint = "open one saga around all branches, or move each into a child job"
            raise StepError(
                "invalid-step", "a saga cannot be inside another, nor in a task or thread of its own", hint=hint
            )
        if not flow.job.job_id:
            hint = "submit its job, instead of publishing it"
            raise StepError("invalid-step", "a saga needs a job with an ID, for its cancellation", hint=hint)
        flow.sagas += 1
        await self._store(EntryKind.SAGA)
        flow.turns.stopper = self
        flow.turns.changed()

    async def end(self, error: BaseException | None) -> None:
        """Leave the block. If this returns, its exception continues."""
        flow = self._flow
        if error is None and not self._is_stopped:
            try:
                await self._store(EntryKind.SAGA_END)
            except asyncio.CancelledError as cancelled:
                error = cancelled
            else:
                if self._journal.stop_of(self.number) is None:
                    flow.turns.stopper = None
                    return
        if flow.is_over():
            raise asyncio.CancelledError from error
        is_stopped = self._is_stopped
        if (obstacle := self._obstacle(error)) is not None:
            flow.leave_to_newer_code()
            flow.abandon(obstacle)  # the code around the block must not catch an error that a retry may resolve
            raise asyncio.CancelledError
        was_cancelled = await self._undo("" if error is None else error_text(leaves(error)[0]))
        if self._entry(EntryKind.CANCEL) is not None:
            flow.interrupt(Waiting(CANCELLED_S))
            raise asyncio.CancelledError
        if was_cancelled:
            raise asyncio.CancelledError
        if isinstance(error, Exception):
            flow.make_final(error)
        elif is_stopped:
            undoing = self._entry(EntryKind.UNDOING)
            raise FinalError("" if undoing is None else undoing.text) from None

    def entry_for(self, name: str) -> flows.Entry:
        """Return the entry of the function's next action."""
        self._flow.actions[name] += 1
        return flows.Entry(EntryKind.ACTION, name, None, self.number, generation=2 * (self._flow.actions[name] - 1))

    def stop_position(self) -> int | None:
        """A stop waits for the steps that a deploy has put before a stored action, which must be found."""
        stop = None if self._is_stopped else self._journal.stop_of(self.number)
        if stop is None:
            return None
        actions = [self._journal.position(one) for one in self._journal.actions if one.number == self.number]
        last = max([position for position in actions if position < stop], default=None)
        return None if last is not None and self._flow.operations.has_reached_none(last, stop) else stop

    def reaches_to(self) -> int:
        """Every operation that was stored before the undoing had begun before the stop."""
        return self._journal.position(self._entry(EntryKind.UNDOING))

    def stop(self) -> None:
        self._is_stopped, branch = True, self._branch
        if branch.task is not None and not branch.is_parked and not self._is_undoing:
            self._has_cancelled_task = branch.task.cancel()
        self._flow.turns.cancel_stopped()

    def stops(self, branch: Branch) -> bool:
        if not self._is_stopped:
            return False
        if branch is self._branch:
            return not self._is_undoing
        nearest = next((one for one in branch.with_ancestors() if one is self._branch or one in self._outside), None)
        return nearest is self._branch

    def _entry(self, kind: EntryKind) -> flows.Entry | None:
        return self._journal.of_saga(kind, self.number)

    def _obstacle(self, error: BaseException | None) -> Exception | None:
        """Return the error with which this attempt fails instead of undoing."""
        known = {(action.entry.name, action.entry.generation // 2) for action in self.actions}
        stored = [one for one in self._journal.actions if one.number == self.number]
        lost = next((one for one in stored if (one.name, one.generation // 2) not in known), None)
        if not isinstance(error, Exception):
            text = f"the saga has taken the action {lost and lost.name!r}, which the function no longer reaches"
            return None if lost is None else StepError.mismatch("invalid-step", text)
        is_mismatch = any(isinstance(one, StepError) and one.is_mismatch for one in leaves(error))
        if lost is not None or is_mismatch or isinstance(error, Postponed):
            return error
        is_due = self._journal.stop_of(self.number) is not None
        return None if is_due or self._flow.is_final(error) or self._attempt.is_last() else error

    async def _store(self, kind: EntryKind, text: str = "") -> None:
        flow, entry = self._flow, saga_entry(kind, self.number, text)
        with flow.operation(entry.name, kind) as operation:
            await flow.load()
            await flow.reach(operation, 0)
            await flow.receive(operation, self._journal.position(await flow.begin(operation, lambda: entry)))

    async def _undo(self, text: str) -> bool:
        """Return whether the function has cancelled this branch during the undoing, which still completes."""
        flow = self._flow
        if self._has_cancelled_task and isinstance(self._branch.task, asyncio.Task):
            self._branch.task.uncancel()
        self._is_undoing = True
        self.stop()
        works: list[Work] = [partial(flow.drained, self.stops), self._attempt.threads_returned]
        works.append(partial(self._store, EntryKind.UNDOING, text))
        works += [partial(self._end_child, one) for one in reversed(self.actions)]
        works += [partial(self._undo_if_begun, one) for one in reversed(self.actions)]
        works.append(partial(self._store, EntryKind.UNDONE))
        was_cancelled = False
        while works:
            try:
                await works[0]()
            except asyncio.CancelledError:
                if flow.is_over():
                    raise
                was_cancelled = True
            except Exception as error:  # noqa: BLE001 - it fails the attempt
                flow.abandon(error)
                raise asyncio.CancelledError from None
            else:
                del works[0]
        flow.turns.stopper = None
        return was_cancelled

    async def _end_child(self, action: Action) -> None:
        if action.end_child is not None and self._may_have_effect(action):
            action.is_refused = not await action.end_child(action.undo_name)

    async def _undo_if_begun(self, action: Action) -> None:
        if self._may_have_effect(action):
            await action.undo(action.undo_name)

    def _may_have_effect(self, action: Action) -> bool:
        """A refusal says nothing about the tries before it."""
        entry = action.entry
        return self._journal.get(EntryKind.ACTION, entry.name, entry.generation + action.is_refused) is not None
