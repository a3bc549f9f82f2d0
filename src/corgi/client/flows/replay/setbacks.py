"""The failures and cancellations that a function has received, and which of them a retry repeats.

The function *goes past* one when the branch that has received it, or an ancestor, begins another operation. From then
on it is a fact: every replay repeats it, and no retry runs its operation again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass

from corgi.base import flows
from corgi.base.flows import Entry, EntryKind
from corgi.client.consume.retry_policy import error_text
from corgi.client.flows.replay.branches import Branch
from corgi.client.flows.replay.errors import FinalError, leaves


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
    is_caught: bool = False
    is_past: bool = False

    @property
    def is_cancellation(self) -> bool:
        return self.fact is not None and self.fact.kind == EntryKind.CANCELLED


class Setbacks:
    """Those of one attempt.

    Attributes:
        latest: The failure that the latest turn has handed out, if it was one.
    """

    def __init__(self) -> None:
        self.latest: Setback | None = None
        self._operations = 0
        self._all: list[Setback] = []
        self._open: dict[str, Setback] = {}  # by name, those that the function has not gone past

    def add(self, setback: Setback, branch: Branch) -> None:
        """A task group cancels its tasks because one has failed, so going past either goes past both."""
        setback.operations = self._operations
        setback.is_caught = setback.error is None
        self._all.append(setback)
        if not setback.is_past:
            self._open[setback.name] = setback
        setback.cause = self.latest if setback.is_cancellation else None
        seen = [setback] if setback.cause is None else [setback, setback.cause]
        for one in branch.with_ancestors():
            one.seen += seen
        if setback.error is not None:
            self.latest = setback

    def note_return(self, branch: Branch) -> None:
        for setback in branch.seen:
            setback.is_caught = True

    def passed_by(self, branch: Branch, name: str) -> list[Setback]:
        """Return what a branch goes past by beginning an operation with this name."""
        self._operations += 1
        if not self._open:
            return []
        seen, branch.seen = branch.seen, []
        return self._pass([*seen, self._open[name]] if name in self._open else seen)

    def passed_unprompted(self) -> list[Setback]:
        """Return what is settled without another operation: cancellations, and the calls that were caught.

        A cancellation is not settled while a retry may repeat its cause.
        """

        def is_settled(one: Setback) -> bool:
            if one.is_cancellation:
                return one.cause is None or one.cause.is_past or one.cause.is_caught
            return one.is_caught and one.seal is not None

        return self._pass(list(filter(is_settled, self._open.values())))

    def passed_by_ending(self, repeated: list[Setback]) -> list[Setback]:
        """Return the calls with failed children that no retry repeats."""
        return self._pass([one for one in self._open.values() if one.seal and one not in repeated])

    def repeated_after(self, error: BaseException) -> list[Setback]:
        """Return the failures that a retry repeats: those that have escaped, or that no code has dealt with.

        A function that catches a step's failure, and raises an error of its own, fails because of that step too.
        """
        behind = {id(one) for one in _causes(error, set())}
        failures = [one for one in self._open.values() if one.error is not None]
        is_own_error = not any(id(one.error) in behind for one in self._all)

        def is_repeated(one: Setback) -> bool:
            is_last_step = one.kind == EntryKind.STEP and one.operations == self._operations
            return id(one.error) in behind or not one.is_caught or (is_own_error and is_last_step)

        return [one for one in failures if is_repeated(one)]

    def is_final(self, error: BaseException) -> bool:
        """Return whether another attempt would only fail in the same way."""
        final = {id(one.error) for one in self._all if one.is_final and one.error is not None}
        past = {id(one.error) for one in self._all if one.is_past and one.error is not None}
        return all(
            isinstance(one, FinalError) or id(one) in final or any(id(cause) in past for cause in _causes(one, set()))
            for one in leaves(error)
        )

    def clear(self) -> None:
        """Free the exceptions, whose tracebacks refer to the function's frames."""
        for setback in self._all:
            setback.error = setback.seal = None

    def _pass(self, setbacks: list[Setback]) -> list[Setback]:
        passed = [one for one in dict.fromkeys(setbacks) if not one.is_past]
        for one in passed:
            one.is_past = True
            if self._open.get(one.name) is one:
                del self._open[one.name]
        return passed


def retry_entry(setback: Setback, run: int) -> Entry:
    """Return the FAILURE by which a retry repeats an operation. A call or a wait starts again only in a later run."""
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
