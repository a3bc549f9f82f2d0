"""Queries about the messages in flight, under this leader or an earlier one. They change nothing."""

from collections.abc import Sequence

from corgi.base.ids import Offset
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.handover import Handover
from corgi.broker.queues.dispatch.leases import Leases
from corgi.broker.queues.dispatch.queue_state import Queue, is_single
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues


class InFlight:
    """The messages in flight. ``leased`` is a live view of those that have a taker."""

    __slots__ = ("_backlog", "_handover", "_host", "_leases", "_queues", "leased", "taker_of", "unordered_keys_of")

    def __init__(
        self, backlog: Backlog, leases: Leases, queues: ReadyQueues, handover: Handover, host: DispatcherHost
    ) -> None:
        self.leased = leases.in_flight.keys()
        self.taker_of = leases.taker_of
        self.unordered_keys_of = leases.unordered_keys_of
        self._backlog = backlog
        self._leases = leases
        self._queues = queues
        self._handover = handover
        self._host = host

    @property
    def count(self) -> int:
        """The number of messages that are leased or reported."""
        return len(self.leased) + len(self._handover.reports)

    def before(self, end: Offset) -> list[Offset]:
        """Return the offsets before ``end`` that are in flight, also under an earlier leader, in order."""
        return sorted([offset for offset in {*self.leased, *self.held_elsewhere()} if offset < end])

    def held_elsewhere(self) -> set[Offset]:
        """Return the messages that workers have reported, or that the log shows as locked."""
        locks = self._backlog.settled.tries.locks(self._host.elapsed_ms())
        return {*[report.offset for report in self._handover.reports], *[Offset(offset) for offset, _ in locks]}

    def in_queue_with(self, offset: Offset) -> Sequence[Offset]:
        """Return the messages that are in flight in the same queue as this one, which is in flight, in order."""
        queue = self._leases.in_flight[offset]
        return tuple(queue.out) if isinstance(queue, Queue) else (offset,)

    def first_of(self, name: int) -> Offset | None:
        """Return the first message that is in flight in a queue, if any is."""
        queue = self._queues.unpacked.get(name)
        return queue.out[0] if queue is not None and queue.out else None

    def is_unordered(self, offset: Offset) -> bool:
        """Return whether a message is leased on its own, without regard to others of its key."""
        queue = self._leases.in_flight.get(offset)
        if queue is None:
            return is_single(self._backlog.name_at(offset) or 0)
        return not isinstance(queue, Queue) or queue.single
