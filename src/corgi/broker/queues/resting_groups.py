"""Freeing the memory of consumer groups that have no consumers.

A consumer group *rests* in a partition while it has no consumer and no message in flight. Its dispatcher still has an
entry for each queue that the scan has found. These are dropped after a long rest, or sooner if the resting groups
together are large. The next consumer's scan finds them again, as under a new leader. Rate limits and pauses stay.

A consumer group that does not exist in the log loses its whole dispatcher.

Invariant: a dispatcher is removed only while nothing depends on it. A request that keeps one across a wait must either
withhold messages in it, or ask for it again afterwards.
"""

from __future__ import annotations

from corgi.base.limits import KIB, MIB
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.state.settlement_records import SettledKey

REST_MIN_S = 5.0  # a shorter rest is a pause between two polls
REST_MAX_S = 600.0
RESTING_BYTES_MAX = 8 * MIB  # of all dispatchers that have rested for REST_MIN_S
SMALL_BYTES = 32 * KIB  # a smaller dispatcher is not worth another scan


class RestingGroups:
    """Watches each dispatcher from its use until it is small or removed.

    Attributes:
        unpacked_count: The unpacked queues of the groups that have just left, which count against the node's limit.
    """

    def __init__(self) -> None:
        self.unpacked_count = 0
        self._used_at: dict[GroupConsumers, float] = {}

    def watch(self, work: GroupConsumers, now: float) -> None:
        self._used_at.setdefault(work, now)

    def partition_ended(self, part: Partition) -> None:
        for work in part.works.values():
            self._used_at.pop(work, None)

    def check(self, now: float) -> None:
        """Free what is due. The groups that were used last keep their queues longest."""
        self.unpacked_count = 0
        resting = []
        for work, used_at in self._used_at.items():
            if work.was_scanned or work.is_in_use:
                work.was_scanned = False
                self._used_at[work] = now
            elif now >= used_at + REST_MIN_S:
                resting.append(work)
                work.part.following.pop(work, None)  # so it no longer counts against the limits of active groups
            elif work not in work.part.following:
                self.unpacked_count += work.dispatch.unpacked_count
        kept_bytes = 0
        for work in sorted(resting, key=self._used_at.__getitem__, reverse=True):
            size = work.dispatch.memory_bytes
            if work.part.ended or work.has_pending_work:
                continue
            if not _exists(work):
                self._remove(work)
            elif size < SMALL_BYTES:
                del self._used_at[work]
            elif _would_starve(work):
                continue
            elif kept_bytes + size <= RESTING_BYTES_MAX and now < self._used_at[work] + REST_MAX_S:
                kept_bytes += size
            else:
                del self._used_at[work]
                work.was_freed = True
                work.dispatch.forget_queues()

    def _remove(self, work: GroupConsumers) -> None:
        del self._used_at[work]
        work.dispatch.forget_queues()  # the dispatcher has reference cycles, which a node seldom collects
        work.part.remove(work)


def _would_starve(work: GroupConsumers) -> bool:
    """Return whether an occasional poll could end before a new scan has found a job, each time.

    With priorities, nothing is delivered until the scan has caught up, so a group that has returned keeps its queues.
    """
    return work.dispatch.has_many_backoffs or (work.was_freed and work.part.log.settings.priorities > 1)


def _exists(work: GroupConsumers) -> bool:
    part = work.part
    key = SettledKey(work.name, part.log.topic, part.log.partition)
    return part.shared.host.groups[part.group].machine.settled.find(key) is not None
