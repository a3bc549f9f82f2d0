"""The operations ``sleep`` and ``wait_for``. Each takes its duration as a function, which only its first run calls."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, cast

from corgi.base import flows
from corgi.base.errors import CorgiError
from corgi.base.flows import BY_TIME, Entry, EntryKind
from corgi.client.flows.replay.errors import WaitTimeoutError
from corgi.client.flows.replay.flow import Flow, Operation, decoded, unfit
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
    """The order and the times of the entries decide between a value and the timeout, so that all attempts agree."""
    with flow.operation(name, EntryKind.WAIT) as operation:
        await flow.load()
        journal, generation = flow.journal, flow.generation_of(name, partial(_has_timed_out, flow, name))
        await flow.reach(operation, generation)
        begun = await flow.begin(operation, lambda: Entry(EntryKind.WAIT, name, None, timeout_ms(), "", generation))
        while True:
            sent = await _await_ending(flow, operation, begun)
            ending = begun, sent, journal.get(EntryKind.ELAPSED, name, generation), journal.last_set_aside(name)
            position = max([journal.position(entry) for entry in ending if entry is not None])
            if sent is None:
                await flow.receive(operation, position)
                error = WaitTimeoutError(f"no value for {name!r} was sent within {begun.number / 1000:g} s")
                flow.fail(operation, error)
                raise error
            try:
                value = decoded(type_.decode, sent)
            except CorgiError as misfit:
                if position < flow.loaded_end or not journal.format:  # the function may have had this value
                    raise unfit(name, misfit) from misfit.__cause__
                text, number = misfit.message[: flows.TEXT_CHARACTERS_MAX], journal.count_set_aside(name)
                await flow.update(Entry(EntryKind.SET_ASIDE, name, flows.digest_of(sent), 0, text, number))
            else:
                await flow.receive(operation, position)
                return value


async def _await_ending(flow: Flow, operation: Operation, begun: Entry) -> Entry | None:
    """Return the value that has come in time, or None once the timeout is stored."""
    journal, name, generation = flow.journal, operation.name, operation.generation

    def missing() -> int:
        return int(not (journal.value(name) or journal.get(EntryKind.ELAPSED, name, generation)))

    if missing() and journal.format and (operation.use or name in journal.closed_waits):
        flow.spawn_active(_reopen(flow, begun))
    await flow.wait(operation, Wait(missing, _due_ms(begun)))
    if not (journal.received(name, generation) or journal.get(EntryKind.ELAPSED, name, generation)):
        await _elapse(flow, operation, begun)
    return journal.received(name, generation)


async def _reopen(flow: Flow, begun: Entry) -> None:
    """Tell the leader again until when a wait accepts a value."""
    await flow.facts_stored()
    if begun.name in flow.journal.closed_waits:
        left_ms = -1 if begun.number < 0 else max(int(_due_ms(begun) - flow.updates.now_ms()), 0)
        await flow.update(Entry(EntryKind.WAIT, begun.name, number=left_ms, generation=begun.generation))


async def _elapse(flow: Flow, operation: Operation, begun: Entry) -> None:
    await flow.start(operation, _due_ms(begun))
    await flow.update(Entry(EntryKind.ELAPSED, operation.name, generation=operation.generation))


def _has_timed_out(flow: Flow, name: str, generation: int) -> bool:
    begun = flow.journal.get(EntryKind.WAIT, name, generation)
    if begun is None or flow.journal.received(name, generation) is not None:
        return False
    return _due_ms(begun) <= flow.updates.now_ms() or flow.journal.get(EntryKind.ELAPSED, name, generation) is not None


def _due_ms(begun: Entry) -> float:
    return inf if begun.number < 0 else begun.time_ms + begun.number
