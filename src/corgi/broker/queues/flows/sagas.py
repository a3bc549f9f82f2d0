"""Cancelling a job whose saga is open: it is told to undo its actions, and its leader cancels it afterwards.
An expiry does the same.

Invariant: a cancellation never settles a job with an open saga. It first keeps its jobs from opening one, and then
looks at the heads after all earlier changes.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.flows import EntryKind
from corgi.broker.queues.flows import edits
from corgi.broker.queues.flows.journals import Journals, Round
from corgi.broker.queues.partition import Partition
from corgi.wire.flow_messages import FlowUpdate


class SagaGate:
    """The jobs that this node is cancelling."""

    def __init__(self) -> None:
        self._orders: list[tuple[Partition, Collection[Offset]]] = []

    @contextmanager
    def cancelling(self, part: Partition, offsets: Collection[Offset]) -> Iterator[None]:
        self._orders.append(order := (part, offsets))
        try:
            yield
        finally:
            self._orders.remove(order)

    def check(self, part: Partition, updates: Sequence[FlowUpdate]) -> None:
        """Raise an error that the worker retries, if one of those jobs is about to open a saga."""
        for offsets in [offsets for other, offsets in self._orders if other is part]:
            if any(one.kind == EntryKind.SAGA for flow in updates if flow.offset in offsets for one in flow.entries):
                raise CorgiError("unsettled", "the job is being cancelled")


async def cancel_open_sagas(journals: Journals, offsets: Collection[Offset], by: str) -> set[Offset]:
    """Return the jobs that will undo a saga first. Raises CorgiError."""
    await journals.change((), lambda _: None)
    jobs = {token: at for at in sorted(offsets) for token, job in journals.watched.at(at) if job.has_saga}

    def edit(round_: Round) -> set[Offset]:
        return {at for token, at in jobs.items() if edits.cancel_saga(round_, token, by)}

    return await journals.change(jobs, edit, len(jobs)) if jobs else set()
