"""The failures and cancellations that a function has received, and which of them a retry repeats.

The function *goes past* one when a branch that has seen it begins another operation: the one that has received it, an
ancestor, or one that has awaited either. From then on it is a fact: every replay repeats it, and no retry runs its
operation again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from corgi.base.jobs import flows
from corgi.base.jobs.flows import Cancellation, Entry, EntryKind
from corgi.client.consume.retry_policy import error_text
from corgi.client.flows.replay.branches import Branch
from corgi.client.flows.replay.errors import FinalError, leaves
from corgi.client.flows.replay.shapes import is_unretrieved, joined_by


@dataclass(slots=True, eq=False)
class Setback:
    """One operation that has not simply returned.

    Attributes:
        kind: That of the operation.
        fact: The PASSED or CANCELLED to store when the function goes past it. None for a misuse, which needs none.
        error: What it has raised. None for a cancellation, and for a call that has returned its failures.
        is_final: Whether no further attempt may try it again.
        seal: Keeps the failed children of a call from running again.
        operations: The number of operations that had begun when it was received.
        cause: The failure in whose turn a cancellation has happened, as in a task group.
        carrier: The task that has last ended with an exception after it had seen this.
        is_caught: Whether a branch that has seen it has returned since.
    """

    name: str
    kind: EntryKind
    generation: int
    fact: Entry | None
    error: Exception | None = None
    is_final: bool = True
    seal: Callable[[], Awaitable[None]] | None = None
    operations: int = 0
    cause: Setback | None = None
    carrier: asyncio.Future[Any] | None = None
    is_caught: bool = False
    is_past: bool = False

    @property
    def is_cancellation(self) -> bool:
        return self.fact is not None and self.fact.kind == EntryKind.CANCELLED


class Setbacks:
    """Those of one attempt.

    Attributes:
        latest: The failure that the latest turn has handed out, if it was one.
        final: The errors after which a saga was undone.
    """

    def __init__(self) -> None:
        self.latest: Setback | None = None
        self.final: list[BaseException] = []
        self._operations = 0
        self._all: list[Setback] = []
        self._open: dict[str, Setback] = {}  # by name, those that the function has not gone past
        self._seen_by: dict[object, list[Setback]] = {}  # by the tasks that have ended
        self._unretrieved: list[asyncio.Future[Any]] = []  # those of them whose exceptions no code has asked for

    def add(self, setback: Setback, branch: Branch) -> None:
        """A task group cancels its tasks because one has failed, so going past either goes past both."""
        setback.operations = self._operations
        setback.is_caught = setback.error is None and not setback.is_cancellation
        self._all.append(setback)
        if not setback.is_past:
            self._open[setback.name] = setback
        setback.cause = self.latest if setback.is_cancellation else None
        seen = [setback] if setback.cause is None else [setback, setback.cause]
        for one in branch.with_ancestors():
            one.seen += seen
        if setback.error is not None:
            self.latest = setback

    def note_end(self, branch: Branch, has_returned: bool) -> None:
        for setback in branch.seen:
            setback.is_caught |= has_returned
            if not (has_returned or setback.is_cancellation):
                setback.carrier = branch.task
        if branch.task is not None and (seen := [one for one in branch.seen if not one.is_past]):
            self._seen_by[branch.task] = seen
            self._unretrieved += [] if has_returned else [branch.task]
            branch.owner.watcher = self

    def continues(self, branch: Branch) -> None:
        """A branch sees what the tasks have seen that it has waited for."""
        self._unretrieved = [task for task in self._unretrieved if is_unretrieved(task)]
        self._join(branch, joined_by(branch.awaited))

    def pauses(self, branch: Branch) -> None:
        """So it does if it has asked for the exception of a task that had ended before."""
        self._join(branch, [task for task in self._unretrieved if not is_unretrieved(task)])

    def _join(self, branch: Branch, tasks: list[Any]) -> None:
        if seen := [one for task in tasks for one in self._seen_by.get(task, ()) if not one.is_past]:
            for one in branch.with_ancestors():
                one.seen = list(dict.fromkeys([*one.seen, *seen]))

    def passed_by(self, branch: Branch, name: str) -> list[Setback]:
        """Return what a branch goes past by beginning an operation with this name."""
        self._operations += 1
        if not self._open:
            return []
        if branch.coroutine is not None:
            self.pauses(branch)
        seen = [one for one in branch.seen if one.carrier is None or not is_unretrieved(one.carrier)]
        branch.seen = [one for one in branch.seen if one.carrier is not None and is_unretrieved(one.carrier)]
        return self._pass([*seen, self._open[name]] if name in self._open else seen)

    def cancellations(self) -> list[Setback]:
        """Return those that the function has not gone past."""
        return [one for one in self._open.values() if one.is_cancellation]

    def passed_by_waiting(self) -> list[Setback]:
        """Return the calls whose failures a branch has caught before it has returned."""
        return self._pass([one for one in self._open.values() if one.is_caught and one.seal is not None])

    def passed_by_ending(self, repeated: list[Setback]) -> list[Setback]:
        """Return the calls with failed children that no retry repeats."""
        return self._pass([one for one in self._open.values() if one.seal and one not in repeated])

    def repeated_after(self, error: BaseException) -> list[Setback]:
        """Return the failures that a retry repeats: those that have escaped, or that no code has dealt with.

        So it is with cancellations, such as those of a timeout whose error has escaped.

        A function that catches a step's failure, and raises an error of its own, fails because of that step too.
        """
        behind = {id(one) for one in _causes(error, set())}
        failures = [one for one in self._open.values() if one.error is not None or one.is_cancellation]
        is_own_error = not any(id(one.error) in behind for one in self._all)

        def is_repeated(one: Setback) -> bool:
            is_last_step = one.kind == EntryKind.STEP and one.operations == self._operations
            return id(one.error) in behind or not one.is_caught or (is_own_error and is_last_step)

        return [one for one in failures if is_repeated(one)]

    def is_final(self, error: BaseException) -> bool:
        """Return whether another attempt would only fail in the same way."""
        final = {id(one.error) for one in self._all if one.is_final and one.error is not None} | set(
            map(id, self.final)
        )
        past = {id(one.error) for one in self._all if one.is_past and one.error is not None}
        return all(
            isinstance(one, FinalError) or id(one) in final or any(id(cause) in past for cause in _causes(one, set()))
            for one in leaves(error)
        )

    def explanation(self, error: BaseException) -> str:
        """Return why no retry helps against an error, if that is because the function has gone past its cause."""
        behind = {id(one) for one in _causes(error, set())}
        past = next((one for one in self._all if one.is_past and id(one.error) in behind), None)
        if any(id(one) in behind for one in self.final):
            return " (its saga was undone)"
        if past is None:
            return ""
        remedy = "; to try it again first, give it attempts=" if past.kind == EntryKind.STEP else ""
        return f" (no retry repeats {past.name!r}, because the flow took a step after its failure{remedy})"

    def clear(self) -> None:
        """Free the exceptions, whose tracebacks refer to the function's frames."""
        for setback in self._all:
            setback.error = setback.seal = setback.carrier = None
        self._seen_by, self._unretrieved, self.final = {}, [], []

    def _pass(self, setbacks: list[Setback]) -> list[Setback]:
        passed = [one for one in dict.fromkeys(setbacks) if not one.is_past]
        for one in passed:
            one.is_past = True
            if self._open.get(one.name) is one:
                del self._open[one.name]
        return passed


def retry_entry(setback: Setback, run: int) -> Entry:
    """Return the FAILURE by which a retry repeats an operation. A call or a wait starts again only in a later run."""
    if setback.fact is not None and setback.is_cancellation:
        return replace(setback.fact, number=Cancellation.VOID)
    state = flows.STORED if setback.fact is not None and setback.kind != EntryKind.STEP else ""
    text = "" if setback.error is None else error_text(setback.error)[: flows.TEXT_CHARACTERS_MAX]
    return Entry(EntryKind.FAILURE, setback.name, None, run, text, setback.generation, state)


def _causes(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    """Yield an exception, its members and its causes. One that was only being handled has been caught."""
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        inner = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for cause in (error.__cause__, *inner):
            yield from _causes(cause, seen)
