"""Dispatch of unordered queues: the messages without a key, and the keys of a group with ``key_concurrency``.

An unordered queue takes turns like any other, and costs the same however long it is. In its turn it splits off its
next messages as *singles*: queues of one message, named ``~offset``. A single is leased, fails and waits for its retry
alone. When it is due again, it is delivered in its parent's turn, so retries get no more turns than the key has.

Invariants:
- Every unsettled message that an unordered queue has passed is a single.
- A single that is ready is listed in ``_due`` under its parent, and never in a round.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heappop, heappush

from corgi.base.ids import Offset
from corgi.broker.key_index.index import UNREADABLE
from corgi.broker.key_index.names import is_keyless
from corgi.broker.queues.dispatcher import Dispatcher
from corgi.broker.queues.queue_state import Queue, Taker
from corgi.broker.queues.ready_queues import STEP_QUEUES, DispatcherHost
from corgi.broker.queues.scanner import KNOWN_MAX
from corgi.broker.queues.sources import Source
from corgi.state.settled import Settled


class UnorderedDispatcher(Dispatcher):
    """A dispatcher that also serves unordered queues."""

    def __init__(self, source: Source, settled: Settled, host: DispatcherHost) -> None:
        super().__init__(source, settled, host)
        self._keys_unordered = self._had_unordered_keys = False
        self._due: dict[int, list[int]] = {}  # for each parent, a heap of offsets; entries may be stale

    def unordered_keys_of(self, offsets: Sequence[Offset]) -> tuple[Offset, ...]:
        """Return those of these messages in flight that have a key and are singles."""
        if not self._had_unordered_keys:
            return ()
        queues = filter(None, map(self._in_flight.get, offsets))
        return tuple([Offset(~queue.name) for queue in queues if queue.name < 0 and not is_keyless(queue.parent)])

    def _is_unordered(self, name: int) -> bool:
        return self._keys_unordered or is_keyless(name)

    def _name_at(self, offset: int) -> int | None:
        name = self._source.hash_at(offset)
        return ~offset if name and self._is_unordered(name) else name

    # -- turns --------------------------------------------------------------------------------------------------------

    def _turn(self, queue: Queue, taker: Taker, limit: int, run_max: int, run_end: float) -> list[Offset]:
        if not self._is_unordered(queue.name):
            return self._give(queue, taker, min(limit, run_max), run_end)
        if queue.until_ms or queue.out:
            return []
        due = self._due.get(queue.name, ())
        if len(due) + len(queue.known) < limit and queue.more:
            self._look_up(queue, max(limit, KNOWN_MAX))
        available = len(due) + len(queue.known)
        if not queue.more and queue.reader is None:  # leave the other workers their share of a short backlog
            limit = min(limit, -(-available // max(self._host.takers, 1)))
        given = self._give_due(queue.name, taker, limit) if due else []
        given += self._split_off(queue, taker, limit - len(given))
        self.spare = max(self.spare, available - len(given))
        self._rest(queue)
        return given

    def _give_due(self, parent: int, taker: Taker, limit: int) -> list[Offset]:
        due = self._due[parent]
        given: list[Offset] = []
        for _ in range(min(len(due), limit + STEP_QUEUES)):
            if len(given) >= limit:
                break
            if single := self._whose_turn(~heappop(due)):
                single.parent = parent
                given += self._give(single, taker, 1)
        if not due:
            del self._due[parent]
        return given

    def _split_off(self, queue: Queue, taker: Taker, limit: int) -> list[Offset]:
        offsets, queue.known = queue.known[:limit], queue.known[limit:]
        given: list[Offset] = []
        for offset in offsets:
            single = self._load(~offset)
            if single is None:
                single = self._queues[~offset] = Queue(~offset, offset + 1, more=False)
                single.known, single.parent = [offset], queue.name
                given += self._give(single, taker, 1)
            elif not single.out:  # the queue has looked this message up twice
                self._rest(single)
        return given

    # -- states -------------------------------------------------------------------------------------------------------

    def _load_or_create(self, name: int) -> Queue:
        if name > 0:
            return super()._load_or_create(name)
        single = self._load(name) or self._queues.setdefault(name, Queue(name, ~name + 1, more=False))
        single.parent = single.parent or self._source.hash_at(~name) or UNREADABLE
        return single

    def _rest(self, queue: Queue) -> None:
        if queue.name in self._due and not queue.until_ms and queue.name not in self._rivals:
            queue.worker = None
            self._make_ready(queue, new=True)
        else:
            super()._rest(queue)

    def _make_ready(self, queue: Queue, *, new: bool = False) -> None:
        if queue.name > 0:
            super()._make_ready(queue, new=new)
            return
        offset = Offset(~queue.name)
        parent = UNREADABLE if self._is_gone(offset) else queue.parent or self._source.hash_at(offset) or UNREADABLE
        if parent == UNREADABLE or not self._is_unordered(parent):  # an ordered parent finds the message itself
            del self._queues[queue.name]
        elif not queue.ready:
            queue.ready = True
            heappush(self._due.setdefault(parent, []), offset)
            self._stir(parent)
            if self._packs():
                self._pack(queue)

    def _rewind(self, queue: Queue, offset: Offset) -> None:
        if queue.name > 0:  # a rescan forgets the packed singles, which an unordered queue must find again
            super()._rewind(queue, min(offset, self.settled.floor) if self._is_unordered(queue.name) else offset)
        elif offset <= ~queue.name:
            queue.known = [Offset(~queue.name)]

    def rescan(self, offset: Offset) -> None:
        self._due = {}
        super().rescan(offset)

    def leave(self, taker: Taker) -> bool:
        if taker.queue is not None and taker.queue in self._due:
            self._stir(taker.queue)
        return super().leave(taker)
