"""The steps of one attempt. Each looks into the journal, and does only what that lacks.

An operation is *active* unless it waits for an entry or a time. Once some wait and none is active, the attempt tells
the leader what it waits for. If that brings no news, the function is interrupted and its job is postponed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from math import ceil, inf
from typing import Any, NamedTuple, TypeVar, cast

import msgspec

from corgi.base import flows, job_results
from corgi.base.errors import CorgiError
from corgi.base.flows import Entry, EntryKind
from corgi.base.job_results import State
from corgi.base.origin_headers import SCHEDULED_AT
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.retry_policy import error_text
from corgi.client.flows.journal import Journal
from corgi.client.flows.replay.children import Call, Children, report_of
from corgi.client.flows.replay.errors import FinalError, StepError, WaitTimeoutError, leaves
from corgi.client.flows.replay.journal_updates import JournalUpdates
from corgi.client.flows.requests import check_size, step_name
from corgi.client.results.ids import parse_id
from corgi.client.results.job import JobFailed
from corgi.client.results.watch import JobWatch
from corgi.client.value_types import ValueType
from corgi.client.values.supplements import supplement_of, supplemented
from corgi.wire.queue_bounds import DELAY_MS_MAX

T = TypeVar("T")
RECHECK_S = 86_400.0  # after which a caller checks that its children still exist; no notice reports a deleted topic
RETRIED_RECHECK_MS = 600_000  # the same for a child that runs again; one that a reset has reopened may send no notice
FAILURES_MAX = 100  # that one attempt records
THREAD_PAUSE_S = 0.01
THREAD_PAUSES = 25  # several short ones, so that a stall of the whole process uses up only one


class Skips(NamedTuple):
    """What a test does not wait for."""

    backoffs: bool = False
    sleeps: bool = False
    timeouts: bool = False


class _Wait(NamedTuple):
    """``missing`` returns the least number of entries that can end it, or 0 once they are there."""

    missing: Callable[[], int] | None
    due_ms: float
    has_children: bool = False


class _Position(NamedTuple):
    """How far an attempt has come."""

    waits: list[asyncio.Future[None]]
    entries: int
    operations: int


def token_of_flow(job: Delivered[bytes]) -> bytes:
    """A scheduled or published job has no token. It gets one that the copy of its dead letter has too."""
    if (token := getattr(job.headers, "token", None)) is not None:
        return cast("bytes", token)
    first = job_results.offset_in(job.header(job_results.FIRST_OFFSET), job.offset)
    return flows.derived_token(job.topic, job.partition, first, job.key, job.value, job.header(SCHEDULED_AT))


class Flow:
    """It belongs to the worker's event loop. ``interrupt`` ends a coroutine function; a thread ends with its waits.

    Attributes:
        postponement_s: For how long to postpone the job, once the function has been interrupted for a wait.
        has_threads: Whether a thread other than the function's own has taken a step.
    """

    def __init__(
        self, updates: JournalUpdates, job: Delivered[bytes], skips: Skips, interrupt: Callable[[], object] | None
    ) -> None:
        self.postponement_s: float | None = None
        self.has_threads = False
        self._updates = updates
        self._loop = updates.shell.loop
        self._job = job
        self._skips = skips
        self._interrupt = interrupt
        self._journal = updates.journal_of(token_of_flow(job))
        self._repeated: dict[str, Entry] | None = None  # the failures of an earlier run, once the journal is read
        self._unheeded: frozenset[tuple[str, int]] = frozenset()  # see ``_load``
        self._names: set[str] = set()
        self._unconfirmed: set[str] = set()  # the steps whose values have been sent, but may not be stored
        self._active = 0
        self._waits: dict[asyncio.Future[None], _Wait] = {}
        self._seen_arrivals = 0
        self._suspending: asyncio.Task[None] | None = None
        self._errors: dict[str, BaseException] = {}  # the last one of each operation
        self._is_closed = False
        self._drained = asyncio.Event()

    # Operations

    async def step(self, name: str, type_: ValueType, work: Callable[[], Awaitable[Any]]) -> Any:
        with self._operation(name):
            await self._load()
            if name in self._unconfirmed:
                await self._update()
            if (stored := self._journal.get(EntryKind.STEP, name)) is None:
                self._refuse_if_stored(EntryKind.CALL, name)
                self._check_limit(name, 1)
                began = self._loop.time()
                try:
                    returned = await work()
                except BaseException:
                    self._names.remove(name)  # the function may try the step again
                    raise
                with _final():
                    check_size(value := type_.encode(returned), f"the value of the step {name!r}")
                self._unconfirmed.add(name)
                took_ms = int((self._loop.time() - began) * 1000)
                await self._update(Entry(EntryKind.STEP, name, bytes(value), took_ms, supplement=supplement_of(value)))
                self._unconfirmed.remove(name)
                stored = self._journal.get(EntryKind.STEP, name)
            assert stored is not None
            return _decoded(type_.decode, stored, name)

    async def sleep(self, name: str, duration_ms: int) -> None:
        with self._operation(name):
            await self._load()
            begun = await self._begin(Entry(EntryKind.SLEEP, name, number=duration_ms))
            if self._journal.get(EntryKind.ELAPSED, name) is None:
                await self._wait(_Wait(None, 0 if self._skips.sleeps else begun.time_ms + begun.number))
                await self._update(Entry(EntryKind.ELAPSED, name))

    async def wait_for(self, name: str, type_: ValueType, timeout_ms: int) -> Any:
        """The order and the times of the entries decide between a value and the timeout, so that all attempts agree."""
        with self._operation(name):
            journal, generation = self._journal, await self._generation_of(name)
            if (name, generation) in self._unheeded and journal.received(name, generation) is None:
                generation += 1
            begun = await self._begin(Entry(EntryKind.WAIT, name, number=timeout_ms, generation=generation))
            due_ms = inf if begun.number < 0 else 0 if self._skips.timeouts else begun.time_ms + begun.number

            def missing() -> int:
                ending = journal.get(EntryKind.SENT, name) or journal.get(EntryKind.ELAPSED, name, generation)
                return int(ending is None)

            await self._wait(_Wait(missing, due_ms))
            if not (journal.received(name, generation) or journal.get(EntryKind.ELAPSED, name, generation)):
                await self._update(Entry(EntryKind.ELAPSED, name, generation=generation))
            if (sent := journal.received(name, generation)) is None:
                raise WaitTimeoutError(f"no value for {name!r} was sent within {begun.number / 1000:g} s")
            return _decoded(type_.decode, sent, name)

    async def call(self, name: str, call: Call, *, raises: bool) -> list[Any]:
        """Return the result or the ``JobFailed`` of each child, once all have ended."""
        with self._operation(name):
            journal, generation = self._journal, await self._generation_of(name)
            first = journal.get(EntryKind.CALL, name)
            if first is None:
                self._refuse_if_stored(EntryKind.STEP, name)
            elif (first.text, first.number) != (call.topic, len(call.jobs)):
                text = f"the call {name!r} was stored with {first.number} jobs of {first.text}"
                raise StepError("invalid-step", f"{text}, but now has {len(call.jobs)} of {call.topic}")
            if raises and self._has_failed_unheeded(name, generation):
                generation += 1
            if generation:
                await self._await_retried_children(name, generation)
            tokens = await self._submit(name, generation, call)

            def missing() -> int:
                tokens[:] = [token for token in tokens if journal.outcome(token) is None]
                return len(tokens)

            await self._wait(_Wait(missing, inf, has_children=True))
            ended = [_result_of(name, call, id_, cast("Entry", outcome)) for id_, outcome in journal.children(name)]
            results = [ended[at] for at in call.stored_positions(cast("Entry", journal.get(EntryKind.CALL, name)))]
            if raises and (failure := next((one for one in results if isinstance(one, JobFailed)), None)):
                raise failure
            return results

    def _has_failed_unheeded(self, name: str, generation: int) -> bool:
        journal = self._journal
        if not self._unheeded or (stored := journal.get(EntryKind.CALL, name, generation)) is None:
            return False
        outcomes = [journal.outcome(token) for _, _, token in flows.children_of(journal.token, stored)]
        ended = [one for one in outcomes if one is not None]
        has_failed = len(ended) == len(outcomes) and any(one.state != "succeeded" for one in ended)
        return has_failed and any((one.name, one.generation) in self._unheeded for one in ended)

    async def _await_retried_children(self, name: str, generation: int) -> None:
        """Wait for the failed children whose own dead letters were retried, so that none is also submitted again."""
        journal = self._journal
        while journal.get(EntryKind.CALL, name, generation) is None:
            arrivals = journal.arrivals
            if not (unfinished := await self._refresh_failed_children(name)):
                return
            await self._begin(Entry(EntryKind.WAIT, name, number=-1, generation=generation))  # for later attempts
            missing = partial(_missing_arrivals, journal, arrivals + unfinished)
            await self._wait(_Wait(missing, self._updates.now_ms() + RETRIED_RECHECK_MS))

    async def _refresh_failed_children(self, name: str) -> int:
        """Store the results that failed children have by now, and return how many of them are unfinished again."""
        journal, watch = self._journal, JobWatch(self._updates.shell)
        failed = []
        for child in [parse_id(id_) for id_, _ in journal.children(name) if id_ is not None]:
            outcome = journal.outcome(child.query.token, latest=True)
            if outcome is not None and outcome.state not in ("succeeded", "deleted"):
                failed.append(child)
        reports = await asyncio.gather(*[report_of(watch, child) for child in failed])
        for child, report in zip(failed, reports, strict=True):
            if (job := report.job).state == "succeeded":
                token = child.query.token.decode()
                await self._update(
                    Entry(EntryKind.OUTCOME, token, job.value, job.offset, state=job.state, supplement=job.supplement)
                )
        return sum([report.job.query is not None and report.job.state != "unknown" for report in reports])

    async def _submit(self, name: str, generation: int, call: Call) -> list[bytes]:
        """Store a call and its children, unless that is done. Return the tokens of those without outcomes."""
        journal = self._journal
        children = Children(self._updates, self._job, journal.token, name, call)
        while True:
            stored = journal.get(EntryKind.CALL, name, generation)
            if stored is not None and all(
                journal.outcome(one) for _, _, one in flows.children_of(journal.token, stored)
            ):
                return []
            is_submitted = journal.get(EntryKind.SUBMITTED, name, generation) is not None
            route, marks = await children.route(creates=not is_submitted), dict(self._updates.marks)
            if stored is None and route is not None:
                self._check_limit(name, len(call.jobs))
                children.reorder(journal.get(EntryKind.CALL, name))
                await self._update(children.entry(route, generation, self._repeated_positions(name, generation)))
            else:
                await self._update()  # after ``marks``
            children.reorder(journal.get(EntryKind.CALL, name))  # an overlapping attempt may have stored it
            everyone = flows.children_of(journal.token, cast("Entry", journal.get(EntryKind.CALL, name, generation)))
            waiting = [child for child in everyone if journal.outcome(child[2]) is None]
            offsets = {} if route is None else await children.submit(route, waiting, marks, stores=not is_submitted)
            if offsets is not None:
                break
        for _, _, token in waiting:
            if offsets.get(token) is None:
                await self._update(Entry(EntryKind.OUTCOME, token.decode(), number=-1, state="deleted"))
        if not is_submitted:
            known = [-1 if (offset := offsets.get(token)) is None else offset for _, _, token in everyone]
            await self._update(Entry(EntryKind.SUBMITTED, name, msgspec.msgpack.encode(known), generation=generation))
        return [token for _, _, token in waiting]

    def _repeated_positions(self, name: str, generation: int) -> list[int] | None:
        """Return the children that a generation submits again, because they have not succeeded. None in the first."""
        earlier = self._journal.get(EntryKind.CALL, name, generation - 1)
        if earlier is None:
            return None
        children = flows.children_of(self._journal.token, earlier)
        outcomes = {position: self._journal.outcome(token, latest=True) for position, _, token in children}
        return [position for position, outcome in outcomes.items() if outcome is None or outcome.state != "succeeded"]

    @contextmanager
    def _operation(self, name: str) -> Iterator[None]:
        if self._is_closed or (self._interrupt is None and self._job.cancelled):
            raise asyncio.CancelledError
        with _final():
            if step_name(name) in self._names:
                hint = 'give each step a name of its own, such as f"page-{number}"'
                raise CorgiError("invalid-step", f"the name {name!r} is used for two steps", hint=hint)
        self._names.add(name)
        self._active += 1
        try:
            yield
        except BaseException as error:
            if isinstance(error, Exception):
                self._errors[name] = error
            if not isinstance(error, JobFailed | FinalError):  # such as a timeout around it, or a full queue
                self._names.discard(name)
            raise
        finally:
            self._active -= 1
            self._changed()

    async def _load(self) -> None:
        """Read the journal, and note what a retried dead letter starts again.

        That is the call or wait which made the letter. Those that failed beside it would each make another one, so they
        start again too, unless a later step may depend on their failures.
        """
        if self._repeated is None:
            await self._update()
        if self._repeated is None:
            failures, run = self._journal.last_failures, self._journal.run
            self._repeated = {name: failure for name, failure in failures.items() if failure.number < run}
            if any(failure.state for failure in self._repeated.values()):
                self._unheeded = frozenset(self._journal.last_endings)

    async def _generation_of(self, name: str) -> int:
        """A call or a wait starts again if its failure has made the job a dead letter, which has been retried."""
        await self._load()
        failure, generation = (self._repeated or {}).get(name), self._journal.generation_of(name)
        return generation + (failure is not None and failure.generation == generation and bool(failure.state))

    async def _begin(self, entry: Entry) -> Entry:
        """Return the first entry like this one, which is appended if there is none."""
        key = EntryKind(entry.kind), entry.name, entry.generation
        if self._journal.get(*key) is None:
            self._check_limit(entry.name, 1)
            await self._update(entry)
        return cast("Entry", self._journal.get(*key))

    def _refuse_if_stored(self, kind: EntryKind, name: str) -> None:
        """A deploy that turns a step into a call, or the reverse, would repeat its work."""
        if self._journal.get(kind, name) is not None:
            hint = "a step cannot become a call, nor the reverse; restore it, and retry the dead letter"
            raise StepError("invalid-step", f"{name!r} was stored as a {kind.name.lower()}", hint=hint)

    def _check_limit(self, name: str, count: int) -> None:
        if (
            not self._journal.generation_of(name)
            and max(self._journal.steps + count, len(self._names)) > flows.STEPS_MAX
        ):
            text = f"{name!r} exceeds the limit of {flows.STEPS_MAX} steps and children for one job"
            raise StepError("too-many-steps", text)

    async def _update(self, *entries: Entry, awaits: int = 0) -> None:
        try:
            await self._updates.update(self._job, self._journal, entries, awaits)
        except CorgiError as error:
            if error.code in ("too-many-steps", "record-lost"):
                raise StepError.of(error) from None
            if error.code == "job-over":  # the function must not mistake this for a failed step, and compensate it
                self._close()
                raise asyncio.CancelledError from None
            raise
        self._changed()

    # Waiting

    async def _wait(self, wait: _Wait) -> None:
        while (wait.missing is None or wait.missing()) and (left_ms := wait.due_ms - self._updates.now_ms()) > 0:
            if self._is_closed:
                raise asyncio.CancelledError
            self._waits[woken := self._loop.create_future()] = wait
            timer = None if left_ms == inf else self._loop.call_later(left_ms / 1000 + 0.001, _resolve, woken)
            self._active -= 1
            self._changed()
            try:
                await woken
            finally:
                self._active += 1
                del self._waits[woken]
                if timer is not None:
                    timer.cancel()

    def _changed(self) -> None:
        if self._seen_arrivals != self._journal.arrivals:
            self._seen_arrivals = self._journal.arrivals
            for woken, wait in self._waits.items():
                if wait.missing is not None and not wait.missing():
                    _resolve(woken)
        if self._is_closed and not self._active:
            self._drained.set()
        elif self._suspending is None and self._only_waits():
            self._suspending = self._loop.create_task(self._suspend())

    def _only_waits(self) -> bool:
        return bool(self._waits) and not (self._active or self._is_closed or any(one.done() for one in self._waits))

    async def _suspend(self) -> None:
        """The request also gives the function's other tasks the time to reach their next steps."""
        try:
            while self._only_waits():
                position = self._position()
                missing = [wait.missing() for wait in self._waits.values() if wait.missing is not None]
                await self._update(awaits=max(min(missing), 1) if missing else 0)
                if await self._stays_at(position):
                    self.postponement_s = self._postponement_s()
                    if self._interrupt is not None:
                        self._interrupt()
                    self._close()
        except CorgiError as error:
            for woken in [one for one in self._waits if not one.done()]:
                woken.set_exception(error)
        finally:
            self._suspending = None

    def _position(self) -> _Position:
        return _Position(list(self._waits), self._journal.count, len(self._names))

    async def _stays_at(self, position: _Position) -> bool:
        """Return whether the function still only waits, after its threads have had the time to reach their next steps.

        A request is enough time for tasks, but not for threads:

        1. Two threads wait for values. One value arrives, and its thread continues.
        2. The other wait is now alone, and its request is answered before the first thread gets the CPU again.
        3. Without the pauses, the job would be postponed until the second value arrives.
        """
        pauses = THREAD_PAUSES if self.has_threads else 0
        while self._only_waits() and position == self._position():
            if not pauses:
                return True
            pauses -= 1
            await asyncio.sleep(THREAD_PAUSE_S)
        return False

    def _postponement_s(self) -> float:
        waits = self._waits.values()
        left_ms = min(min([wait.due_ms for wait in waits]) - self._updates.now_ms(), DELAY_MS_MAX)
        recheck_s = (
            RECHECK_S * (1 - self._updates.shell.chance() / 4) if any(one.has_children for one in waits) else inf
        )
        return min(ceil(max(left_ms, 0)) / 1000, recheck_s)

    # The end of the attempt

    async def failed(self, error: Exception) -> bool:
        """Let the running steps finish, and record which have caused the error. Return whether it is final."""
        self._close()
        if self._active:
            await self._drained.wait()
        entries = [self._failure(name) for name in self.operations_behind(error)[:FAILURES_MAX]]
        if entries and self._repeated is not None:
            with suppress(CorgiError):  # the attempt's own error matters more
                await self._updates.update(self._job, self._journal, entries)
        of_children = {id(one) for one in self._errors.values() if isinstance(one, JobFailed)}
        return all(isinstance(one, FinalError) or id(one) in of_children for one in leaves(error))

    def operations_behind(self, error: BaseException) -> list[str]:
        """Return the names of the operations whose errors have caused this one."""
        causes = list(_causes(error, set()))
        return [name for name, raised in self._errors.items() if any(raised is cause for cause in causes)]

    def _failure(self, name: str) -> Entry:
        """Its ``state`` says whether a later run has to start the call or the wait again."""
        error, journal = self._errors[name], self._journal
        state = "stored" if isinstance(error, JobFailed | WaitTimeoutError) else ""
        text = error_text(error)[: flows.TEXT_CHARACTERS_MAX]
        return Entry(EntryKind.FAILURE, name, None, journal.run, text, journal.generation_of(name), state)

    def end(self) -> None:
        self._close()
        self._errors = {}
        if self._suspending is not None:
            self._suspending.cancel()
        if self.postponement_s is not None:
            self._updates.keep(self._journal)

    def _close(self) -> None:
        self._is_closed = True
        for woken in self._waits:
            woken.cancel()


def _missing_arrivals(journal: Journal, expected: int) -> int:
    return max(expected - journal.arrivals, 0)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


@contextmanager
def _final() -> Iterator[None]:
    try:
        yield
    except CorgiError as error:
        raise StepError.of(error) from error.__cause__


def _decoded(decode: Callable[[bytes], T], entry: Entry, name: str) -> T:
    try:
        return decode(supplemented(entry.value or b"", entry.supplement))
    except CorgiError as error:
        text = f"the stored value of {name!r} does not fit its type: {error.message}"
        raise StepError("codec", text, hint="make the type accept it, and retry the dead letter") from error.__cause__


def _result_of(name: str, call: Call, id_: str | None, outcome: Entry) -> Any:
    if outcome.state == flows.TOO_LARGE:
        text = f"the results of {name!r} exceed the {flows.FLOW_BYTES_MAX} bytes that one job can store"
        raise StepError("too-many-steps", text)
    if outcome.state != "succeeded":
        return JobFailed(id_ or call.topic, cast("State", outcome.state), outcome.text)
    return None if outcome.value is None else _decoded(call.decode, outcome, name)


def _causes(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    """Yield an exception, its members and its causes. One that was only being handled has been caught."""
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        inner = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for cause in (error.__cause__, *inner):
            yield from _causes(cause, seen)
