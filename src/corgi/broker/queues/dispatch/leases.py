"""Which taker has which message in flight.

Invariant: a message in flight is listed in ``in_flight`` and in its taker's ``out``, and unless it is in a run,
in its queue's ``out``.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from corgi.base.ids import Offset
from corgi.broker.key_index.names import is_keyless
from corgi.broker.queues.dispatch.backlog import Backlog
from corgi.broker.queues.dispatch.queue_state import Flight, Queue, Run, Taker, offset_of_single, single_name


class LeaseReport(NamedTuple):
    """A message that a taker holds from an earlier leader."""

    taker: Taker
    offset: Offset


class Leases:
    """The messages in flight of one consumer group in one partition.

    Attributes:
        woken: Takers that have fewer messages in flight, or whose queue has news. The caller empties it.
        rivals: By queue, the reports of other takers than the one that has it.
        busy: For each key, its queues and singles that are in flight. Kept only if a key can have several.
    """

    __slots__ = ("_backlog", "_counts_keys", "busy", "in_flight", "rivals", "woken")

    def __init__(self, backlog: Backlog) -> None:
        self.in_flight: dict[Offset, Flight] = {}
        self.woken: dict[Taker, None] = {}
        self.rivals: dict[int, list[LeaseReport]] = {}
        self.busy: dict[int, set[int]] = {}
        self._backlog = backlog
        self._counts_keys = backlog.source.priorities > 1

    def taker_of(self, offset: int) -> Taker | None:
        """Return the taker that has this message in flight."""
        queue = self.in_flight.get(Offset(offset))
        return None if queue is None else queue.worker

    def unordered_keys_of(self, offsets: Sequence[Offset]) -> tuple[Offset, ...]:
        """Return those of these messages in flight that have a key and are singles."""
        if not self._backlog.had_unordered_keys:
            return ()
        queues = [queue for queue in map(self.in_flight.get, offsets) if isinstance(queue, Queue)]
        return tuple([offset_of_single(one.name) for one in queues if one.single and not is_keyless(one.parent)])

    def lease(self, queue: Queue, taker: Taker, offsets: Sequence[Offset]) -> None:
        if offsets:
            if self._counts_keys or queue.single:
                self._occupy_key(queue)
            queue.worker = taker
            queue.out += offsets
            queue.out.sort()
            for offset in offsets:
                taker.out[offset] = self.in_flight[offset] = queue

    def lease_run(self, parent: int, taker: Taker, offsets: Sequence[Offset]) -> None:
        """Lease keyless messages that are not singles."""
        leased = dict.fromkeys(offsets, Run(parent, taker))
        self.in_flight.update(leased)
        taker.out.update(leased)

    def split(self, offset: Offset) -> Queue | None:
        """If this message is in flight in a run, replace it with a single, and return that."""
        run = self.in_flight.get(offset)
        if not isinstance(run, Run):
            return None
        single = self.in_flight[offset] = run.worker.out[offset] = Queue(single_name(offset), offset + 1, more=False)
        single.parent, single.worker, single.out = run.parent, run.worker, [offset]
        return single

    def hand_over(self, taker: Taker, successor: Taker) -> None:
        """Give all messages of a taker to another."""
        for flight in set(taker.out.values()):
            flight.worker = successor
        successor.out.update(taker.out)
        taker.out.clear()

    def release_all(self, offsets: Iterable[Offset], client: object) -> tuple[list[Queue], list[Offset]]:
        """Release the messages that ``client`` has in flight, or any client if it is None.

        Return the queues that have none left, and the offsets that are not in flight.
        """
        in_flight = self.in_flight
        emptied: list[Any] = []
        others: list[Offset] = []
        held: dict[Offset, Flight] = {}  # by the taker of the previous message, which probably has the next one too
        for offset in offsets:
            flight = held.pop(offset, None)
            if flight is None:
                taker = self.taker_of(offset)
                if taker is None:
                    others.append(offset)
                if taker is None or (client is not None and taker.client is not client):
                    continue
                self.woken[taker] = None
                held = taker.out
                flight = held.pop(offset)
            del in_flight[offset]
            if out := flight.out:
                out.remove(offset)
                if not out:
                    emptied.append(flight)
        return emptied, others

    def release(self, queue: Queue, offset: Offset) -> None:
        del self.in_flight[offset]
        queue.out.remove(offset)
        if queue.worker is not None:
            del queue.worker.out[offset]
            self.woken[queue.worker] = None

    def put_back(self, queue: Queue, offsets: Sequence[Offset]) -> None:
        """Put messages that were not handled back at the front of their queue."""
        for offset in offsets:
            self.release(queue, offset)
        queue.known = sorted({*queue.known, *[offset for offset in offsets if offset < queue.next]})
        queue.more |= offsets[-1] >= queue.next

    def transfer(self, queue: Queue, last: Offset, taker: Taker) -> None:
        """Give a queue's messages in flight up to ``last`` to another taker. The later ones return to the queue."""
        if later := [offset for offset in queue.out if offset > last]:
            self.put_back(queue, later)
        moved = list(queue.out)
        for offset in moved:
            self.release(queue, offset)
        self.lease(queue, taker, moved)

    def hand_to_rival(self, queue: Queue) -> None:
        """Give a queue that has become free to the first taker that still reports one of its messages."""
        settled = self._backlog.settled
        if reports := [report for report in self.rivals.pop(queue.name) if not settled.has(report.offset)]:
            first = reports[0].taker
            self.lease(queue, first, sorted({offset for taker, offset in reports if taker is first}))
            if others := [report for report in reports if report.taker is not first]:
                self.rivals[queue.name] = others

    def count_keys(self, queues: Iterable[Queue]) -> None:
        """Bring ``busy`` up to date after a change of ``key_concurrency``."""
        self._counts_keys = self._backlog.has_unordered_keys or self._backlog.source.priorities > 1
        for queue in queues if self._counts_keys else ():
            if queue.out:
                self._occupy_key(queue)

    def vacate_key(self, queue: Queue) -> int | None:
        """Record that a queue has nothing in flight. Return its key if that has gained a free slot."""
        key = self._backlog.key_of(queue)
        busy = self.busy.get(key)
        if busy is None or queue.name not in busy:
            return None
        busy.remove(queue.name)
        if not busy:
            del self.busy[key]
        return key

    def _occupy_key(self, queue: Queue) -> None:
        if not is_keyless(key := self._backlog.key_of(queue)):
            self.busy.setdefault(key, set()).add(queue.name)
