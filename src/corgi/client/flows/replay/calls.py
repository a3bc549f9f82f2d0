"""The operations ``call`` and ``call_all``: storing a call, waiting for its children, and repeating the failed ones."""

import asyncio
from functools import cached_property, partial
from math import inf
from typing import Any, cast

import msgspec

from corgi.base.jobs import flows
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.base.jobs.job_results import State
from corgi.client.flows.replay.children import Call, Child, Children, report_of
from corgi.client.flows.replay.errors import StepError
from corgi.client.flows.replay.flow import Flow
from corgi.client.flows.replay.generated import replayed_value
from corgi.client.flows.replay.operations import Operation
from corgi.client.flows.replay.turns import Wait
from corgi.client.job_ids import parse_id
from corgi.client.journals.journal import Journal
from corgi.client.results.job import JobFailed
from corgi.client.results.watch import JobWatch

RETRIED_RECHECK_MS = 600_000  # after which a caller checks a child that runs again; a reopened one may send no notice


async def call(flow: Flow, name: str, jobs: Call, *, raises: bool, action: Entry | None = None) -> list[Any]:
    """Return the result or the ``JobFailed`` of each child, once all have ended."""
    with flow.operation(name, EntryKind.CALL) as operation:
        operation.action = action
        await flow.load()
        return await _Calling(flow, operation, jobs).results(raises=raises)


async def end_children(flow: Flow, name: str, jobs: Call, undo: str) -> bool:
    """Return once no child of a call runs, or can run again. Return whether any may have had an effect."""
    journal, stored = flow.journal, flow.journal.get(EntryKind.CALL, name, flow.journal.generation_of(name))
    if stored is None:
        return False

    def with_outcomes() -> list[tuple[Child, Entry | None]]:
        return [(child, journal.outcome(child[2])) for child in journal.children_of(stored)]

    with flow.operation(f"before {flows.digest_of_name(undo).hex()}", EntryKind.OUTCOME) as operation:
        children, offsets = Children(flow.updates, flow.job, journal, name, jobs), None
        others = [child for child, outcome in with_outcomes() if outcome is None or outcome.state == "dead"]
        while others and offsets is None and (route := await children.route(creates=False)) is not None:
            offsets = await children.submit(route, others, {}, stores=False, handles=True)

        def missing() -> int:
            known = offsets or {}
            return sum([outcome is None and known.get(child[2]) is not None for child, outcome in with_outcomes()])

        await flow.wait(operation, Wait(missing, inf, has_children=True))
    return True


class _Calling:
    def __init__(self, flow: Flow, operation: Operation, call: Call) -> None:
        self._flow = flow
        self._journal = flow.journal
        self._operation = operation
        self._name = operation.name
        self._call = call

    @cached_property
    def _children(self) -> Children:
        return Children(self._flow.updates, self._flow.job, self._journal, self._name, self._call)

    async def results(self, *, raises: bool) -> list[Any]:
        flow, journal, operation, name = self._flow, self._journal, self._operation, self._name
        self._check_stored()
        await flow.reach(
            operation, flow.generation_of(name, lambda generation: raises and self._has_failed(generation))
        )
        if self._own(EntryKind.CALL) is None or self._unfinished():
            await self._await_children()
        children = cast("list[tuple[str | None, Entry]]", journal.children(name))
        if supplemented := [outcome for _, outcome in children if outcome.supplement]:
            await self._leave_to_newer_code(supplemented)
        ended = [_result_of(flow, name, self._call, id_, outcome) for id_, outcome in children]
        results = [ended[at] for at in self._call.positions_in(cast("Entry", journal.get(EntryKind.CALL, name)))]
        outcomes = [journal.outcome(token) for _, _, token in self._everyone()]
        ending = self._own(EntryKind.CALL), self._own(EntryKind.SUBMITTED), *outcomes
        await flow.receive(operation, max([journal.position(entry) for entry in ending if entry is not None]))
        if failure := next((one for one in results if isinstance(one, JobFailed)), None):
            flow.fail(operation, failure if raises else None, seal=self._seal)
            if raises:
                try:
                    raise failure
                finally:
                    del failure, results, ended  # its traceback keeps this frame
        return results

    async def _leave_to_newer_code(self, outcomes: list[Entry]) -> None:
        """End the attempt, and raise CancelledError, if the function would lose a part of a newer result."""
        flow, call, now_ms = self._flow, self._call, self._flow.updates.now_ms()
        for outcome in outcomes:
            if ending := await flow.updates.newer_results.ending(
                flow.job, call.topic, call.result_type, outcome, now_ms
            ):
                flow.interrupt(ending, hides_errors=True)
                raise asyncio.CancelledError

    def _check_stored(self) -> None:
        call, first = self._call, self._journal.get(EntryKind.CALL, self._name)
        if first is None:
            self._flow.refuse_if_stored(EntryKind.STEP, self._name)
        elif (first.text, first.number) != (call.topic, len(call.jobs)):
            text = f"the call {self._name!r} was stored with {first.number} jobs of {first.text}"
            raise StepError.mismatch("invalid-step", f"{text}, but now has {len(call.jobs)} of {call.topic}")

    def _own(self, kind: EntryKind) -> Entry | None:
        return self._journal.get(kind, self._name, self._operation.generation)

    def _everyone(self) -> list[Child]:
        return self._journal.children_of(cast("Entry", self._own(EntryKind.CALL)))

    def _unfinished(self) -> list[Child]:
        return [child for child in self._everyone() if self._journal.outcome(child[2]) is None]

    def _has_failed(self, generation: int) -> bool:
        stored = self._journal.get(EntryKind.CALL, self._name, generation)
        children = [] if stored is None else self._journal.children_of(stored)
        outcomes = [self._journal.outcome(token) for _, _, token in children]
        return all(outcomes) and any(one is not None and one.state != "succeeded" for one in outcomes)

    async def _await_children(self) -> None:
        flow, journal = self._flow, self._journal
        self._children.reorder(journal.get(EntryKind.CALL, self._name))
        tokens: list[bytes] = []

        def missing() -> int:
            tokens[:] = [token for token in tokens if journal.outcome(token) is None]
            return len(tokens)

        submitted = None
        if self._own(EntryKind.SUBMITTED) is not None:
            flow.spawn_active(self._submit())  # this only checks that they still exist
        else:
            await flow.start_work(self._operation)
            if self._operation.generation:
                await self._await_retried_children()
            submitted = await self._submit()
        tokens += [token for _, _, token in self._everyone()]
        if submitted is not None:
            try:
                await flow.linger(self._operation, self._call.topic, missing)
            except asyncio.CancelledError:  # the status still needs the children's IDs
                flow.updates.update(flow.job, journal, [submitted], life=journal.life).cancel()
                raise
            if missing():  # otherwise the outcomes have the offsets
                await flow.update(submitted)
        await flow.wait(self._operation, Wait(missing, inf, has_children=True))

    async def _submit(self) -> Entry | None:
        """Store the call and its children, unless that is done. Return the SUBMITTED that the journal lacks."""
        flow, journal, name, children = self._flow, self._journal, self._name, self._children
        generation = self._operation.generation
        while True:
            is_submitted = self._own(EntryKind.SUBMITTED) is not None
            route, marks = await children.route(creates=not is_submitted), dict(flow.updates.marks)
            if self._own(EntryKind.CALL) is None and route is not None:
                flow.operations.check_limit(name, len(self._call.jobs))
                await flow.update(children.entry(route, generation, self._repeated_positions()))
            else:
                await flow.update()  # after ``marks``
            self._check_stored()  # an overlapping attempt may have stored it
            children.reorder(journal.get(EntryKind.CALL, name))
            waiting = self._unfinished()
            offsets = {} if route is None else await children.submit(route, waiting, marks, stores=not is_submitted)
            if offsets is not None:
                break
        for _, _, token in waiting:
            if offsets.get(token) is None:
                await flow.update(Entry(EntryKind.OUTCOME, token.decode(), number=-1, state="deleted"))
        if is_submitted:
            return None
        known = [-1 if (offset := offsets.get(token)) is None else offset for _, _, token in self._everyone()]
        return Entry(EntryKind.SUBMITTED, name, msgspec.msgpack.encode(known), generation=generation)

    async def _seal(self) -> None:
        """Keep the dead letters of the failed children from running."""
        journal, children = self._journal, self._children
        dead = [one for one in self._everyone() if cast("Entry", journal.outcome(one[2])).state == "dead"]
        while dead and (route := await children.route(creates=False)) is not None:
            if await children.submit(route, dead, {}, stores=False, handles=True) is not None:
                return

    # The retry of a dead letter

    async def _await_retried_children(self) -> None:
        """Wait for the failed children whose own dead letters were retried, so that none is also submitted again."""
        flow, journal = self._flow, self._journal
        while self._own(EntryKind.CALL) is None:
            arrivals = journal.arrivals
            if not (unfinished := await self._refresh_failed_children()):
                return
            if self._own(EntryKind.WAIT) is None:  # for later attempts
                await flow.update(Entry(EntryKind.WAIT, self._name, number=-1, generation=self._operation.generation))
            missing = partial(_missing_arrivals, journal, arrivals + unfinished)
            await flow.wait(self._operation, Wait(missing, flow.updates.now_ms() + RETRIED_RECHECK_MS))

    async def _refresh_failed_children(self) -> int:
        """Store the results that failed children have by now, and return how many of them are unfinished again."""
        journal, watch = self._journal, JobWatch(self._flow.updates.shell)
        failed = []
        for child in [parse_id(id_) for id_, _ in journal.children(self._name) if id_ is not None]:
            outcome = journal.outcome(child.query.token, latest=True)
            if outcome is not None and outcome.state not in ("succeeded", "deleted"):
                failed.append(child)
        reports = await asyncio.gather(*[report_of(watch, child) for child in failed])
        for child, report in zip(failed, reports, strict=True):
            if (job := report.job).state == "succeeded":
                token = child.query.token.decode()
                entry = Entry(
                    EntryKind.OUTCOME, token, job.value, job.offset, state=job.state, supplement=job.supplement
                )
                await self._flow.update(entry)
        return sum([report.job.query is not None and report.job.state != "unknown" for report in reports])

    def _repeated_positions(self) -> list[int] | None:
        """Return the children that this try submits again, because they have not succeeded. None in the first.

        One that has undone a saga is left out: a service would take its actions for repetitions of the undone ones.
        """
        earlier = self._journal.get(EntryKind.CALL, self._name, self._operation.generation - 1)
        if earlier is None:
            return None
        children = self._journal.children_of(earlier)
        outcomes = {position: self._journal.outcome(token, latest=True) for position, _, token in children}
        return [position for position, outcome in outcomes.items() if outcome is None or _is_repeatable(outcome)]


def _is_repeatable(outcome: Entry) -> bool:
    return outcome.state != "succeeded" and outcome.value != flows.UNDONE


def _missing_arrivals(journal: Journal, expected: int) -> int:
    return max(expected - journal.arrivals, 0)


def _result_of(flow: Flow, name: str, call: Call, id_: str | None, outcome: Entry) -> Any:
    if outcome.state == flows.TOO_LARGE:
        text = f"the results of {name!r} exceed the {flows.FLOW_BYTES_MAX} bytes that one job can store"
        raise StepError("too-many-steps", text)
    if outcome.state != "succeeded":
        return JobFailed(id_ or call.topic, cast("State", outcome.state), outcome.text)
    return None if outcome.value is None else replayed_value(flow, call.result, outcome, name)
