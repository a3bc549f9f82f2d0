"""The steps that a job's status lists, from its journal."""

from collections.abc import Iterator
from datetime import datetime
from typing import Literal

import msgspec
from msgspec.structs import replace

from corgi.client.arguments import as_datetime
lazy from corgi.base.jobs import flows
lazy from corgi.base.jobs.flows import Entry, EntryKind
lazy from corgi.client.journals.journal import Journal

StepState = Literal[
    "succeeded", "failed", "waiting", "timed_out", "cancelled", "sent", "set_aside", "abandoned", "old", "new"
]


class JobChild(msgspec.Struct, frozen=True):
    """A job that a step has called.

    Attributes:
        id: Its ID, or None while that is not recorded.
        state: "unfinished" until its outcome has reached the caller, and then as in `JobStatus`.
        error: As in `JobStatus`.
        ended: When its outcome has reached the caller, or None.
    """

    id: str | None
    state: str
    error: str = ""
    ended: datetime | None = None


class JobStep(msgspec.Struct, frozen=True):
    """A step of a job. One of the kind "step" is listed once it has returned, or has failed an attempt.

    Attributes:
        name: Its name.
        kind: "step", "call", "sleep", "wait" or "patch".
        state: "waiting", "succeeded", "failed", "timed_out" or "cancelled", or "abandoned" if the job has ended during
            a wait. A call is "cancelled" if its only children without a result were cancelled.
            A value that the job has not read is "sent", or "set_aside" if it does not fit its type.
            A patch has the path that the job takes, "old" or "new".
        started: When it began, or None if that is not recorded.
        ended: When it ended, or None.
        due: When a sleep, a timeout or a step's backoff ends, or None.
        error: The error of a failed step, or why a value was set aside.
        children: The jobs of a call, in the order of its arguments.
    """

    name: str
    kind: Literal["step", "call", "sleep", "wait", "patch"]
    state: StepState
    started: datetime | None = None
    ended: datetime | None = None
    due: datetime | None = None
    error: str = ""
    children: tuple[JobChild, ...] = ()


def listed(journal: Journal, *, has_ended: bool) -> tuple[JobStep, ...]:
    """Return the steps in the order in which they were first stored, each after its values that were not read."""
    listing = _Listing(journal)
    steps = {name: listing.step(name) for name in journal.names}
    rows: list[JobStep] = []
    for name, step in steps.items():
        rows += listing.unread(name)
        if step is not None and step.state == "waiting" and (has_ended or name in journal.cancelled):
            rows.append(replace(step, state="cancelled" if name in journal.cancelled else "abandoned"))
        elif step is not None:
            rows.append(step)
    return tuple(rows)


class _Listing:
    """Its steps must be asked for in their order, since each wait of a mailbox takes the next value."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._read: dict[str, int] = {}  # by name, the number of values up to the last one that was received

    def unread(self, name: str) -> Iterator[JobStep]:
        for number, sent in enumerate(self._journal.values.get(name, ())):
            if (misfit := self._journal.get(EntryKind.SET_ASIDE, name, number)) is not None:
                yield JobStep(name, "wait", "set_aside", None, _time(sent), error=misfit.text)
            elif number >= self._read.get(name, 0):
                yield JobStep(name, "wait", "sent", None, _time(sent))

    def step(self, name: str) -> JobStep | None:
        journal, generation = self._journal, self._journal.generation_of(name)
        if (call := journal.get(EntryKind.CALL, name, generation)) is not None:
            return self._call(call)
        if (call := journal.get(EntryKind.CALL, name, generation - 1)) is not None:  # it waits for retried children
            return replace(self._call(call), state="waiting", ended=None)
        if (sleep := journal.get(EntryKind.SLEEP, name)) is not None:
            return self._sleep(sleep)
        if (wait := journal.get(EntryKind.WAIT, name, generation)) is not None:
            return self._wait(wait)
        if (step := journal.get(EntryKind.STEP, name)) is not None:
            return JobStep(name, "step", "succeeded", as_datetime(step.time_ms - step.number), _time(step))
        if (patch := journal.get(EntryKind.PATCH, name)) is not None:
            return JobStep(name, "patch", "new" if patch.number else "old", None, _time(patch))
        if (failure := journal.failures.get(name)) is None:
            return None
        if failure.state == flows.BACKOFF:
            return JobStep(name, "step", "waiting", due=_due(failure), error=failure.text)
        return JobStep(name, "step", "failed", None, _time(failure), error=failure.text)

    def _sleep(self, sleep: Entry) -> JobStep:
        journal, name = self._journal, sleep.name
        if name in journal.cancelled or journal.end_of_sleep(sleep) is None:
            return JobStep(name, "sleep", "waiting", _time(sleep), None, _due(sleep))
        ended = _time(journal.get(EntryKind.ELAPSED, name)) or _due(sleep)
        return JobStep(name, "sleep", "succeeded", _time(sleep), ended, _due(sleep))

    def _wait(self, wait: Entry) -> JobStep:
        journal, name, box = self._journal, wait.name, wait.text or wait.name
        number, _ = journal.next_value(box, self._read.get(box, 0))
        sent = None if name in journal.cancelled else journal.received(wait, number)
        if sent is not None:
            self._read[box] = number + 1
        elapsed = journal.get(EntryKind.ELAPSED, name, wait.generation)
        state: StepState = "succeeded" if sent else "timed_out" if elapsed else "waiting"
        ended = None if (end := sent or elapsed) is None else as_datetime(max(end.time_ms, wait.time_ms))
        return JobStep(name, "wait", state, _time(wait), ended, _due(wait))

    def _call(self, call: Entry) -> JobStep:
        children = [
            JobChild(id_, "unfinished") if one is None else JobChild(id_, one.state, one.text, _time(one))
            for id_, one in self._journal.children(call.name)
        ]
        ends = [child.ended for child in children if child.ended is not None]
        failure = self._journal.get(EntryKind.FAILURE, call.name, call.generation)
        error = "" if failure is None else failure.text
        if len(ends) < len(children):
            return JobStep(call.name, "call", "waiting", _time(call), error=error, children=tuple(children))
        endings = {child.state for child in children} - {"succeeded"}
        state: StepState = "failed" if endings - {"cancelled"} else "cancelled" if endings else "succeeded"
        ended = max(ends, default=_time(call))
        error = error if endings else ""
        return JobStep(call.name, "call", state, _time(call), ended, error=error, children=tuple(children))


def _time(entry: Entry | None) -> datetime | None:
    return None if entry is None else as_datetime(entry.time_ms)


def _due(entry: Entry) -> datetime | None:
    return None if entry.number < 0 else as_datetime(entry.time_ms + entry.number)
