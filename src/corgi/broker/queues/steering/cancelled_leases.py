"""How a cancellation records the session lease of a job that a worker still holds.

A new leader learns from ``Settled.cancelled`` that the worker must be told, and that a lender's job is still running
although it is settled. The leader does not write when such a lease ends. Each cancellation removes the entries of the
leases that have ended, so there are never more entries than jobs that were in flight together.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from corgi.base.ids import Offset
from corgi.broker.queues.dispatch.timed_leases import holder_number
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.workers import Worker, continuing_jobs
from corgi.core.state.queues.settlement_records import Settlement


def record_leases(consumers: GroupConsumers, offsets: Iterable[Offset], cancellation: Settlement) -> Settlement:
    """Return the settlement with the jobs' session leases."""
    taker_of = consumers.dispatch.in_flight.taker_of
    workers = {offset: taker for offset in offsets if isinstance(taker := taker_of(offset), Worker)}
    if not workers:
        return cancellation
    leases = tuple([(offset, holder_number(worker.name)) for offset, worker in workers.items()])
    return replace(cancellation, cancelled=leases, cancelled_over=_ended_leases(consumers))


def mark_cancelled(consumers: GroupConsumers, offset: Offset) -> bool:
    """Release a settled job or mark it as cancelled, and return whether its worker must attach again to learn that."""
    worker = consumers.dispatch.in_flight.taker_of(offset)
    if worker is None:
        consumers.dispatch.returns.done([offset], consumers.part.client)
        consumers.schedule()
        worker = continuing_jobs(consumers).get(offset)
    if not isinstance(worker, Worker):
        return False
    worker.cancelled.add(offset)
    # A lender cannot stop its consumer, and one with a token would lose the job by attaching again.
    return not (worker.attachment.lends and offset in worker.started)


def _ended_leases(consumers: GroupConsumers) -> tuple[int, ...]:
    dispatch = consumers.dispatch
    if consumers.absent or dispatch.blocked:  # not every holder is known
        return ()
    return tuple(
        [offset for offset in dispatch.settled.cancelled if dispatch.in_flight.taker_of(Offset(offset)) is None]
    )
