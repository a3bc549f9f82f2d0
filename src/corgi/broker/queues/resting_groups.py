"""Freeing the memory of consumer groups that have no consumers.

A consumer group *rests* in a partition while it has no consumer and no message in flight. Its dispatcher still has an
entry for each queue that the scan has found. These are dropped after a long rest, or at once if the resting groups
together are large: Python keeps the memory of a peak. The next consumer's scan finds them again, as under a new leader.
Rate limits and pauses stay.

A group that returns after it was freed gets a *grace period* of twice that pause. A consumer that polls regularly would
otherwise begin a scan each time, and never reach the end of a large backlog.

A consumer group that does not exist in the log loses its whole dispatcher.

Invariant: a dispatcher is removed only while nothing depends on it. A request that keeps one across a wait must either
withhold messages in it, or ask for it again afterwards.
"""

from corgi.base.limits import KIB, MIB
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.core.state.queues.settlement_records import SettledKey

REST_MIN_S = 5.0  # a shorter rest is a pause between two polls
REST_MAX_S = 600.0
RESTING_BYTES_MAX = 4 * MIB  # of all resting dispatchers without a grace period
SMALL_BYTES = 32 * KIB  # a smaller dispatcher is not worth another scan


class RestingGroups:
    """Watches each dispatcher from its use until it has rested for REST_MIN_S, and is small or removed.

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
        resting = []
        for work in self._used_at:
            if work.was_scanned or work.is_in_use:
                self._note_use(work, now)
            elif not work.part.ended:
                resting.append(work)
        resting.sort(key=self._used_at.__getitem__, reverse=True)
        self._free_queues(resting, now)
        self.unpacked_count = 0
        for work in resting:
            if now >= self._used_at[work] + REST_MIN_S:
                self._retire(work)
            elif work not in work.part.following:
                self.unpacked_count += work.dispatch.unpacked_count

    def _note_use(self, work: GroupConsumers, now: float) -> None:
        work.was_scanned = False
        self._used_at[work] = now
        if work.freed_after is not None:
            pause_s = now - work.freed_after
            work.grace_s = max(2 * pause_s, REST_MIN_S)
            work.freed_after = None

    def _free_queues(self, resting: list[GroupConsumers], now: float) -> None:
        kept_bytes = 0
        for work in resting:
            used_at = self._used_at[work]
            if _has_little_to_free(work) or now < used_at + work.grace_s:
                continue
            size = work.dispatch.memory_bytes
            if kept_bytes + size <= RESTING_BYTES_MAX and now < used_at + REST_MAX_S:
                kept_bytes += size
            elif not work.has_pending_work:
                work.freed_after = used_at
                work.dispatch.forget_queues()

    def _retire(self, work: GroupConsumers) -> None:
        """Stop counting a group against the limits of active groups. Stop watching it if nothing is left to free."""
        work.part.following.pop(work, None)
        if work.has_pending_work:
            return
        if not _exists(work):
            del self._used_at[work]
            work.dispatch.forget_queues()  # the dispatcher has reference cycles, which a node seldom collects
            work.part.remove(work)
        elif _has_little_to_free(work):
            del self._used_at[work]
            work.dispatch.shrink()


def _has_little_to_free(work: GroupConsumers) -> bool:
    return work.freed_after is not None or work.dispatch.memory_bytes < SMALL_BYTES


def _exists(work: GroupConsumers) -> bool:
    part = work.part
    key = SettledKey(work.name, part.log.topic, part.log.partition)
    return part.shared.host.groups[part.group].machine.settled.find(key) is not None
