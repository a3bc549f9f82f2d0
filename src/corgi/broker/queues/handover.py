"""The dispatcher's layer for messages that takers return, and for those that they hold from an earlier leader."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from corgi.base.ids import Offset
from corgi.broker.queues.containment import contained
from corgi.broker.queues.queue_state import CAREFUL_MAX, NO_OFFSET, PARKED, Taker
from corgi.broker.queues.scanner import Scanner

RUN_MAX = 64  # messages of one queue that a worker receives at once

assert RUN_MAX <= CAREFUL_MAX


class Handover(Scanner):
    """Takes back messages that are settled, failed or abandoned, and restores leases after a change of leader."""

    # -- taking back ---------------------------------------------------------------------------------------------------

    @contained()
    def done(self, offsets: Iterable[int], client: object = None) -> None:
        """Release settled messages. One that another client than ``client`` has in flight stays with that client."""
        if self._claims:
            offsets = dict.fromkeys(offsets)
            self._claims = [(one, at) for one, at in self._claims if one.client is not client or at not in offsets]
        for offset in map(Offset, offsets):
            queue = self._in_flight.get(offset)
            if queue is None:
                self.pauses.pop(offset, None)
                if self._timers and offset >= self._source.log.start and (name := self._name_at(offset)):
                    self._resume_if_settled(name)
            elif client is None or queue.worker is None or queue.worker.client is client:
                self._release(queue, offset)
                if not queue.out:
                    self._rest(queue)

    def unlocked(self, offsets: Iterable[int]) -> None:
        """Resume the queues that waited for the locks on these messages, which were settled through another node."""
        self.done([offset for offset in offsets if offset not in self._in_flight])
        self._host.schedule()

    def discard(self, offsets: Sequence[Offset]) -> None:
        """Release messages that turned out to hold nothing to deliver, and have them settled."""
        for offset in offsets:
            self._skip(offset, offset + 1)
        self.done(offsets)
        self._host.schedule()

    @contained()
    def failed(self, offset: Offset, until_ms: int, client: object = None) -> Taker | None:
        """Schedule a redelivery, not before ``until_ms``. The later messages of its queue that are in flight return.

        If the index cannot name the queue yet, those are unknown: the worker is returned, and must attach again.
        A message that another client than ``client`` has in flight stays with that client.
        """
        queue = self._in_flight.get(offset)
        if queue is None:
            taker = next((taker for taker, claimed in self._claims if claimed == offset), None)
            if taker is not None:
                self._claims.remove((taker, offset))
                self.pauses[offset] = until_ms
            return taker
        if claims := self._rivals.get(queue.name):
            claims[:] = [
                (taker, claimed) for taker, claimed in claims if taker.client is not client or claimed < offset
            ]
        if client is not None and queue.worker is not None and queue.worker.client is not client:
            return None
        self._return(queue, queue.out[queue.out.index(offset) :])
        queue.cleared = offset
        self._wait(queue, until_ms)
        if not queue.out:
            self._rest(queue)
        return None

    def begun(self, taker: Taker) -> list[Offset]:
        """A worker has died. Return the first message of each queue that it had in flight."""
        queues = {queue.name: queue for queue in taker.out.values()}.values()
        for queue in queues:
            queue.careful = RUN_MAX
        return [queue.out[0] for queue in queues]

    @contained()
    def give_back(self, taker: Taker, kept: Collection[Offset] = (), *, locked: bool = True) -> None:
        """Take back all messages of a taker except ``kept``. This does not count as an attempt.

        ``locked``: their times in the retry table are the taker's locks, which end now. Otherwise they are backoffs,
        which may have been recorded without this dispatcher hearing of the failure, and still apply.
        """
        for claims in (self._claims, *self._rivals.values()):
            claims[:] = [(one, offset) for one, offset in claims if one is not taker or offset in kept]
        for queue in {queue.name: queue for queue in taker.out.values()}.values():
            if returned := [offset for offset in queue.out if offset not in kept]:
                self._return(queue, returned)
                queue.cleared = returned[0] if locked else NO_OFFSET
                if not queue.out:
                    self._rest(queue)

    def withhold(self, offsets: Iterable[Offset], until_ms: int) -> list[Offset]:
        """Deliver these messages to nobody before ``until_ms``. Return those that were not in flight already."""
        claimed = self._held_elsewhere()
        free = [offset for offset in offsets if offset not in self._in_flight and offset not in claimed]
        for offset in free:
            self.pauses[offset] = max(until_ms, self.pauses.get(offset, 0))
        return free

    # -- messages from an earlier leader -------------------------------------------------------------------------------

    def in_flight(self, end: Offset) -> list[Offset]:
        """Return the offsets before ``end`` that are in flight, also under an earlier leader, in order."""
        return sorted([offset for offset in {*self._in_flight, *self._held_elsewhere()} if offset < end])

    def _held_elsewhere(self) -> set[Offset]:
        """Return the messages that workers have claimed, or that the log shows as locked."""
        locks = self.settled.tries.locks(self._host.wall_ms())
        return {*[offset for _, offset in self._claims], *[Offset(offset) for offset, _ in locks]}

    @property
    def blocked(self) -> bool:
        """Whether nothing is delivered, because the queue of a message in flight is unknown."""
        return bool(self._claims)

    @property
    def awaits_index(self) -> bool:
        """Whether the index has yet to name the queue of a message in flight."""
        return not all(self._is_gone(offset) for _, offset in self._claims)

    def unnamed(self, taker: Taker) -> tuple[Offset, ...]:
        """Return the messages of a taker whose queues only that taker can name, because they were deleted."""
        return tuple([offset for one, offset in self._claims if one is taker and self._is_gone(offset)])

    @contained()
    def keep(self, taker: Taker, offsets: Iterable[Offset]) -> None:
        """Record that a worker still has these messages from an earlier leader.

        If two workers claim the same queue, one has lost it, but there is no telling which. The queue is then free only
        when both have released it. Nothing is delivered until the queue of every claim is known.

        A message that was purged or deleted while in flight still occupies its queue. If the index has forgotten it,
        the claim lasts until the worker names the queue or releases the message.
        """
        claimed = {offset for one, offset in self._claims if one is taker}
        self._claims += [(taker, offset) for offset in offsets if offset not in taker.out and offset not in claimed]
        self._resolve_claims()

    @contained()
    def named(self, taker: Taker, names: Mapping[Offset, int | None]) -> None:
        """Accept a worker's word for the queues of its deleted messages. None: no message has to wait for it."""
        told = {offset: names[offset] for offset in self.unnamed(taker) if offset in names}
        self._claims = [(one, offset) for one, offset in self._claims if one is not taker or offset not in told]
        for offset, name in told.items():
            self._occupy(taker, offset, None if name is None or self._is_unordered(name) else name)

    def _occupy(self, taker: Taker, offset: Offset, name: int | None) -> None:
        if not name:
            return
        queue = self._load_or_create(name)
        if queue.worker is not None and queue.worker is not taker:
            self._rivals.setdefault(name, []).append((taker, offset))
        elif offset not in self._in_flight:
            lock = self.settled.tries.get(offset)
            if lock is not None and lock.holder and queue.until_ms != PARKED:  # it waited for this lock to expire
                queue.until_ms, queue.cleared = 0, NO_OFFSET
            self._lease(queue, taker, [offset])

    def _resolve_claims(self) -> None:
        claims, self._claims = self._claims, []
        for taker, offset in claims:
            if not 0 <= offset < self._source.log.end:
                continue
            if self._source.covered_to(offset) <= offset and not self._is_gone(offset):
                self._source.wanted = min(self._source.wanted, offset)
                self._claims.append((taker, offset))
            elif (name := self._name_at(offset)) or not self._is_gone(offset):
                self._occupy(taker, offset, name)
            elif taker.queue is None:
                self._claims.append((taker, offset))
            elif not self._is_unordered(taker.queue):
                self._occupy(taker, offset, taker.queue)
        if claims and not self._claims:
            self.woken.update({queue.reader: None for queue in self._queues.values() if queue.reader is not None})
