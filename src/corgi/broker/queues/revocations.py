"""Taking prefetched messages back from workers, so that an operator's action reaches them.

Only a worker knows which of its messages have started, so a revocation is a handshake:

1. The leader stops delivering the messages, and sends ``WorkEnded.revoked`` to their workers.
2. A worker drops its unstarted messages, and attaches again with ``Work.withdrawn``.
3. The leader takes back the messages that this request omits. The rest has started.

Invariant: a message is reported as started or returned only on its worker's word. One that a silent worker
holds is reported as unconfirmed, and may still start.
"""

from collections.abc import Collection, Iterable, KeysView
from typing import NamedTuple, cast, override

from corgi.base.errors import NOT_LEADER
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.workers import Worker
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service

ANSWER_S = 4.0  # longer than the grace period of a disconnected worker, after which its messages return anyway
CHECK_S = 0.1


class _Revocation(NamedTuple):
    """``asked`` are the workers that have not answered yet, and ``confirmed`` those that have."""

    work: GroupConsumers
    offsets: Collection[int] | None
    asked: dict[Worker, None]
    confirmed: set[Worker]
    deadline: float
    unconfirmed: Future[set[int]]

    def concerns(self, worker: Worker) -> bool:
        if self.offsets is None:
            return bool(worker.out)
        if not cast("KeysView[int]", worker.out.keys()).isdisjoint(self.offsets):
            return True
        return any(offset in self.offsets for offset in worker.cancelled.intersection(worker.continuing))


class Revocations(Service):
    """See the module."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._pending: list[_Revocation] = []
        self._check_at = 0.0

    def revoke(self, work: GroupConsumers, offsets: Collection[int] | None) -> Future[set[int]]:
        """Take back these messages, or all if None, unless they have started. The caller withholds them meanwhile.

        The wait ends once every worker has answered, after ANSWER_S, or when the partition has ended. Its result is
        the messages that are still in flight and may not have started.
        """
        revocation = _Revocation(work, offsets, {}, set(), self._host.clock.now() + ANSWER_S, Future())
        for worker in cast("Iterable[Worker]", work.workers.values()):
            if revocation.concerns(worker):
                revocation.asked[worker] = None
                _notify(worker)
        if not self._pending:
            self._check_at = self._host.clock.now() + CHECK_S
        self._pending.append(revocation)
        self.wake()
        self._finish_answered()
        return revocation.unconfirmed

    def attached(self, worker: Worker, *, withdrawn: bool) -> None:
        """Handle a worker's attach request, after the messages that it no longer lists have been taken back."""
        for revocation in self._pending:
            if worker not in revocation.asked:
                continue
            if withdrawn:
                del revocation.asked[worker]
                revocation.confirmed.add(worker)
            else:  # it attached again before the notification arrived
                _notify(worker)
        self._check_at = self._host.clock.now()
        self.wake()

    def inherited(self, worker: Worker) -> None:
        """Repeat a pause or a change of limits for a worker that is new to this leader, and may have missed it."""
        controls = worker.at.dispatch.settled.controls
        if controls.paused or controls.paused_keys or worker.at.reconfigured:
            _notify(worker)

    @override
    def next_deadline(self) -> float | None:
        return self._check_at if self._pending else None

    @override
    def advance(self, now: float) -> None:
        if self._pending and now >= self._check_at:
            self._check_at = now + CHECK_S
            self._finish_answered()

    def _finish_answered(self) -> None:
        now = self._host.clock.now()
        pending = self._pending
        self._pending = []
        for revocation in pending:
            waits = any(map(revocation.concerns, revocation.asked))
            if waits and now < revocation.deadline and not revocation.work.part.ended:
                self._pending.append(revocation)
            else:
                revocation.unconfirmed.resolve(_unconfirmed(revocation))


def _notify(worker: Worker) -> None:
    worker.request_reattach(NOT_LEADER, "return the messages that have not started", revoked=True)


def _unconfirmed(revocation: _Revocation) -> set[int]:
    dispatch = revocation.work.dispatch
    in_flight = set[int](dispatch.in_flight.before(revocation.work.part.log.end))
    if revocation.offsets is not None:
        in_flight.intersection_update(revocation.offsets)

    def has_started(offset: int) -> bool:
        taker = dispatch.in_flight.taker_of(offset)
        return isinstance(taker, Worker) and (taker in revocation.confirmed or offset in taker.started)

    return {offset for offset in in_flight if not has_started(offset)}
