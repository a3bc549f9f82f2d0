"""A flow's journal as a client holds it, and the steps that a status lists (``base/flows``)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from datetime import datetime
from typing import Literal

import msgspec

from corgi.base import flows
from corgi.base.flows import Cancellation, Entry, EntryKind
from corgi.client.arguments import as_datetime
from corgi.client.results.ids import JobAddress
from corgi.wire.outcome_messages import JobQuery

_OWN_STEPS = (EntryKind.STEP, EntryKind.SLEEP, EntryKind.WAIT, EntryKind.CALL)
_NAMING = frozenset((*_OWN_STEPS, EntryKind.FAILED, EntryKind.FAILURE, EntryKind.SENT))
_ORDERED = frozenset((*_OWN_STEPS, EntryKind.FAILED))
_RETRY_LIST = (EntryKind.FAILURE, EntryKind.PENDING)
_CLOSING = frozenset((*_RETRY_LIST, EntryKind.CANCELLED, EntryKind.SET_ASIDE))
_RECEIVED = "wait", "succeeded"
StepState = Literal["succeeded", "failed", "waiting", "timed_out", "cancelled", "sent", "set_aside", "abandoned"]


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
        state: "waiting", "succeeded", "failed", "timed_out" or "cancelled", or "abandoned" if the job has ended during
            a wait. A value that the job has not read is "sent", or "set_aside" if it does not fit its type.
        started: When it began, or None if that is not recorded.
        ended: When it ended, or None.
        due: When a sleep, a timeout or a step's backoff ends, or None.
        error: The error of a failed step, or why a value was set aside.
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
        own: The entries that show that the function has begun an operation, each after its position.
        last_failures: By name, what a retry repeats, unless an attempt has stored something since.
        closed_waits: The names for which the leader does not know the deadline of a wait that continues.
        is_plain: Whether it has no failed step and no cancellation.
        run: As in ``FlowState``, like ``forgiven`` and ``format``.
        has_threads: Whether a suspension has overlooked a thread of the function.
    """

    def __init__(self, token: bytes) -> None:
        self.token = token
        self.run = self.forgiven = self.format = 0
        self.has_threads = False
        self.restart(0)

    def restart(self, born_ms: int) -> None:
        self.born_ms = born_ms
        self.count = self.arrivals = self.steps = self.size = 0
        self.last_failures: dict[str, Entry] = {}
        self.own: list[tuple[int, Entry]] = []
        self.closed_waits: set[str] = set()
        self.is_plain = True
        self._entries: dict[tuple[int, str, int], Entry] = {}
        self._positions: dict[int, int] = {}  # by the ``id`` of the entries that count
        self._generations: dict[str, int] = {}  # of calls and waits; by name, in the order of the steps
        self._successes: dict[str, Entry] = {}  # by token, of the children that have succeeded after a failure
        self._values: dict[str, list[Entry]] = {}
        self._children: dict[tuple[str, int], list[tuple[int, int, bytes]]] = {}
        self._times: list[int] = []  # by position, the latest time so far
        self._failures: dict[str, Entry] = {}  # the latest of each name
        self._cancelled: set[str] = set()
        self._cancellations: dict[tuple[str, int], Entry] = {}  # by name and use, the first that is not void
        self._passed: set[tuple[str, int]] = set()  # among those

    def add(self, entry: Entry) -> None:
        kind, name, position = entry.kind, entry.name, self.count
        self.count += 1
        self._times.append(max(entry.time_ms, self._times[-1]) if self._times else entry.time_ms)
        self.size += entry.size
        if kind in flows.ARRIVALS:
            self.arrivals += 1
        elif kind in _RETRY_LIST:
            self.last_failures[name] = entry
        elif self.last_failures and kind != EntryKind.CANCELLED:
            self.last_failures = {}
        if kind in _NAMING and name not in self._generations:
            self.steps += 1
            self._generations[name] = 0
        if kind != EntryKind.STEP:
            self._note(position, entry)
        if self._entries.setdefault((kind, name, entry.generation), entry) is entry:
            self.steps += max(entry.number - 1, 0) if kind == EntryKind.CALL and not entry.generation else 0
            if kind in _ORDERED:
                self.own.append((position, entry))
        elif entry.state == "succeeded":
            self._successes.setdefault(name, entry)
        if kind == EntryKind.SENT or self._entries[kind, name, entry.generation] is entry:
            self._positions[id(entry)] = position

    def _note(self, position: int, entry: Entry) -> None:
        kind, name = entry.kind, entry.name
        if kind in (EntryKind.WAIT, EntryKind.CALL):
            self._generations[name] = max(self._generations[name], entry.generation)
            self.closed_waits.discard(name)
            self._cancelled.discard(name)
        elif kind == EntryKind.SENT:
            self._values.setdefault(name, []).append(entry)
        elif kind in (EntryKind.FAILED, EntryKind.FAILURE):
            self._failures[name] = entry
        elif kind == EntryKind.CANCELLED and (name, entry.generation) not in self._passed:
            self._note_cancellation(position, entry)
        if kind in (EntryKind.FAILED, EntryKind.CANCELLED):
            self.is_plain = False
        if kind in _CLOSING:
            self.closed_waits.add(name)

    def _note_cancellation(self, position: int, entry: Entry) -> None:
        use = entry.name, entry.generation
        if entry.number == Cancellation.VOID:
            self._cancellations.pop(use, None)
            self._cancelled.discard(entry.name)
        elif self._cancellations.setdefault(use, entry) is entry:
            self.own.append((position, entry))
            self._cancelled.add(entry.name)
        if entry.number == Cancellation.PASSED:
            self._passed.add(use)

    def cancellation(self, name: str, use: int) -> Entry | None:
        return self._cancellations.get((name, use))

    def get(self, kind: EntryKind, name: str, generation: int = 0) -> Entry | None:
        return self._entries.get((kind, name, generation))

    def is_passed(self, fact: Entry) -> bool:
        """Return whether the function has gone past the failure or the cancellation that this entry is about."""
        key = fact.name, fact.generation
        return key in self._passed if fact.kind == EntryKind.CANCELLED else (fact.kind, *key) in self._entries

    def has_step(self, name: str) -> bool:
        return name in self._generations

    def position(self, entry: Entry | None) -> int:
        """Return the number of entries before one that counts. Any other comes after all."""
        return self._positions.get(id(entry), self.count)

    def end_of_sleep(self, sleep: Entry) -> float | None:
        """Return the position of a sleep's end. So a value that has come later loses, even if no worker was running."""
        elapsed = self.get(EntryKind.ELAPSED, sleep.name)
        if sleep.state == flows.BY_TIME:
            later = bisect_right(self._times, sleep.time_ms + sleep.number, self.position(sleep) + 1)
            if later < self.count and later <= self.position(elapsed):
                return later - 0.5
        return None if elapsed is None else self.position(elapsed)

    def generation_of(self, name: str) -> int:
        """Return the latest try of a call or a wait."""
        return self._generations.get(name, 0)

    def is_repeated(self, name: str, generation: int) -> bool:
        """Return whether a failed attempt has given up this try of a step, so that the next one takes its place."""
        return bool(self.get(EntryKind.FAILURE, name, generation) and not self.get(EntryKind.PASSED, name, generation))

    def count_set_aside(self, name: str) -> int:
        number = 0
        while self.get(EntryKind.SET_ASIDE, name, number) is not None:
            number += 1
        return number

    def last_set_aside(self, name: str) -> Entry | None:
        return self.get(EntryKind.SET_ASIDE, name, self.count_set_aside(name) - 1)

    def value(self, name: str) -> Entry | None:
        """Return the first value with this name that was not set aside."""
        values, number = self._values.get(name, ()), self.count_set_aside(name)
        return values[number] if number < len(values) else None

    def received(self, name: str, generation: int) -> Entry | None:
        """Return the value that a wait has received in time."""
        sent, wait = self.value(name), self.get(EntryKind.WAIT, name, generation)
        if sent is None or wait is None or self.position(sent) < self.position(wait):
            return sent
        is_overdue = sent.state != flows.IN_TIME and 0 <= wait.number < sent.time_ms - wait.time_ms
        has_elapsed = self.position(self.get(EntryKind.ELAPSED, name, generation)) < self.position(sent)
        return None if is_overdue or has_elapsed else sent

    def outcome(self, child: bytes, *, latest: bool = False) -> Entry | None:
        """Return a child's first outcome or, with ``latest``, also a success after its dead letter was retried."""
        first = self.get(EntryKind.OUTCOME, name := child.decode())
        return self._successes.get(name, first) if latest and first and first.state != "succeeded" else first

    def children_of(self, call: Entry) -> list[tuple[int, int, bytes]]:
        """Return ``flows.children_of`` a CALL that counts. Every replay asks for them."""
        if (key := (call.name, call.generation)) not in self._children:
            self._children[key] = flows.children_of(self.token, call)
        return self._children[key]

    def children(self, name: str) -> list[tuple[str | None, Entry | None]]:
        """Return the ID and the outcome of each child of a call, with the repetitions in place of the failed ones."""
        children: dict[int, tuple[str | None, Entry | None]] = {}
        newest = self.generation_of(name)
        for call in filter(None, [self.get(EntryKind.CALL, name, generation) for generation in range(newest + 1)]):
            submitted = self.get(EntryKind.SUBMITTED, name, call.generation)
            offsets = iter(() if submitted is None else flows.offsets_of(submitted))
            for position, partition, token in self.children_of(call):
                outcome = self.outcome(token, latest=call.generation < newest)
                offset = next(offsets, -1)
                offset = outcome.number if offset < 0 and outcome is not None else offset
                id_ = None if offset < 0 else JobAddress(call.text, partition, JobQuery(token, offset)).id
                children[position] = id_, outcome
        return list(children.values())

    def listed(self, *, has_ended: bool) -> Iterator[JobStep]:
        """Yield the steps in the order in which they were first stored, each after its values that were not read."""
        for name in self._generations:
            step = self._step(name)
            yield from self._unread(name, is_received=step is not None and (step.kind, step.state) == _RECEIVED)
            if step is not None and step.state == "waiting" and (has_ended or name in self._cancelled):
                yield msgspec.structs.replace(step, state="cancelled" if name in self._cancelled else "abandoned")
            elif step is not None:
                yield step

    def _unread(self, name: str, *, is_received: bool) -> Iterator[JobStep]:
        for number, sent in enumerate(self._values.get(name, ())):
            if (misfit := self.get(EntryKind.SET_ASIDE, name, number)) is not None:
                yield JobStep(name, "wait", "set_aside", None, _time(sent), error=misfit.text)
            elif not is_received:
                yield JobStep(name, "wait", "sent", None, _time(sent))

    def _step(self, name: str) -> JobStep | None:
        generation = self.generation_of(name)
        elapsed = self.get(EntryKind.ELAPSED, name, generation)
        if (call := self.get(EntryKind.CALL, name, generation)) is not None:
            return self._call(call)
        if (call := self.get(EntryKind.CALL, name, generation - 1)) is not None:  # it waits for retried children
            return msgspec.structs.replace(self._call(call), state="waiting", ended=None)
        if (sleep := self.get(EntryKind.SLEEP, name)) is not None:
            due = as_datetime(sleep.time_ms + sleep.number)
            if name in self._cancelled or self.end_of_sleep(sleep) is None:
                return JobStep(name, "sleep", "waiting", _time(sleep), None, due)
            return JobStep(name, "sleep", "succeeded", _time(sleep), _time(elapsed) or due, due)
        if (wait := self.get(EntryKind.WAIT, name, generation)) is not None:
            sent = None if name in self._cancelled else self.received(name, generation)
            state: StepState = "succeeded" if sent else "timed_out" if elapsed else "waiting"
            ended = None if (end := sent or elapsed) is None else as_datetime(max(end.time_ms, wait.time_ms))
            limit = None if wait.number < 0 else as_datetime(wait.time_ms + wait.number)
            return JobStep(name, "wait", state, _time(wait), ended, limit)
        if (step := self.get(EntryKind.STEP, name)) is not None:
            return JobStep(name, "step", "succeeded", as_datetime(step.time_ms - step.number), _time(step))
        if (failure := self._failures.get(name)) is None:
            return None
        if failure.state == flows.BACKOFF:
            return JobStep(
                name, "step", "waiting", due=as_datetime(failure.time_ms + failure.number), error=failure.text
            )
        return JobStep(name, "step", "failed", None, _time(failure), error=failure.text)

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
