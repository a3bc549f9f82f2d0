"""Finding unsettled messages in the key index.

A scan reads the index in offset order and admits every queue that has an unsettled message. It runs ahead of the
workers, because a queue costs the same however many messages it has: later messages are looked up when their turn
comes. While the scan is behind, queues are also admitted from the end of the log.

Invariant: a queue that the dispatcher does not know has no unsettled message before ``ReadyQueues.scanned_to``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import cast

from corgi.base.ids import Offset
from corgi.broker.key_index.census import unsettled
from corgi.broker.key_index.index import UNREADABLE
from corgi.broker.key_index.names import KEYLESS
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.queue_state import SHARDS, Queue
from corgi.broker.queues.dispatch.ready_queues import QUEUE_COST, STEP_QUEUES, ReadyQueues
from corgi.broker.queues.dispatch.sources import Unkeyed

KNOWN_MAX = 16  # messages of one queue that are looked up in advance
SKIP_MAX = 8_192  # settled messages that one lookup passes over
SCAN_STEP = 2_048  # offsets: 0.5 ms, or up to 10 ms if each belongs to a new queue
SINGLY_MAX = 4  # with this few messages per queue in a step, admitting each is cheaper than a later lookup
BEHIND_STEPS = 16  # a scan that is closer to the end of the log gets there soon; admitting from there costs lookups
LOOKUP_COST = 4 * QUEUE_COST  # of one lookup in the index
READY_MIN = 2_000  # this many queues may always be ready; more only while the node has capacity
WAITING_MAX = 4_000_000  # the scan pauses while this many queues wait for a retry
FIRST_SCANS = 64  # with priorities, nothing is delivered until the scan has caught up or taken this many steps


class Scanner:
    """Admits queues and looks up their messages, also after the settled set has changed without a worker.

    Attributes:
        skipped: Offset ranges that hold nothing to deliver. The caller settles them and empties the list.
        read_committed: Deliver nothing at or after the last stable offset, as a topic with queues always does.
        scans_owed: Steps to take before anything is delivered.
    """

    def __init__(self, backlog: Backlog, queues: ReadyQueues, host: DispatcherHost) -> None:
        self.skipped: list[tuple[int, int]] = []
        self.read_committed = False
        self.scans_owed = FIRST_SCANS if backlog.source.priorities > 1 else 0
        self._backlog = backlog
        self._source = backlog.source
        self._queues = queues
        self._host = host
        self._tail_scanned_to = backlog.source.log.end - SCAN_STEP
        self._unchecked_shards = self._shard = 0

    # -- finding messages ----------------------------------------------------------------------------------------------

    @property
    def readable_end(self) -> Offset:
        """The offset before which messages may be delivered."""
        log = self._source.log
        if log.transactions is not None and (self.read_committed or log.settings.queues):
            return log.transactions.stable_end(log.end)
        return log.end

    def _end(self) -> Offset:
        """Return the offset before which lookups are complete."""
        source, log, queues = self._source, self._source.log, self._queues
        queues.scanned_to = max(queues.scanned_to, self._backlog.settled.floor, log.start)
        end = source.covered_to(queues.scanned_to)
        if end < log.end:
            source.wanted = min(source.wanted, end)
        return end if log.transactions is None else min(end, self.readable_end)

    def scan(self) -> bool:
        """Admit the queues of the next messages, unless enough are ready. Return whether there were messages."""
        queues, settled, log = self._queues, self._backlog.settled, self._source.log
        if (queues.ready_count >= READY_MIN and self._host.crowded) or len(queues.timers) >= WAITING_MAX:
            self.scans_owed = 0
            return False
        if settled.pieces:
            queues.scanned_to = min(settled.next_open(queues.scanned_to), log.end)
        end = self._end()
        first, stop = queues.scanned_to, Offset(min(queues.scanned_to + SCAN_STEP, end))
        if first >= stop:
            if self.scans_owed and end >= self.readable_end:
                self.scans_owed = 0
            return False
        self.scans_owed = max(self.scans_owed - 1, 0) if stop < log.end else 0
        if isinstance(self._source, Unkeyed):  # there is only one queue to find
            queue = queues.load_or_create(KEYLESS)
            queue.more = True
            queues.make_ready(queue, new=True)
            queues.scanned_to = end
            return True
        offsets, names = self._source.between(first, stop)
        if len(offsets) < stop - first:
            self._skip_gaps(first, offsets, stop)
        self._admit(offsets, names, complete=True)
        queues.scanned_to = stop
        tail = max(self._tail_scanned_to, stop + BEHIND_STEPS * SCAN_STEP)
        if tail < end and not self._host.crowded:
            self._tail_scanned_to = min(tail + SCAN_STEP, end)
            self._admit(*self._source.between(tail, self._tail_scanned_to), complete=False)
        return True

    def _admit(self, offsets: list[int], names: list[int], *, complete: bool) -> None:
        """Admit the queues of these messages. ``complete``: every earlier message has been scanned."""
        backlog, queues = self._backlog, self._queues
        still_open = unsettled(backlog.settled, offsets)
        if len(still_open) < len(offsets):
            name_at = dict(zip(offsets, names, strict=True))
            offsets, names = still_open, [name_at[offset] for offset in still_open]
        lasts = dict(zip(names, offsets, strict=True))
        backlog.cost += QUEUE_COST * (len(lasts) + len(names) // 32)
        if len(names) <= SINGLY_MAX * len(lasts):
            spans = zip(names, offsets, offsets, strict=True)
        else:
            firsts = dict(zip(reversed(names), reversed(offsets), strict=True))
            spans = zip(lasts, map(firsts.__getitem__, lasts), lasts.values(), strict=True)
        tries = backlog.settled.tries
        elapsed_ms, steady_ms = (self._host.elapsed_ms(), self._host.steady_ms()) if tries else (0, 0)
        for name, first, last in cast("Iterable[tuple[int, Offset, Offset]]", spans):
            queue = queues.unpacked.get(name)
            if queue is None:
                if name == UNREADABLE or (queues.packed.count and queues.packed.note_message(name, last)):
                    continue
                queue = queues.unpacked[name] = Queue(name, queues.scanned_to, more=False)
            if last < queue.next or name == UNREADABLE:
                continue
            if complete and not queue.more and first >= queue.next and len(queue.known) < KNOWN_MAX:
                queue.known.append(first)
                queue.next = Offset(first + 1)
            queue.more |= last >= queue.next
            if queue.ready:
                continue
            tried = (
                tries.get(first) if elapsed_ms and queue.known == [first] and not backlog.is_unordered(name) else None
            )
            if (
                tried
                and tried.not_before_ms > elapsed_ms
                and not (queue.out or queue.until_ms or queue.cleared == first)
            ):
                queue.cleared = first  # it is waiting for a retry, so it does not take a turn from another queue
                queues.wait(queue, steady_ms + tried.not_before_ms - elapsed_ms)
                queues.pack(queue)
            else:
                queues.make_ready(queue, new=True)

    def skip(self, first: int, end: int) -> None:
        """Have these offsets settled, because they hold nothing to deliver."""
        if first < end and self._backlog.settled.next_open(first) < end:
            if self.skipped and self.skipped[-1][1] == first:
                first = self.skipped.pop()[0]
            self.skipped.append((first, end))
            self._host.schedule()

    def _skip_gaps(self, first: int, offsets: list[int], end: int) -> None:
        for before, after in zip([first - 1, *offsets], [*offsets, end], strict=True):
            self.skip(before + 1, after)

    def skip_removed(self, first: Offset, end: Offset, in_flight: Collection[int]) -> Offset:
        """Skip what the index no longer has, in one step of a range that it covers. Return where to continue."""
        self._backlog.cost += LOOKUP_COST
        first = self._backlog.settled.next_open(max(first, self._source.log.start))
        stop = Offset(min(first + SCAN_STEP, end))
        if first < stop:
            kept = {*self._source.between(first, stop)[0], *filter(in_flight.__contains__, range(first, stop))}
            self._backlog.cost += QUEUE_COST * ((stop - first) // 32)
            self._skip_gaps(first, sorted(kept), stop)
        return stop

    def look_up(self, queue: Queue, limit: int) -> None:
        """Find the next messages of a queue. It may find none although ``queue.more`` remains set."""
        self._backlog.cost += LOOKUP_COST
        settled, end = self._backlog.settled, self._end()
        first = max(queue.next, settled.floor, self._source.log.start)
        offsets, first = self._source.find(queue.name, first, end, limit)
        found = unsettled(settled, offsets)
        if offsets and not found:
            offsets, first = self._source.find(queue.name, settled.next_open(first), end, SKIP_MAX)
            found = unsettled(settled, offsets)
            if len(found) > limit:
                found, first = found[:limit], Offset(found[limit])
        queue.known += cast("list[Offset]", found)
        queue.next, queue.more = first, first < end

    # -- changes of the settled set that no worker made ----------------------------------------------------------------

    def reopen(self, offsets: Collection[int]) -> None:
        """Deliver these messages again. They were settled, or believed to be."""
        queues = self._queues
        if any(self._source.covered_to(offset) < queues.scanned_to for offset in offsets):
            queues.rescan(Offset(min(offsets)))
            return
        for offset in offsets:
            if offset >= self._source.log.start and (name := self._backlog.name_at(offset)):
                queue = queues.load_or_create(name)
                queues.rewind(queue, Offset(offset))
                queues.rest(queue)
        self._host.schedule()

    def recheck(self) -> None:
        """Resume the queues that wait for a message which has been settled or deleted since."""
        queues = self._queues
        if len(queues.timers) > 2 * queues.packed.waiting + len(queues.unpacked) + STEP_QUEUES:
            queues.rescan(self._backlog.settled.floor)  # most timers are stale
        for name in [name for name, queue in queues.unpacked.items() if queue.until_ms]:
            queues.resume_if_settled(name)
        self._unchecked_shards = SHARDS
        self.check_shards()

    def check_shards(self) -> None:
        """Continue a ``recheck`` with the next packed queues."""
        budget, packed = STEP_QUEUES, self._queues.packed
        while self._unchecked_shards and packed.waiting and budget > 0:
            self._unchecked_shards -= 1
            self._shard = (self._shard + 1) % SHARDS
            waiting = packed.waiting_in(self._shard)
            still_open = set(unsettled(self._backlog.settled, [head for head, _ in waiting]))
            for head, name in waiting:
                if head not in still_open or head < self._source.log.start:
                    self._queues.resume_if_settled(name)
            budget -= len(waiting)
        if not packed.waiting:
            self._unchecked_shards = 0
        elif self._unchecked_shards:
            self._host.schedule()
