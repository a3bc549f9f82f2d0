"""The operations that wait. Each takes its duration as a function, which only its first run calls."""

from collections.abc import Callable
from math import ceil, inf
from typing import Any, cast

from corgi.base.errors import CorgiError
from corgi.base.jobs import flows
from corgi.base.jobs.flows import BY_TIME, Entry, EntryKind
from corgi.client.flows.replay import generated
from corgi.client.flows.replay.errors import StepError, WaitTimeoutError
from corgi.client.flows.replay.flow import Flow
from corgi.client.flows.replay.operations import Operation
from corgi.client.flows.replay.stored_values import decoded, unfit
from corgi.client.flows.replay.turns import Wait
from corgi.client.value_types import ValueType


async def sleep(flow: Flow, name: str, duration_ms: Callable[[], int]) -> None:
    with flow.operation(name, EntryKind.SLEEP) as operation:
        await flow.load()
        await flow.reach(operation, 0)
        journal = flow.journal
        begun = await flow.begin(operation, lambda: Entry(EntryKind.SLEEP, name, None, duration_ms(), state=BY_TIME))

        def missing() -> int:
            return int(journal.end_of_sleep(begun) is None)

        await flow.wait(operation, Wait(missing, _due_ms(begun), is_sleep=True))
        if missing() and begun.state == BY_TIME:  # an entry of another branch can end it before this one is stored
            flow.spawn_active(flow.update(Entry(EntryKind.ELAPSED, name)))
            await flow.wait(operation, Wait(missing, inf, is_sleep=True))
        elif missing():
            await _elapse(flow, operation, begun)
        await flow.receive(operation, cast("float", journal.end_of_sleep(begun)), _due_ms(begun))


async def wait_for(flow: Flow, name: str, type_: ValueType, timeout_ms: Callable[[], int]) -> Any:
    """Return the first value with this name."""
    with flow.operation(name, EntryKind.WAIT) as operation:
        waiting = _Waiting(flow, operation, "", 0)
        if (received := await waiting.outcome(type_, timeout_ms)) is not None:
            return received[1]
        error = WaitTimeoutError(f"no value for {name!r} was sent within {waiting.begun.number / 1000:g} s")
        flow.fail(operation, error)
        try:
            raise error
        finally:
            del error  # its traceback keeps this frame


class Mailbox:
    """The values of one name in one attempt. Each wait is an operation of its own, so a replay repeats them all."""

    def __init__(self, flow: Flow, name: str) -> None:
        self._flow = flow
        self._name = name
        self._openings = self._waits = self._next = 0
        self._is_awaited = False

    async def open(self, until_ms: Callable[[], int]) -> Entry:
        """Store the deadline until which the leader accepts values."""
        flow, name, number = self._flow, self._name, self._openings
        self._openings += 1
        with flow.operation(f"{name} opening {number}", EntryKind.MAILBOX) as operation:
            await flow.load()
            operation.generation = 0
            if flow.journal.get(EntryKind.MAILBOX, name, number) is None:
                entry = Entry(EntryKind.MAILBOX, name, None, until_ms(), "", number, flows.STAYS_OPEN * flow.continues)
                await flow.start(operation)
                await flow.update(entry)
            return cast("Entry", flow.journal.get(EntryKind.MAILBOX, name, number))

    async def receive(self, opening: Entry, type_: ValueType, timeout_ms: Callable[[], int]) -> tuple[Any] | None:
        """Return the next value, or None after the timeout or the mailbox's deadline."""
        flow, number = self._flow, self._waits

        def limit_ms() -> int:
            left_ms = max(_due_ms(opening) - flow.updates.now_ms(), 0)
            limit_ms = min(left_ms, inf if (idle_ms := timeout_ms()) < 0 else idle_ms)
            return -1 if limit_ms == inf else ceil(limit_ms)

        if self._is_awaited:
            raise StepError("invalid-step", f"two branches receive {self._name!r} at once", hint="receive it in one")
        self._waits, self._is_awaited = number + 1, True
        try:
            with flow.operation(f"{self._name} #{number + 1}", EntryKind.WAIT) as operation:
                operation.state = ""
                received = await _Waiting(flow, operation, self._name, self._next).outcome(type_, limit_ms)
        finally:
            self._is_awaited = False
        if received is None:
            return None
        self._next = received[0] + 1
        return (received[1],)


class _Waiting:
    """One wait for the first value from the number ``first`` on. ``mailbox`` is "" if it has the value's name.

    The order and the times of the entries decide between a value and the timeout, so that all attempts agree.
    """

    begun: Entry

    def __init__(self, flow: Flow, operation: Operation, mailbox: str, first: int) -> None:
        self._flow = flow
        self._journal = flow.journal
        self._operation = operation
        self._mailbox = mailbox
        self._box = mailbox or operation.name
        self._first = first

    async def outcome(self, type_: ValueType, timeout_ms: Callable[[], int]) -> tuple[int, Any] | None:
        """Return the value's number and the value, or None after the timeout."""
        flow, journal, operation, box = self._flow, self._journal, self._operation, self._box
        await flow.load()
        name, generation = operation.name, flow.generation_of(operation.name, self._has_timed_out)
        await flow.reach(operation, generation)
        self.begun = await flow.begin(
            operation, lambda: Entry(EntryKind.WAIT, name, None, timeout_ms(), self._mailbox, generation)
        )
        while True:
            await self._await_ending()
            number, _ = journal.next_value(box, self._first)
            sent = journal.received(self.begun, number)
            position = self._position(number, sent)
            if sent is None:
                await flow.receive(operation, position)
                return None
            try:
                value = decoded(type_.decode, sent)
            except CorgiError as misfit:
                if position < flow.loaded_end:  # the function may have had this value
                    raise unfit(box, misfit) from misfit.__cause__
                text = misfit.message[: flows.TEXT_CHARACTERS_MAX]
                await flow.update(Entry(EntryKind.SET_ASIDE, box, flows.digest_of(sent), 0, text, number))
            else:
                await flow.receive(operation, position)
                generated.keep(flow, generated.fields_in(type_, value, sent.value), sent.kind, box, number)
                flow.received.add((box, number))
                return number, value

    def _position(self, number: int, sent: Entry | None) -> int:
        set_aside = self._journal.get(EntryKind.SET_ASIDE, self._box, number - 1) if number > self._first else None
        if sent is None and self._journal.position(set_aside) > self._journal.position(self._elapsed(self.begun)):
            set_aside = None if self._mailbox else set_aside  # a later wait has examined that value
        ending = self.begun, sent, self._elapsed(self.begun), set_aside
        return max([self._journal.position(entry) for entry in ending if entry is not None])

    def _elapsed(self, begun: Entry) -> Entry | None:
        return self._journal.get(EntryKind.ELAPSED, begun.name, begun.generation)

    def _received(self, begun: Entry) -> Entry | None:
        return self._journal.received(begun, self._journal.next_value(self._box, self._first)[0])

    async def _await_ending(self) -> None:
        """Return once a value has come in time, or the timeout is stored."""
        flow, journal, operation, begun = self._flow, self._journal, self._operation, self.begun

        def missing() -> int:
            return int(not (journal.next_value(self._box, self._first)[1] or self._elapsed(begun)))

        if missing() and not self._mailbox and (operation.use or begun.name in journal.closed_waits):
            flow.spawn_active(_reopen(flow, begun))
        await flow.wait(operation, Wait(missing, _due_ms(begun)))
        if not (self._received(begun) or self._elapsed(begun)):
            await _elapse(flow, operation, begun)

    def _has_timed_out(self, generation: int) -> bool:
        begun = self._journal.get(EntryKind.WAIT, self._operation.name, generation)
        if begun is None or self._received(begun) is not None:
            return False
        return _due_ms(begun) <= self._flow.updates.now_ms() or self._elapsed(begun) is not None


async def _reopen(flow: Flow, begun: Entry) -> None:
    """Send a wait's deadline to the leader again."""
    await flow.facts_stored()
    if begun.name in flow.journal.closed_waits:
        left_ms = -1 if begun.number < 0 else max(int(_due_ms(begun) - flow.updates.now_ms()), 0)
        await flow.update(Entry(EntryKind.WAIT, begun.name, number=left_ms, generation=begun.generation))


async def _elapse(flow: Flow, operation: Operation, begun: Entry) -> None:
    await flow.start(operation, _due_ms(begun))
    await flow.update(Entry(EntryKind.ELAPSED, operation.name, generation=operation.generation))


def _due_ms(begun: Entry) -> float:
    return inf if begun.number < 0 else begun.time_ms + begun.number
