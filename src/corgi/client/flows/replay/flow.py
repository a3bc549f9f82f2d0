"""The flow of one attempt: the state that its operations share.

An operation runs only if the journal lacks its outcome. ``operations`` names them, ``turns`` orders them,
``setbacks`` keeps their failures, and ``idleness`` suspends the attempt when all of them wait.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from math import inf
from typing import Any, cast

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.jobs.flows import Cancellation, Entry, EntryKind
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.slots import Slots
from corgi.client.consume.retry_policy import RetryPolicy
from corgi.client.flows.replay import older_code
from corgi.client.flows.replay.branches import Branch, Branches, outside_branches
from corgi.client.flows.replay.errors import StepError, leaves
from corgi.client.flows.replay.idleness import LINGERING_ENTRIES, EndedIdleness, Idleness
from corgi.client.flows.replay.journal_updates import JournalUpdates, token_of_flow
from corgi.client.flows.replay.lingering import LINGER_S
from corgi.client.flows.replay.operations import Operation, Operations
from corgi.client.flows.replay.setbacks import Setback, Setbacks, retry_entry
from corgi.client.flows.replay.turns import Turns, Wait
from corgi.client.tasks import start_task

Seal = Callable[[], Awaitable[None]]
ENTRIES_PER_UPDATE = 100
NOTE_AFTER_S = 0.02  # most cancellations are gone past by then, or have failed the attempt
_MISUSES = ("invalid-argument", "codec", "record-too-large")


class Flow:
    """Runs one attempt's operations. Use it only on the worker's event loop.

    ``task`` runs the function, unless a thread does.

    Attributes:
        interruption: The attempt's exception, once the flow has interrupted its function.
        hides_errors: Whether the function may take that interruption for a failure, so that its errors do not count.
        loaded_end: The position of the last operation that earlier attempts have stored.
        failure: The error with which the attempt fails, whatever the function does after ``abandon``.
        continues: Whether the function can continue as new. Otherwise it has the argument of the first life.
        received: The name and the number of each sent value that the function has had.
        patches: The number of its operations of that kind, like ``sagas``, and by name like ``actions``.
        asked_patches: The names that the function has passed to ``patched``.
    """

    def __init__(
        self,
        updates: JournalUpdates,
        slots: Slots,
        attempt: Attempt,
        branches: Branches,
        task: asyncio.Task[None] | None,
        policy: RetryPolicy,
    ) -> None:
        self.updates = updates
        self.job = attempt.copies[0]
        self.journal = updates.journal_of(token_of_flow(self.job))
        self.interruption: Exception | None = None
        self.hides_errors = False
        self.loaded_end = -1
        self.failure: Exception | None = None
        self.continues = False
        self.received: set[tuple[str, int]] = set()
        self.asked_patches: set[str] = set()
        self.patches = self.sagas = 0
        self.actions: Counter[str] = Counter()
        self.branches = branches
        self.operations = Operations(self.journal, branches)
        self._loop = updates.shell.loop
        self._slots = slots
        self._attempt = attempt
        self._task = task
        self._policy = policy
        self._idleness: Idleness | EndedIdleness = Idleness(self, updates, slots, attempt)
        self.turns = Turns(self._loop, branches, self.journal, self.operations.is_reached, self._idleness)
        self._setbacks = Setbacks()
        self._listed: dict[str, Entry] | None = None  # the failures to retry, once the journal is read
        self._running: dict[int, Branch] = {}  # by the ``id`` of each operation
        self._ended_one: asyncio.Future[None] | None = None
        self._passing: asyncio.Task[None] | None = None
        self._noting: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        branches.changed, branches.ended, branches.root.task = self.turns.changed, self._setbacks.note_end, task

    @property
    def is_loaded(self) -> bool:
        return self._listed is not None

    # The course of an operation

    def operation(self, name: str, kind: EntryKind) -> Operation:
        """Begin an operation, for a ``with`` block."""
        if self.is_over() or self.turns.is_stopped(branch := self.branches.current()):
            raise asyncio.CancelledError
        operation = self.operations.begin(name, kind, branch, self._end_operation)
        operation.branch.in_operation = True
        self._running[id(operation)] = operation.branch
        self.turns.active += 1
        if passed := self._setbacks.passed_by(operation.branch, name):
            self._pass(passed)
        return operation

    def _end_operation(self, operation: Operation, error: BaseException | None) -> None:
        try:
            if error is None or self.turns.is_stopped(operation.branch):
                self.operations.unreceived.pop(operation.name, None)
            elif isinstance(error, asyncio.CancelledError):
                self._cancelled(operation)
            elif isinstance(error, CorgiError) and (operation.setback is None or operation.setback.error is not error):
                raise self._refusal(operation, error) from error.__cause__
        finally:
            operation.branch.in_operation = False
            del self._running[id(operation)]
            self.turns.active -= 1
            self.turns.changed()
            if self._attempt.is_lent and not self.turns.has_parked:  # its last wait was cancelled
                self._idleness.has_slot()
            if self._ended_one is not None and not self._ended_one.done():
                self._ended_one.set_result(None)

    async def load(self) -> None:
        """Read the journal, unless that is done."""
        if self._listed is None:
            await self.update()
        if self._listed is None:
            journal = self.journal
            self._listed = {name: entry for name, entry in journal.last_failures.items() if entry.number < journal.run}
            self.loaded_end = journal.own[-1][0] if journal.own else -1
            if journal.life and not self.continues:
                text = "the job has continued as new, but its function lacks continues=True"
                self.refuse_replay(StepError.mismatch("invalid-step", text))
                raise asyncio.CancelledError

    async def load_outside(self) -> None:
        """Like ``load``, for a branch that is in no operation."""
        if not self.is_loaded:
            await asyncio.shield(self.spawn(self.load()))
        if self.is_over():
            raise asyncio.CancelledError

    def generation_of(self, name: str, has_failed: Callable[[int], bool]) -> int:
        """Return the try of a call or a wait. It starts again if a dead letter has listed it, and has been retried."""
        listed, generation = (self._listed or {}).get(name), self.journal.generation_of(name)
        if listed is None or listed.generation != generation or self.journal.get(EntryKind.PASSED, name, generation):
            return generation
        return generation + (has_failed(generation) if listed.kind == EntryKind.PENDING else bool(listed.state))

    async def reach(self, operation: Operation, generation: int) -> None:
        """Note an operation's try. One that the function has cancelled before waits until it does so again."""
        operation.generation = generation
        if (cancellation := self.journal.cancellation(operation.name, operation.use)) is not None:
            await self.turns.await_cancellation(operation.branch, cancellation)

    async def start(self, operation: Operation, due_ms: float = inf) -> None:
        """Return when an operation may have an effect. The passed failures are stored by then."""
        await self.facts_stored()
        await self.turns.start(operation.branch, due_ms)
        if self.journal.new_paths:
            self.leave_to_newer_code()

    def leave_to_newer_code(self) -> None:
        """End the attempt, and raise CancelledError, if the function seems to lack a patch that the flow has taken."""
        now_ms = self.updates.now_ms()
        if ending := older_code.ending(self.job, self.journal, self.asked_patches, self.operations.is_reached, now_ms):
            self.interrupt(ending, hides_errors=True)
            raise asyncio.CancelledError

    async def start_work(self, operation: Operation) -> None:
        """Like ``start``, for a step or a call. The action of a saga is stored as begun first, or as repeated."""
        await self.start(operation)
        if (action := operation.action) is not None:
            tries = [action, replace(action, generation=action.generation + 1)]
            if new := [one for one in tries if self.journal.get(EntryKind.ACTION, one.name, one.generation) is None]:
                await self.update(new[0])
                await self.start(operation)

    async def drained(self, is_awaited: Callable[[Branch], bool]) -> None:
        """Return when none of these branches is in an operation."""
        while any(map(is_awaited, self._running.values())):
            if self._ended_one is None or self._ended_one.done():
                self._ended_one = self._loop.create_future()
            await asyncio.shield(self._ended_one)

    async def begin(self, operation: Operation, new: Callable[[], Entry]) -> Entry:
        """Return the entry with which a try begins. ``new`` makes it if there is none."""
        key = operation.kind, operation.name, operation.generation
        if self.journal.get(*key) is None:
            entry = new()
            self.operations.check_limit(operation.name, 1)
            await self.start(operation)
            await self.update(entry)
        return cast("Entry", self.journal.get(*key))

    async def wait(self, operation: Operation, wait: Wait) -> None:
        while (wait.missing is None or wait.missing()) and (left_ms := wait.due_ms - self.updates.now_ms()) > 0:
            self._idleness.follow_journal()
            await self.turns.wait(operation.branch, wait, left_ms / 1000 + 0.001)

    async def linger(self, operation: Operation, topic: str, missing: Callable[[], int]) -> None:
        """Wait briefly for the outcomes of children in this topic, if they have usually come in time.

        The worker's death would cost an attempt meanwhile, so a flow that is quickly replayed does not risk its last.
        """
        journal, lingering = self.journal, self.updates.lingering
        is_last = not self._policy.allows(max(self.job.attempt - journal.forgiven, 1) + 1)
        if is_last and journal.count < LINGERING_ENTRIES:
            return
        if missing() and self._slots.may_linger(self._attempt) and lingering.is_promising(self.job.topic, topic):
            await self.turns.wait(operation.branch, Wait(missing, inf, has_children=True, lingers=True), LINGER_S)
            lingering.note_outcome(self.job.topic, topic, is_vain=missing() > 0)

    async def receive(self, operation: Operation, position: float, due_ms: float = 0) -> None:
        """Return when the function may have the outcome at this position."""
        await self.turns.receive(operation.branch, position, due_ms)
        self._setbacks.latest = None

    def starts_at_once(self, operation: Operation) -> bool:
        """Like ``receives_at_once``, for ``reach`` and ``start_work``."""
        journal = self.journal
        if operation.use or operation.action or self._passing or journal.new_paths or not journal.is_plain:
            return False
        if not self.turns.may_continue(operation.branch):
            return False
        operation.generation = 0
        return True

    def receives_at_once(self, operation: Operation) -> bool:
        """Do all that ``reach`` and ``receive`` would, if the first use of a name has nothing to wait for."""
        if operation.use or not self.journal.is_plain or not self.turns.may_continue(operation.branch):
            return False
        operation.generation, self._setbacks.latest = 0, None
        return True

    def fail(
        self,
        operation: Operation,
        error: Exception | None,
        *,
        is_final: bool = True,
        seal: Seal | None = None,
    ) -> None:
        """Note the stored failure that an operation is about to raise, or without ``error`` to return."""
        self.operations.unreceived.pop(operation.name, None)
        fact = Entry(EntryKind.PASSED, operation.name, generation=operation.generation, state=operation.state)
        setback = self._add_setback(operation, fact, error)
        setback.is_final, setback.seal = is_final, seal

    def refuse_if_stored(self, kind: EntryKind, name: str) -> None:
        """A deploy that turns a step into a call, or the reverse, would repeat its work."""
        if self.journal.get(kind, name) is not None:
            hint = "a step cannot become a call, nor the reverse; restore it, and retry the dead letter"
            raise StepError.mismatch("invalid-step", f"{name!r} was stored as a {kind.name.lower()}", hint)

    def is_over(self) -> bool:
        return self.turns.is_closed or self.interruption is not None or self._attempt.is_interrupted

    # Setbacks

    def _add_setback(self, operation: Operation, fact: Entry | None, error: Exception | None = None) -> Setback:
        operation.setback = setback = Setback(operation.name, operation.kind, max(operation.generation, 0), fact, error)
        setback.is_past = fact is not None and self.journal.is_passed(fact)
        self._setbacks.add(setback, operation.branch)
        return setback

    def _cancelled(self, operation: Operation) -> None:
        if not self.is_over():
            name, use = operation.name, operation.use
            self._add_setback(
                operation, Entry(EntryKind.CANCELLED, name, None, Cancellation.PASSED, "", use, operation.state)
            )
            self._noting = self._noting or self._loop.call_later(NOTE_AFTER_S, self._note_cancellations)

    def _refusal(self, operation: Operation, error: CorgiError) -> BaseException:
        """A misuse is the same in every replay. Any other error is not, so the function must not act on it."""
        if not (isinstance(error, StepError) or error.code in _MISUSES):
            self.interrupt(error)
            return asyncio.CancelledError()
        self.operations.unreceived.pop(operation.name, None)
        misuse = error if isinstance(error, StepError) else StepError.of(error)
        self._add_setback(operation, None, misuse)
        return misuse

    def _pass(self, setbacks: list[Setback]) -> None:
        if passed := [one for one in setbacks if one.fact is not None]:
            self.store_later([cast("Entry", one.fact) for one in passed], [one.seal for one in passed if one.seal])

    def _note_cancellations(self) -> None:
        self._noting = None
        facts = [cast("Entry", one.fact) for one in self._setbacks.cancellations()]
        new = [fact for fact in facts if not self._is_noted(fact)]
        if new and not self.is_over():
            self.store_later([replace(fact, number=Cancellation.SEEN) for fact in new], [])

    def _is_noted(self, cancellation: Entry) -> bool:
        return self.journal.cancellation(cancellation.name, cancellation.generation) is not None

    def store_later(self, facts: list[Entry], seals: list[Seal]) -> None:
        """Store entries beside the function, and before its next effect."""
        self._passing = self.spawn(self._store(self._passing, facts, seals))

    async def _store(self, earlier: asyncio.Task[None] | None, facts: list[Entry], seals: list[Seal]) -> None:
        await (earlier or self.load())
        for seal in seals:
            await seal()
        await self._append(facts)

    async def facts_stored(self) -> None:
        if self._passing is not None and not self._passing.done():
            await asyncio.shield(self._passing)

    async def store_decisions(self) -> None:
        """Store the cancellations and the passed failures before the flow waits."""
        await self.facts_stored()
        self._note_cancellations()
        self._pass(self._setbacks.passed_by_waiting())
        await self.facts_stored()

    # Requests

    async def update(self, *entries: Entry, awaits: int = 0) -> None:
        """Append entries, and read those of others."""
        known = self.journal.count
        try:
            life = -1 if self._listed is None else self.journal.life
            await self.updates.update(self.job, self.journal, entries, awaits, life)
        except CorgiError as error:
            if error.code in ("too-many-steps", "record-lost"):
                raise StepError.of(error) from None
            if error.code == "job-over":  # the function must not mistake this for a failed step, and compensate it
                self.turns.close()
                raise asyncio.CancelledError from None
            raise
        if self.journal.count != known:
            self.turns.changed()

    def spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[None]:
        """Run requests beside the function, until the attempt ends. An error fails the attempt."""

        async def run() -> None:
            try:
                await work
            except Exception as error:  # noqa: BLE001 - the attempt raises it
                self.interrupt(error)

        def ended(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            work.close()  # it may not have started

        with outside_branches():
            self._tasks.add(task := start_task(run(), loop=self._loop))
        task.add_done_callback(ended)
        return task

    def spawn_active(self, work: Coroutine[Any, Any, object]) -> None:
        """Like ``spawn``, but the flow is not idle until the work ends."""

        def ended(_: object) -> None:
            self.turns.active -= 1
            self.turns.changed()

        self.turns.active += 1
        self.spawn(work).add_done_callback(ended)

    async def _append(self, entries: list[Entry]) -> None:
        for first in range(0, len(entries), ENTRIES_PER_UPDATE):
            await self.update(*entries[first : first + ENTRIES_PER_UPDATE])

    # The end of the attempt

    def interrupt(self, reason: Exception, *, hides_errors: bool = False) -> None:
        """End a coroutine by cancelling it, and a thread by ending its operations. The attempt raises ``reason``."""
        if self.turns.is_closed:
            return
        self.interruption, self.hides_errors = self.interruption or reason, hides_errors
        if self._task is not None and self._task is not asyncio.current_task():
            self._task.cancel()
        self.turns.close()

    def abandon(self, error: Exception) -> None:
        """Fail the attempt with an error that has not left the function, which must not catch it."""
        if not self.is_over():
            self.failure = error
            if self._task is not None and self._task is not asyncio.current_task():
                self._task.cancel()
            self.turns.close()

    def is_final(self, error: Exception) -> bool:
        return self._setbacks.is_final(error)

    def make_final(self, error: Exception) -> None:
        self._setbacks.final += leaves(error)

    def refuse_replay(self, error: StepError) -> None:
        """End the attempt with an error that the function cannot catch. Any thread may call this."""
        self.interruption = self.interruption or error
        self._loop.call_soon_threadsafe(lambda: self.interrupt(error, hides_errors=True))
        self.hides_errors = True

    async def returned(self) -> None:
        """Keep the failed children of a function that has returned from running again."""
        if self.is_loaded and self.journal.has_open_saga:
            self.leave_to_newer_code()
            raise StepError.mismatch("invalid-step", "the function has ended without reaching the end of its saga")
        self._pass(self._setbacks.passed_by_ending([]))
        await self.facts_stored()

    async def failed(self, error: Exception, *, is_last: Callable[[], bool]) -> bool:
        """Let the running steps finish, and list the failures to retry. Return whether the error is final."""
        self.turns.close()
        await self.drained(lambda _: True)
        is_final = self._setbacks.is_final(error)
        if self.is_loaded:
            repeated = self._setbacks.repeated_after(error)
            self._pass(self._setbacks.passed_by_ending(repeated))
            with suppress(CorgiError):  # the attempt's own error matters more
                await self.facts_stored()
                entries = [retry_entry(one, self.journal.run) for one in repeated]
                entries = [one for one in entries if one.kind != EntryKind.CANCELLED or self._is_noted(one)]
                await self._append([*entries, *self.operations.unreceived_entries(is_letter=is_final or is_last())])
        return is_final

    def explanation(self, error: Exception) -> str:
        return self._setbacks.explanation(error)

    def end(self, *, is_postponed: bool) -> None:
        self.turns.close()
        self._idleness.close()
        self._idleness = EndedIdleness()
        self.turns.detach(self._idleness)
        self._setbacks.clear()
        self._task = self.failure = self.turns.stopper = None
        self.operations.clear()
        if self._noting is not None:
            self._noting.cancel()
        for task in self._tasks:
            task.cancel()
        if is_postponed:
            self.updates.keep(self.journal)
