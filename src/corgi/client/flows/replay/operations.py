"""The operations that a function has begun in one attempt, by name.

Comparing them with the journal shows how far a replay has come, and which failures a retry must repeat.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import takewhile

from corgi.base.jobs import flows
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.client.flows.replay.branches import Branch, Branches
from corgi.client.flows.replay.errors import StepError, as_final
from corgi.client.flows.replay.setbacks import Setback
from corgi.client.journals.journal import Journal
from corgi.client.journals.requests import step_name

_CAN_FAIL_LATER = (EntryKind.CALL, EntryKind.WAIT)
type EndOperation = Callable[[Operation, BaseException | None], None]


@dataclass(slots=True)
class Operation:
    """One use of a name. ``generation`` is its try, or -1 until that is known. ``first`` follows earlier uses.

    Attributes:
        state: That of the entries which end it without a value.
        action: Its ACTION entry, if it is the action of a saga.
    """

    name: str
    kind: EntryKind
    branch: Branch
    use: int
    end: EndOperation
    first: int = 0
    generation: int = -1
    setback: Setback | None = None
    state: str = ""
    action: Entry | None = None

    def __enter__(self) -> Operation:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.end(self, error)


class Operations:
    """The latest use of each name.

    Attributes:
        unreceived: Those whose outcome the function has not received, by name.
    """

    def __init__(self, journal: Journal, branches: Branches) -> None:
        self.unreceived: dict[str, Operation] = {}
        self._journal = journal
        self._branches = branches
        self._latest: dict[str, Operation] = {}

    def begin(self, name: str, kind: EntryKind, branch: Branch, end: EndOperation) -> Operation:
        """Return a new use of a name. It can be used again after a cancellation, and after a step's own failure."""
        with as_final:
            earlier = self._latest.get(step_name(name))
        use = 0 if earlier is None else earlier.use + 1
        operation = Operation(name, kind, branch, use, end)
        operation.state = flows.OF_WAIT if kind == EntryKind.WAIT else ""
        if earlier is not None:
            setback = earlier.setback
            is_failed_step = setback is not None and setback.fact is not None and earlier.kind == EntryKind.STEP
            if setback is None or not (setback.is_cancellation or is_failed_step):
                hint = 'give each step a name of its own, such as f"page-{number}"'
                raise StepError("invalid-step", f"the name {name!r} is used for two steps", hint=hint)
            operation.first = max(earlier.generation + (not setback.is_cancellation), earlier.first)
        self._latest[name] = self.unreceived[name] = operation
        return operation

    def check_limit(self, name: str, count: int) -> None:
        """Raise StepError if this many steps under a new name would exceed the limit of one job."""
        if not self._journal.has_step(name) and max(self._journal.steps + count, len(self._latest)) > flows.STEPS_MAX:
            text = f"{name!r} exceeds the limit of {flows.STEPS_MAX} steps and children for one job"
            raise StepError("too-many-steps", text)

    def is_reached(self, entry: Entry) -> bool:
        """Return whether the function has begun the use of a name that has stored this entry."""
        if entry.kind == EntryKind.CANCELLED and self._journal.cancellation(entry.name, entry.generation) is not entry:
            return True  # it is void
        operation = self._latest.get(entry.name)
        if operation is None or operation.generation < 0:
            return False
        if entry.kind == EntryKind.CANCELLED:
            return (operation.use, operation.setback is not None) > (entry.generation, False)
        if entry.kind == EntryKind.ACTION:
            return operation.action is None or operation.action.generation + 1 >= entry.generation
        if entry.kind == EntryKind.STEP:
            return self._journal.get(EntryKind.PASSED, entry.name, operation.generation) is None
        return operation.generation >= entry.generation

    def has_reached_all(self) -> bool:
        """Return whether no stored operation is still to come. A deploy may have removed earlier ones."""
        is_alone = len(self._branches.live) <= 1
        return all(self.is_reached(entry) for _, entry in self._journal.own[-1 if is_alone else 0 :])

    def has_reached_none(self, first: int, end: int) -> bool:
        """Return whether the function has reached no operation that is stored in this range of positions."""
        later = takewhile(lambda own: own[0] >= first, reversed(self._journal.own))
        return not any(self.is_reached(entry) for position, entry in later if position < end)

    def unreceived_entries(self, *, is_letter: bool) -> Iterator[Entry]:
        """Yield the entries by which a retry repeats the operations that fail without the function seeing it."""
        journal = self._journal
        for name, operation in self.unreceived.items():
            generation = operation.generation
            if operation.setback is not None and operation.setback.is_past:
                continue
            if (failed := journal.get(EntryKind.FAILED, name, generation)) and failed.state != flows.BACKOFF:
                yield Entry(EntryKind.FAILURE, name, None, journal.run, failed.text, generation)
            elif is_letter and operation.kind in _CAN_FAIL_LATER and journal.has_step(name):
                yield Entry(EntryKind.PENDING, name, None, journal.run, generation=generation)

    def clear(self) -> None:
        """Forget all operations, which refer to their flow."""
        self._latest, self.unreceived = {}, {}
