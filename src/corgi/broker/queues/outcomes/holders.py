"""The workers that still hold settled jobs.

Retention, a reset and a cancellation can settle a job that a worker has prefetched:

1. The job is settled, which wakes its caller.
2. The caller is told so, and submits the job again.
3. The worker has not heard of it yet, and starts the first job.

So step 2 waits until the worker has returned the job, has confirmed that it had started, or has lost its session.
"""

from collections.abc import Iterable
from functools import partial

from corgi.base.ids import Offset
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.workers import Worker, awaits_reports
from corgi.broker.service.futures import Future


class Holders:
    """What one request knows about the workers of a partition's ``results_group``."""

    def __init__(self, led: LedPartitions, revocations: Revocations, part: Partition) -> None:
        self._led = led
        self._revocations = revocations
        self._part = part
        self._confirmed: set[int] = set()  # these jobs were returned, or had started
        self._is_revoking = False

    def held(self, offsets: Iterable[int]) -> set[int]:
        """Return those of these jobs that a worker may hold."""
        work = self._consumers()
        if work is None:
            return set()
        if awaits_reports(work):
            return set(offsets)
        return {offset for offset in offsets if isinstance(work.dispatch.in_flight.taker_of(offset), Worker)}

    def revoke(self, offsets: Iterable[int]) -> set[int]:
        """Return those of these settled jobs that may still start, and ask their workers to return them."""
        held = self.held(offsets) - self._confirmed
        work = self._consumers()
        if work is None or awaits_reports(work):
            return held
        startable = {offset for offset in held if not _has_started(work, offset)}
        if startable and not self._is_revoking:
            self._is_revoking = True
            self._revocations.revoke(work, startable).when_done(partial(self._revoked, startable))
        return startable

    def revoke_deleted(self) -> bool:
        """Like ``revoke``, for all jobs whose messages are deleted. Return whether any may still start."""
        work = self._consumers()
        if work is None:
            return False
        return awaits_reports(work) or bool(self.revoke(work.dispatch.in_flight.before(self._part.log.start)))

    def _revoked(self, offsets: set[int], unconfirmed: Future[set[int]]) -> None:
        self._is_revoking = False
        self._confirmed |= offsets - unconfirmed.result()

    def _consumers(self) -> GroupConsumers | None:
        name = self._part.log.settings.results_group
        if not self._led.settled(self._part, name).workers:
            return None
        return self._led.consumers_of(self._part, name)


def _has_started(work: GroupConsumers, offset: int) -> bool:
    taker = work.dispatch.in_flight.taker_of(offset)
    return isinstance(taker, Worker) and Offset(offset) in taker.started
