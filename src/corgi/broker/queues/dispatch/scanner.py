"""Finding unsettled messages in the key index.

A scan reads the index in offset order and admits every queue that has an unsettled message. It runs ahead of the
workers, because a queue costs the same however many messages it has: later messages are looked up when their turn
comes. While the scan is behind, queues are also admitted from the end of the log.

Invariant: a queue that the dispatcher does not know has no unsettled message before ``ReadyQueues.scanned_to``.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable
from typing import cast

from corgi.base.ids import Offset
from corgi.broker.key_index.census import unsettled
from corgi.broker.key_index.index import UNREADABLE
from corgi.broker.key_index.names import KEYLESS
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.queue_state import SHARDS, Queue
from corgi.broker.queues.dispatch.ready_queues import QUEUE_COST, STEP_QUEUES, ReadyQueues
from corgi.broker.queues.dispatch.sources import Unkeyed

KNOWN_MAX = 32  # messages of one queue that are looked up in advance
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
        examined_end: Returns the offset from which the consumer group's filter has yet to be applied.
        scans_owed: Steps to take before anything is delivered.
    """

    def __init__(self, backlog: Backlog, queues: ReadyQueues, host: DispatcherHost) -> None:
        self.skipped: list[tuple[int, int]] = []
        self.read_committed = False
        self.examined_end: Callable[[], Offset] = lambda: backlog.source.log.end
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
        if log.filters:
            end = min(end, self.examined_end())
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
        backlog = self._backlog
        still_open = unsettled(backlog.settled, offsets)
        if len(still_open) < len(offsets) == offsets[-1] - offsets[0] + 1:  # as after a filter
            offsets, names = still_open, [names[offset - offsets[0]] for offset in still_open]
        elif len(still_open) < len(offsets):
            name_at = dict(zip(offsets, names, strict=True))
            offsets, names = still_open, [name_at[offset] for offset in still_open]
        if len(names) > SINGLY_MAX and names[0] == names[-1] != UNREADABLE and names.count(names[0]) == len(names):
            backlog.cost += QUEUE_COST * (1 + len(names) // 32)  # one queue, as in a topic without keys
            self._note_messages(names[:1], offsets[:1], complete=complete)
            self._note_messages(names[:1], offsets[-1:], complete=False)
            return
        lasts = dict(zip(names, offsets, strict=True))
        backlog.cost += QUEUE_COST * (len(lasts) + len(names) // 32)
        if len(names) <= SINGLY_MAX * len(lasts) and UNREADABLE not in lasts:
            self._note_messages(names, offsets, complete=complete)
            return
        lasts.pop(UNREADABLE, None)
        firsts = dict(zip(reversed(names), reversed(offsets), strict=True))
        self._note_messages(lasts, map(firsts.__getitem__, lasts), complete=complete)
        self._note_messages(lasts, lasts.values(), complete=False)

    def _note_messages(self, names: Collection[int], offsets: Iterable[int], *, complete: bool) -> None:
        """Add each message to its queue, which becomes ready. Unless ``complete``, it has to be looked up later."""
        queues, host = self._queues, self._host
        unpacked, packed, scanned_to = queues.unpacked, queues.packed, queues.scanned_to
        known_max = KNOWN_MAX if complete else 0
        elapsed_ms, steady_ms = (host.elapsed_ms(), host.steady_ms()) if self._backlog.settled.tries else (0, 0)
        is_simple = not (elapsed_ms or host.packing)
        new: list[int] = []  # they have yet to join the next round
        found = map(unpacked.get, names)  # lazy, so that it also finds the queues that this loop creates
        for name, queue, offset in zip(names, found, cast("Iterable[Offset]", offsets), strict=True):
            if queue is None:
                if packed.count and packed.note_message(name, offset):
                    continue
                queue = unpacked[name] = Queue(name, scanned_to, more=False)
            if offset < queue.next:
                continue
            if queue.more or len(queue.known) >= known_max:
                queue.more = True
            else:
                queue.known.append(offset)
                queue.next = offset + 1  # type: ignore[assignment]
            if queue.ready or queue.out:
                continue
            if is_simple and not (queue.until_ms or queue.reader):  # ``make_ready``, inlined
                queue.ready = True
                new.append(name)
            elif wait_ms := self._backoff_left_ms(queue, offset, elapsed_ms):
                queue.cleared = offset  # it is waiting for a retry, so it does not take a turn from another queue
                queues.wait(queue, steady_ms + wait_ms)
                queues.pack(queue)
            else:
                queues.make_ready(queue, new=True)
        queues.rounds.add_new(new)

    def _backoff_left_ms(self, queue: Queue, first: Offset, elapsed_ms: int) -> int:
        """Return how long a queue must wait that has just been admitted with its ``first`` message, or 0."""
        if not elapsed_ms or queue.known != [first] or queue.until_ms or queue.cleared == first:
            return 0
        tried = None if self._backlog.is_unordered(queue.name) else self._backlog.settled.tries.get(first)
        return max(tried.not_before_ms - elapsed_ms, 0) if tried else 0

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
        doubtful = bisect_left(offsets, settled.open_from())  # in a long queue, most are after everything settled
        found = unsettled(settled, offsets[:doubtful]) + offsets[doubtful:]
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
