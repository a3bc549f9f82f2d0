"""The lowest layer of the dispatcher: which taker has which message in flight.

Invariant: a message in flight is listed in ``_in_flight``, in its queue's ``out`` and in its taker's ``out``.
"""

from __future__ import annotations

from collections.abc import Sequence

from corgi.base.ids import Offset
from corgi.broker.queues.queue_state import Queue, Taker
from corgi.state.settled import Settled


class Leases:
    """The messages in flight of one consumer group in one partition.

    Attributes:
        settled: The group's settled set, as last applied.
        woken: Takers that have fewer messages in flight, or whose queue has news. The caller empties it.
    """

    def __init__(self, settled: Settled) -> None:
        self.settled = settled
        self.woken: dict[Taker, None] = {}
        self._in_flight: dict[Offset, Queue] = {}
        self._claims: list[tuple[Taker, Offset]] = []  # in flight under an earlier leader, in queues that are unknown
        self._rivals: dict[int, list[tuple[Taker, Offset]]] = {}  # claims on queues that another taker has

    @property
    def in_flight_count(self) -> int:
        return len(self._in_flight) + len(self._claims)

    def taker_of(self, offset: int) -> Taker | None:
        """Return the taker that has this message in flight."""
        queue = self._in_flight.get(Offset(offset))
        return None if queue is None else queue.worker

    def _lease(self, queue: Queue, taker: Taker, offsets: Sequence[Offset]) -> None:
        if offsets:
            queue.worker = taker
            queue.out += offsets
            queue.out.sort()
            for offset in offsets:
                taker.out[offset] = self._in_flight[offset] = queue

    def _release(self, queue: Queue, offset: Offset) -> None:
        del self._in_flight[offset]
        queue.out.remove(offset)
        if queue.worker is not None:
            del queue.worker.out[offset]
            self.woken[queue.worker] = None

    def _return(self, queue: Queue, offsets: Sequence[Offset]) -> None:
        """Put messages that were not handled back at the front of their queue."""
        for offset in offsets:
            self._release(queue, offset)
        queue.known = sorted({*queue.known, *[offset for offset in offsets if offset < queue.next]})
        queue.more |= offsets[-1] >= queue.next

    def _hand_to_rival(self, queue: Queue) -> None:
        claims = [(taker, offset) for taker, offset in self._rivals.pop(queue.name) if not self.settled.has(offset)]
        if claims:
            first = claims[0][0]
            self._lease(queue, first, sorted({offset for taker, offset in claims if taker is first}))
            if others := [claim for claim in claims if claim[0] is not first]:
                self._rivals[queue.name] = others
