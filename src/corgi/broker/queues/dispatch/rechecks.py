"""Changes of the settled set that no taker made: purges, resets, reopened messages and ended backoffs."""

from collections.abc import Collection, Iterable

from corgi.base.ids import Offset
from corgi.broker.key_index.census import unsettled
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.queue_state import SHARDS
from corgi.broker.queues.dispatch.ready_queues import STEP_QUEUES, ReadyQueues
from corgi.broker.queues.dispatch.withheld import Withheld
from corgi.broker.service.scopes import scoped


class Rechecks:
    """Brings the queues up to date with the settled set, which the caller has already replaced."""

    __slots__ = ("_backlog", "_host", "_queues", "_shard", "_unchecked_shards", "_withheld", "scope")

    def __init__(self, backlog: Backlog, queues: ReadyQueues, withheld: Withheld, host: DispatcherHost) -> None:
        self.scope = host.scope
        self._backlog = backlog
        self._queues = queues
        self._withheld = withheld
        self._host = host
        self._shard = 0  # of the packed queues: the one that was checked last
        self._unchecked_shards = 0

    @scoped()
    def reopen(self, offsets: Collection[int]) -> None:
        """Deliver these messages again. They were settled, or believed to be."""
        queues = self._queues
        if any(self._backlog.source.covered_to(offset) < queues.scanned_to for offset in offsets):
            queues.rescan(Offset(min(offsets)))
            return
        for offset in offsets:
            if offset >= self._backlog.source.log.start and (name := self._backlog.name_at(offset)):
                queue = queues.load_or_create(name)
                queues.rewind(queue, Offset(offset))
                queues.rest(queue)
        self._host.schedule()

    @scoped()
    def end_backoffs(self, offsets: Iterable[Offset]) -> None:
        """Resume the queues of these messages, whose times in the retry table have been cleared."""
        for offset in offsets:
            self._withheld.pauses.pop(offset, None)
            if offset >= self._backlog.source.log.start and (name := self._backlog.name_at(offset)):
                self._queues.end_wait(name)

    @scoped()
    def resume_waiting(self) -> None:
        """Resume the queues that wait for a message which has been settled or deleted since."""
        self._withheld.forget_gone()
        queues = self._queues
        if len(queues.timers) > 2 * queues.packed.waiting + len(queues.unpacked) + STEP_QUEUES:
            queues.rescan(self._backlog.settled.floor)  # most timers are stale
        waiting = [name for name, queue in queues.unpacked.items() if queue.until_ms]
        if not (waiting or queues.packed.waiting):
            queues.timers.clear()
        for name in waiting:
            queues.resume_if_settled(name)
        self._unchecked_shards = SHARDS
        self.check_shards()

    def check_shards(self) -> None:
        """Continue ``resume_waiting`` with the next packed queues."""
        budget, packed = STEP_QUEUES, self._queues.packed
        while self._unchecked_shards and packed.waiting and budget > 0:
            self._unchecked_shards -= 1
            self._shard = (self._shard + 1) % SHARDS
            waiting = packed.waiting_in(self._shard)
            still_open = set(unsettled(self._backlog.settled, [head for head, _ in waiting]))
            for head, name in waiting:
                if head not in still_open or head < self._backlog.source.log.start:
                    self._queues.resume_if_settled(name)
            budget -= len(waiting)
        if not packed.waiting:
            self._unchecked_shards = 0
        elif self._unchecked_shards:
            self._host.schedule()

    @scoped()
    def purged(self) -> None:
        """Forget the queues that a purge may have emptied, and resume those that waited for a purged message."""
        self._queues.rescan(self._backlog.settled.floor)
        self.resume_waiting()

    @scoped()
    def reset(self) -> None:
        """Start over, because the settled set was replaced. Messages in flight stay with their takers."""
        self._withheld.pauses.clear()
        self._withheld.too_old = Offset(0)
        for queue in self._queues.unpacked.values():
            queue.until_ms = 0
        self._queues.scanned_to = Offset(0)
        self._queues.rescan(Offset(0))
