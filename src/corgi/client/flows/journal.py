"""A flow's journal as a client holds it, and the steps that a status lists (``base/flows``)."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import Literal

import msgspec

from corgi.base import flows
from corgi.base.flows import Entry, EntryKind
from corgi.client.arguments import as_datetime
from corgi.client.results.ids import JobAddress
from corgi.wire.outcome_messages import JobQuery

_OWN_STEPS = (EntryKind.STEP, EntryKind.SLEEP, EntryKind.WAIT, EntryKind.CALL)
_NAMING = (*_OWN_STEPS, EntryKind.FAILURE, EntryKind.SENT)
StepState = Literal["succeeded", "failed", "waiting", "timed_out", "sent", "abandoned"]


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
        kind: "step", "call", "sleep" or "wait".
        state: "waiting", "succeeded", "failed" or "timed_out". It is "sent" for a value that the job has not asked for
            yet, and "abandoned" if the job has ended during a wait.
        started: When it began, or None if that is not recorded.
        ended: When it ended, or None.
        due: When a sleep or a timeout ends, or None.
        error: The error of a failed step.
        children: The jobs of a call, in the order of its arguments.
    """

    name: str
    kind: Literal["step", "call", "sleep", "wait"]
    state: StepState
    started: datetime | None = None
    ended: datetime | None = None
    due: datetime | None = None
    error: str = ""
    children: tuple[JobChild, ...] = ()


class Journal:
    """The entries that have been read, of which the first of each kind, name and generation counts.

    Attributes:
        count: The number of entries that have been read.
        arrivals: The number of sent values and outcomes among them.
        steps: The number of steps, for ``STEPS_MAX``.
        size: The bytes of their values.
        last_failures: By name, the failures after which no attempt has stored anything.
        last_endings: The names and generations of the outcomes and timeouts after which no step has been added.
    """

    def __init__(self, token: bytes) -> None:
        self.token = token
        self.run = 0
        self.restart(0)

    def restart(self, born_ms: int) -> None:
        self.born_ms = born_ms
        self.count = self.arrivals = self.steps = self.size = 0
        self.last_failures: dict[str, Entry] = {}
        self.last_endings: set[tuple[str, int]] = set()
        self._entries: dict[tuple[int, str, int], Entry] = {}
        self._generations: dict[str, int] = {}  # by name, in the order of the steps
        self._successes: dict[str, Entry] = {}  # by token, of the children that have succeeded after a failure
        self._late: set[tuple[str, int]] = set()  # the waits that have timed out before their values came

    def add(self, entry: Entry) -> None:
        kind, name = entry.kind, entry.name
        self.count += 1
        self.size += entry.size
        if kind in flows.ARRIVALS:
            self.arrivals += 1
        elif kind == EntryKind.FAILURE:
            self.last_failures[name] = self._entries[kind, name, entry.generation] = entry
        else:
            self.last_failures = {}
        if kind in _OWN_STEPS:
            self.last_endings.clear()
        if kind in _NAMING:
            self.steps += name not in self._generations
            self._generations[name] = max(self._generations.get(name, 0), entry.generation)
        if self._entries.setdefault((kind, name, entry.generation), entry) is not entry:
            if entry.state == "succeeded":
                self._successes.setdefault(name, entry)
        elif kind == EntryKind.OUTCOME:
            self.last_endings.add((name, entry.generation))
        elif kind == EntryKind.CALL and not entry.generation:
            self.steps += max(entry.number - 1, 0)
        elif kind == EntryKind.SENT:
            wait = self.get(EntryKind.WAIT, name, self.generation_of(name))
            if wait is not None and 0 <= wait.number < entry.time_ms - wait.time_ms:  # no worker has noticed that yet
                self._late.add((name, wait.generation))
        elif kind == EntryKind.ELAPSED and self.received(name, entry.generation) is None:
            self._late.add((name, entry.generation))
            self.last_endings.add((name, entry.generation))

    def get(self, kind: EntryKind, name: str, generation: int = 0) -> Entry | None:
        return self._entries.get((kind, name, generation))

    def generation_of(self, name: str) -> int:
        return self._generations.get(name, 0)

    def received(self, name: str, generation: int) -> Entry | None:
        """Return the value that a wait has received in time."""
        return None if (name, generation) in self._late else self.get(EntryKind.SENT, name)

    def outcome(self, child: bytes, *, latest: bool = False) -> Entry | None:
        """Return a child's first outcome or, with ``latest``, also a success after its dead letter was retried."""
        first = self.get(EntryKind.OUTCOME, name := child.decode())
        return self._successes.get(name, first) if latest and first and first.state != "succeeded" else first

    def children(self, name: str) -> list[tuple[str | None, Entry | None]]:
        """Return the ID and the outcome of each child of a call, with the repetitions in place of the failed ones."""
        children: dict[int, tuple[str | None, Entry | None]] = {}
        newest = self.generation_of(name)
        for call in filter(None, [self.get(EntryKind.CALL, name, generation) for generation in range(newest + 1)]):
            submitted = self.get(EntryKind.SUBMITTED, name, call.generation)
            offsets = iter(() if submitted is None else flows.offsets_of(submitted))
            for position, partition, token in flows.children_of(self.token, call):
                outcome = self.outcome(token, latest=call.generation < newest)
                offset = next(offsets, -1)
                offset = outcome.number if offset < 0 and outcome is not None else offset
                id_ = None if offset < 0 else JobAddress(call.text, partition, JobQuery(token, offset)).id
                children[position] = id_, outcome
        return list(children.values())

    def listed(self, *, has_ended: bool) -> Iterator[JobStep]:
        """Yield the steps in the order in which they were first stored."""
        for name in self._generations:
            step = self._step(name)
            yield msgspec.structs.replace(step, state="abandoned") if has_ended and step.state == "waiting" else step

    def _step(self, name: str) -> JobStep:
        generation = self.generation_of(name)
        elapsed = self.get(EntryKind.ELAPSED, name, generation)
        if (call := self.get(EntryKind.CALL, name, generation)) is not None:
            return self._call(call)
        if (call := self.get(EntryKind.CALL, name, generation - 1)) is not None:  # it waits for retried children
            return msgspec.structs.replace(self._call(call), state="waiting", ended=None)
        if (sleep := self.get(EntryKind.SLEEP, name)) is not None:
            due = as_datetime(sleep.time_ms + sleep.number)
            return JobStep(name, "sleep", "succeeded" if elapsed else "waiting", _time(sleep), _time(elapsed), due)
        if (wait := self.get(EntryKind.WAIT, name, generation)) is not None:
            sent = self.received(name, generation)
            state: StepState = "succeeded" if sent else "timed_out" if elapsed else "waiting"
            ended = None if (end := sent or elapsed) is None else as_datetime(max(end.time_ms, wait.time_ms))
            limit = None if wait.number < 0 else as_datetime(wait.time_ms + wait.number)
            return JobStep(name, "wait", state, _time(wait), ended, limit)
        if (step := self.get(EntryKind.STEP, name)) is not None:
            return JobStep(name, "step", "succeeded", as_datetime(step.time_ms - step.number), _time(step))
        if (failure := self.get(EntryKind.FAILURE, name, generation)) is not None:
            return JobStep(name, "step", "failed", None, _time(failure), error=failure.text)
        return JobStep(name, "wait", "sent", None, _time(self.get(EntryKind.SENT, name)))

    def _call(self, call: Entry) -> JobStep:
        children = [
            JobChild(id_, "unfinished") if one is None else JobChild(id_, one.state, one.text, _time(one))
            for id_, one in self.children(call.name)
        ]
        ends = [child.ended for child in children if child.ended is not None]
        failure = self.get(EntryKind.FAILURE, call.name, call.generation)
        error = "" if failure is None else failure.text
        if len(ends) < len(children):
            return JobStep(call.name, "call", "waiting", _time(call), error=error, children=tuple(children))
        state: StepState = "succeeded" if all(child.state == "succeeded" for child in children) else "failed"
        ended = max(ends, default=_time(call))
        error = error if state == "failed" else ""
        return JobStep(call.name, "call", state, _time(call), ended, error=error, children=tuple(children))


def _time(entry: Entry | None) -> datetime | None:
    return None if entry is None else as_datetime(entry.time_ms)
