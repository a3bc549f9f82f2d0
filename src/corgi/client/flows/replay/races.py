"""The operation ``race``: branches of which the first to end cancels the others."""

import asyncio
import inspect
from collections.abc import Awaitable, Mapping
from functools import cache

from corgi.base.jobs.flows import EntryKind
from corgi.client.consume.retry_policy import Waiting
from corgi.client.flows.replay.errors import StepError
from corgi.client.flows.replay.flow import Flow
from corgi.client.flows.replay.stored_values import stored_value
from corgi.client.flows.replay.tries import NO_OPTIONS, step
from corgi.client.tasks import start_task
from corgi.client.value_types import ValueType


async def race[T](flow: Flow | None, name: str, branches: Mapping[str, Awaitable[T]]) -> tuple[str, T]:
    """The journal's order decides between operations, and the stored winner also between work outside them."""
    if not branches or not all(map(inspect.isawaitable, branches.values())):
        hint = 'pass each as a keyword argument, such as deadline=job.sleep("deadline", "1d")'
        raise StepError("invalid-argument", f"the branches of the race {name!r} must be awaitable", hint=hint)
    tasks = {key: _started(branch) for key, branch in branches.items()}
    try:
        stored = None if flow is None else await _stored_winner(flow, name, tasks)
        await asyncio.wait(tasks.values() if stored is None else [tasks[stored]], return_when=asyncio.FIRST_COMPLETED)
        winner = stored or next(key for key, task in tasks.items() if task.done())
    finally:
        if losers := [task for task in tasks.values() if task.cancel()]:
            await asyncio.wait(losers)
        errors = [error for task in tasks.values() if not task.cancelled() and (error := task.exception())]
    value = tasks[winner].result()
    if errors:
        raise errors[0]
    if flow is not None and await step(flow, name, _text(), lambda: asyncio.sleep(0, winner), NO_OPTIONS) != winner:
        flow.interrupt(Waiting(0))  # an overlapping attempt has stored another
        raise asyncio.CancelledError
    return winner, value


async def _stored_winner(flow: Flow, name: str, branches: Mapping[str, object]) -> str | None:
    await flow.load_outside()
    stored = flow.journal.get(EntryKind.STEP, name)
    winner: str | None = None if stored is None else stored_value(_text().decode, stored, name)
    if winner is not None and winner not in branches:
        hint = "restore that branch, and retry the dead letter"
        raise StepError.mismatch(
            "invalid-step", f"the race {name!r} was won by {winner!r}, which it no longer has", hint
        )
    return winner


@cache
def _text() -> ValueType:
    return ValueType(str, "the winner of a race")


def _started[T](branch: Awaitable[T]) -> asyncio.Future[T]:
    return start_task(branch) if asyncio.iscoroutine(branch) else asyncio.ensure_future(branch)
