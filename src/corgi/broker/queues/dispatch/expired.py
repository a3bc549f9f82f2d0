"""Messages that were past their expiry time when they were read for delivery."""

from collections.abc import Sequence

from corgi.base.ids import Offset
from corgi.broker.queues.dispatch.backlog import Backlog
from corgi.broker.queues.dispatch.leases import Leases
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.broker.queues.dispatch.rechecks import Rechecks
from corgi.broker.queues.dispatch.returns import Returns
from corgi.broker.queues.dispatch.throttle import Throttle
from corgi.broker.queues.dispatch.withheld import Withheld


class Expired:
    """``offsets`` has the expired messages. The caller settles them, and then calls ``recorded``."""

    __slots__ = ("_backlog", "_leases", "_queues", "_rechecks", "_returns", "_throttle", "_withheld", "offsets")

    def __init__(
        self,
        backlog: Backlog,
        leases: Leases,
        queues: ReadyQueues,
        withheld: Withheld,
        throttle: Throttle,
        returns: Returns,
        rechecks: Rechecks,
    ) -> None:
        self.offsets: list[Offset] = []
        self._backlog = backlog
        self._leases = leases
        self._queues = queues
        self._withheld = withheld
        self._throttle = throttle
        self._returns = returns
        self._rechecks = rechecks

    def add(self, offsets: Sequence[Offset]) -> None:
        """Withdraw messages that were taken but not sent. Their successors in flight return to their queues."""
        new = [offset for offset in offsets if offset not in self._withheld.settling]
        self.offsets += new
        self._withheld.begin_settling(new)
        for offset in offsets:
            if (queue := self._queues.in_flight(offset)) is not None:
                withdrawn = queue.out[queue.out.index(offset) :]
                self._throttle.refund(withdrawn)
                if queue.single:
                    self._leases.release(queue, offset)
                else:
                    self._leases.put_back(queue, withdrawn)
                self._queues.rest(queue)

    def recorded(self, count: int) -> None:
        """Release the first ``count`` of ``offsets``. Those whose settlement has failed are delivered again."""
        offsets = self.offsets[:count]
        self.offsets = self.offsets[count:]
        self._withheld.end_settling(offsets)
        self._returns.done([offset for offset in offsets if offset not in self._leases.in_flight])
        if reopened := [offset for offset in offsets if not self._backlog.is_gone(offset)]:
            self._rechecks.reopen(reopened)
