"""The dispatcher's layer that finds unsettled messages in the key index.

A scan reads the index in offset order and admits every queue that has an unsettled message. It runs ahead of the
workers, because a queue costs the same however many messages it has: later messages are looked up when their turn
comes. While the scan is behind, queues are also admitted from the end of the log.

Invariant: a queue that the dispatcher does not know has no unsettled message before ``scanned_to``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

from corgi.base.ids import Offset
from corgi.broker.key_index.census import unsettled
from corgi.broker.key_index.index import UNREADABLE
from corgi.broker.queues.containment import contained
from corgi.broker.queues.queue_state import NO_OFFSET, PARKED, SHARDS, Queue, QueueTable
from corgi.broker.queues.ready_queues import QUEUE_COST, STEP_QUEUES, DispatcherHost, ReadyQueues
from corgi.broker.queues.sources import Source
from corgi.state.settled import Settled

KNOWN_MAX = 16  # messages of one queue that are looked up in advance
SKIP_MAX = 8_192  # settled messages that one lookup passes over
SCAN_STEP = 2_048  # offsets: 0.5 ms, or up to 10 ms if each belongs to a new queue
LOOKUP_COST = 4 * QUEUE_COST  # of one lookup in the index
READY_MIN = 2_000  # this many queues may always be ready; more only while the node has capacity
WAITING_MAX = 4_000_000  # the scan pauses while this many queues wait for a retry
FIRST_SCANS = 64  # with priorities, nothing is delivered until the scan has caught up or taken this many steps


class Scanner(ReadyQueues):
    """Admits queues and looks up their messages, also after the settled set has changed without a worker.

    Attributes:
        skipped: Offset ranges that hold nothing to deliver. The caller settles them and empties the list.
        pauses: Messages that are withheld until a time.
        too_old: Messages before this offset are about to expire. Their queues wait until that is recorded, because a
            later leader might otherwise deliver them after their successors.
        read_committed: Deliver nothing at or after the last stable offset.
    """

    def __init__(self, source: Source, settled: Settled, host: DispatcherHost) -> None:
        super().__init__(source, settled, host)
        self.skipped: list[tuple[int, int]] = []
        self.pauses: dict[Offset, int] = {}
        self.too_old = Offset(0)
        self.read_committed = False
        self._tail_scanned_to = source.log.end - SCAN_STEP
        self._scans_owed = FIRST_SCANS if source.priorities > 1 else 0
        self._unchecked_shards = self._shard = 0

    # -- finding messages ----------------------------------------------------------------------------------------------

    def _end(self) -> Offset:
        """Return the offset before which lookups are complete."""
        source, log = self._source, self._source.log
        self.scanned_to = max(self.scanned_to, self.settled.floor, log.start)
        end = source.covered_to(self.scanned_to)
        if end < log.end:
            source.wanted = min(source.wanted, end)
        if self.read_committed and log.transactions is not None:
            return min(end, log.transactions.stable_end(log.end))
        return end

    @contained(bool)
    def scan(self) -> bool:
        """Admit the queues of the next messages, unless enough are ready. Return whether there were messages."""
        if (self.ready_count >= READY_MIN and self._host.crowded) or len(self._timers) >= WAITING_MAX or self._broken:
            self._scans_owed = 0
            return False
        if self.settled.pieces:
            self.scanned_to = min(self.settled.next_open(self.scanned_to), self._source.log.end)
        end = self._end()
        first, stop = self.scanned_to, Offset(min(self.scanned_to + SCAN_STEP, end))
        if first >= stop:
            if end >= self._source.log.end:
                self._scans_owed = 0
            return False
        self._scans_owed = max(self._scans_owed - 1, 0) if stop < self._source.log.end else 0
        offsets, names = self._source.between(first, stop)
        if len(offsets) < stop - first:
            for gap_first, gap_end in zip([first - 1, *offsets], [*offsets, stop], strict=True):
                self._skip(gap_first + 1, gap_end)
        self._admit(offsets, names, complete=True)
        self.scanned_to = stop
        tail = max(self._tail_scanned_to, stop + SCAN_STEP)
        if tail < end and not self._host.crowded:
            self._tail_scanned_to = min(tail + SCAN_STEP, end)
            self._admit(*self._source.between(tail, self._tail_scanned_to), complete=False)
        return True

    def _admit(self, offsets: list[int], names: list[int], *, complete: bool) -> None:
        """Admit the queues of these messages. ``complete``: every earlier message has been scanned."""
        still_open = unsettled(self.settled, offsets)
        if len(still_open) < len(offsets):
            name_at = dict(zip(offsets, names, strict=True))
            offsets, names = still_open, [name_at[offset] for offset in still_open]
        lasts = dict(zip(names, offsets, strict=True))
        firsts = lasts if len(lasts) == len(names) else dict(zip(reversed(names), reversed(offsets), strict=True))
        lasts.pop(UNREADABLE, None)
        self._cost += QUEUE_COST * (len(lasts) + len(names) // 32)
        tries = self.settled.tries
        wall_ms, steady_ms = (self._host.wall_ms(), self._host.steady_ms()) if tries else (0, 0)
        for name, last in lasts.items():
            queue = self._queues.get(name)
            if queue is None:
                if self._table.count and self._table.note_message(name, last):
                    continue
                queue = self._queues[name] = Queue(name, self.scanned_to, more=False)
            if last < queue.next:
                continue
            first = Offset(firsts[name])
            if complete and not queue.more and first >= queue.next and len(queue.known) < KNOWN_MAX:
                queue.known.append(first)
                queue.next = Offset(first + 1)
            queue.more |= last >= queue.next
            if queue.ready:
                continue
            tried = tries.get(first) if wall_ms and queue.known == [first] and not self._is_unordered(name) else None
            if tried and tried.not_before_ms > wall_ms and not (queue.out or queue.until_ms or queue.cleared == first):
                queue.cleared = first  # it is waiting for a retry, so it does not take a turn from another queue
                self._wait(queue, steady_ms + tried.not_before_ms - wall_ms)
                self._pack(queue)
            else:
                self._make_ready(queue, new=True)

    def _skip(self, first: int, end: int) -> None:
        if first < end and self.settled.next_open(first) < end:
            if self.skipped and self.skipped[-1][1] == first:
                first = self.skipped.pop()[0]
            self.skipped.append((first, end))
            self._host.schedule()

    def _look_up(self, queue: Queue, limit: int) -> None:
        """Find the next messages of a queue. It may find none although ``queue.more`` remains set."""
        self._cost += LOOKUP_COST
        end = self._end()
        first = max(queue.next, self.settled.floor, self._source.log.start)
        offsets, first = self._source.find(queue.name, first, end, limit)
        found = unsettled(self.settled, offsets)
        if offsets and not found:
            offsets, first = self._source.find(queue.name, self.settled.next_open(first), end, SKIP_MAX)
            found = unsettled(self.settled, offsets)
            if len(found) > limit:
                found, first = found[:limit], Offset(found[limit])
        queue.known += map(Offset, found)
        queue.next, queue.more = first, first < end

    # -- changes of the settled set that no worker made ----------------------------------------------------------------

    @contained()
    def reopen(self, offsets: Collection[int]) -> None:
        """Deliver these messages again. They were settled, or believed to be."""
        if any(self._source.covered_to(offset) < self.scanned_to for offset in offsets):
            self.rescan(Offset(min(offsets)))
            return
        for offset in offsets:
            if offset >= self._source.log.start and (name := self._name_at(offset)):
                queue = self._load_or_create(name)
                self._rewind(queue, Offset(offset))
                if not queue.out:
                    self._rest(queue)
        self._host.schedule()

    def rescan(self, offset: Offset) -> None:
        """Forget the packed queues and scan again, because any message from ``offset`` on may have been reopened."""
        self.scanned_to = max(min(self.scanned_to, offset, self.settled.floor), self._source.log.start)
        self._table, self._rounds, self._unplaced, self._timers = QueueTable(), self._new_rounds(), deque(), []
        for queue in list(self._queues.values()):
            queue.ready = False
            self._rewind(queue, offset)
            if queue.until_ms == PARKED:
                queue.until_ms = 0
            elif queue.until_ms:
                self._wait(queue, queue.until_ms)
            if not queue.out:
                self._rest(queue)
        self._host.schedule()

    @contained()
    def reset(self) -> None:
        """Start over, because the settled set was replaced. Messages in flight stay with their takers."""
        self.pauses.clear()
        for queue in self._queues.values():
            queue.until_ms = 0
        self.scanned_to = self.too_old = Offset(0)
        self.rescan(Offset(0))

    def _rewind(self, queue: Queue, offset: Offset) -> None:
        queue.known = [one for one in queue.known if one < offset]
        queue.next, queue.more = min(queue.next, offset), True

    @contained()
    def recheck(self) -> None:
        """Resume the queues that wait for a message which has been settled or deleted since."""
        self.pauses = {offset: until for offset, until in self.pauses.items() if not self._is_gone(offset)}
        if len(self._timers) > 2 * self._table.waiting + len(self._queues) + STEP_QUEUES:
            self.rescan(self.settled.floor)  # most timers are stale
        for name in [name for name, queue in self._queues.items() if queue.until_ms]:
            self._resume_if_settled(name)
        self._unchecked_shards = SHARDS
        self._check_shards()

    def _check_shards(self) -> None:
        budget = STEP_QUEUES
        while self._unchecked_shards and self._table.waiting and budget > 0:
            self._unchecked_shards -= 1
            self._shard = (self._shard + 1) % SHARDS
            waiting = self._table.waiting_in(self._shard)
            still_open = set(unsettled(self.settled, [head for head, _ in waiting]))
            for head, name in waiting:
                if head not in still_open or head < self._source.log.start:
                    self._resume_if_settled(name)
            budget -= len(waiting)
        if not self._table.waiting:
            self._unchecked_shards = 0
        elif self._unchecked_shards:
            self._host.schedule()

    def _is_gone(self, offset: Offset) -> bool:
        return offset < self._source.log.start or self.settled.has(offset)

    def _resume_if_settled(self, name: int) -> None:
        if queue := self._load(name):
            if queue.until_ms and not queue.known:  # the head is unknown: the retry table decides after a lookup
                queue.until_ms, queue.cleared = 0, NO_OFFSET
            elif queue.known and self._is_gone(queue.known[0]):
                queue.until_ms = 0
            if not queue.out:
                self._rest(queue)
