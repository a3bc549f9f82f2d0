"""Finding unsettled messages in the key index.

A scan reads the index in offset order and admits every queue that has an unsettled message. It runs ahead of the
workers, because a queue costs the same however many messages it has: later messages are looked up when their turn
comes. While the scan is behind, queues are also admitted from the end of the log.

Callers ask for a step whenever there may be work. ``Scanner._next_step`` alone decides whether it is taken.

Invariant: a queue that the dispatcher does not know has no unsettled message before ``ReadyQueues.scanned_to``.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple, cast

from corgi.base.ids import Offset
from corgi.base.support.offset_ranges import Range
from corgi.broker.key_index.census import unsettled
from corgi.broker.key_index.index import UNREADABLE
from corgi.broker.key_index.names import KEYLESS
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.queue_state import Queue
from corgi.broker.queues.dispatch.ready_queues import QUEUE_COST, ReadyQueues
from corgi.broker.queues.dispatch.sources import Unkeyed

# Limits on memory
KNOWN_MAX = 32  # messages of one queue that are looked up in advance
READY_MIN = 2_000  # this many queues may always be ready; more only while the node has capacity
WAITING_MAX = 4_000_000  # the scan pauses while this many queues wait for a retry

# Limits on time
SCAN_STEP = 2_048  # offsets: 0.5 ms, or up to 10 ms if each belongs to a new queue
CATCH_UP_STEPS = 64  # a scan that is this close to the end of the log is worth waiting for
LOOKUP_QUEUES = 4  # one lookup in the index takes as long as this many operations on a queue


class Step(NamedTuple):
    """The scan reads from ``first`` to before ``stop``. Further steps could continue to before ``end``."""

    first: Offset
    stop: Offset
    end: Offset


class Scanner:
    """Admits queues and looks up their messages.

    Attributes:
        skipped: Offset ranges that hold nothing to deliver. The caller settles them and empties the list.
        read_committed: Deliver nothing at or after the last stable offset, as a topic with queues always does.
        examined_end: Returns the offset from which the consumer group's filter has yet to be applied.
        scans_owed: Steps to take before anything is delivered, so that a scan that starts or resumes finds the urgent
            messages of a topic with priorities. It drops to 0 when the scan catches up or pauses.
    """

    def __init__(self, backlog: Backlog, queues: ReadyQueues, host: DispatcherHost) -> None:
        self.skipped: list[Range] = []
        self.read_committed = False
        self.examined_end: Callable[[], Offset] = lambda: backlog.source.log.end
        self._backlog = backlog
        self._source = backlog.source
        self._queues = queues
        self._host = host
        self.start_over()

    def start_over(self) -> None:
        """Prepare for a scan that knows no queues."""
        self.scans_owed = CATCH_UP_STEPS if self._source.priorities > 1 else 0
        self._has_resumed = False
        self._tail_scanned_to = self._source.log.end - SCAN_STEP

    def resume(self) -> None:
        """Catch up with the messages that have arrived while there was no consumer, and so no scan."""
        if self._source.priorities > 1 and not self.scans_owed:
            self.scans_owed = CATCH_UP_STEPS
            self._has_resumed = True

    @property
    def unexamined_from(self) -> Offset:
        """The offset from which messages wait for the consumer group's filter."""
        log = self._source.log
        return self.examined_end() if log.filters else log.end

    @property
    def readable_end(self) -> Offset:
        """The offset before which messages may be delivered."""
        log = self._source.log
        if log.transactions is not None and (self.read_committed or log.settings.queues):
            return log.transactions.stable_end(log.end)
        return log.end

    # -- scanning ------------------------------------------------------------------------------------------------------

    def scan(self) -> bool:
        """Admit the queues of the next messages, if a step is due. Return whether it was."""
        step = self._next_step()
        if step is None:
            return False
        if isinstance(self._source, Unkeyed):  # there is only one queue to find
            self._note_messages([KEYLESS], [step.end - 1], complete=False)
            self._queues.scanned_to = step.end
            return True
        offsets, names = self._source.between(step.first, step.stop)
        if len(offsets) < step.stop - step.first:
            self._skip_gaps(step.first, offsets, step.stop)
        self._admit(offsets, names, complete=True)
        self._queues.scanned_to = step.stop
        self._scan_tail(step)
        return True

    def _next_step(self) -> Step | None:
        """Decide whether to scan and what, and count that against ``scans_owed``."""
        queues = self._queues
        log = self._source.log
        if queues.scanned_to >= log.end or self._is_full():
            self.scans_owed = 0
            return None
        queues.scanned_to = min(self._backlog.settled.next_open(queues.scanned_to), log.end)
        end = self._end()
        first = queues.scanned_to
        stop = Offset(min(first + SCAN_STEP, end))
        # Only a first scan waits for the index and the filter. Later, they must not hold up the queues that are ready.
        if self.scans_owed and stop >= (end if self._has_resumed else self.readable_end):
            self.scans_owed = 0
        if first >= stop:  # it waits for the index, the filter or a transaction
            return None
        self.scans_owed = max(self.scans_owed - 1, 0)
        return Step(first, stop, end)

    def _is_full(self) -> bool:
        """Return whether further queues would take too much memory."""
        if len(self._queues.timers) >= WAITING_MAX:
            return True
        return self._queues.ready_count >= READY_MIN and self._host.crowded

    def _end(self) -> Offset:
        """Move the scan past the settled and deleted prefix. Return the offset before which lookups are complete."""
        source = self._source
        log = source.log
        self._queues.scanned_to = max(self._queues.scanned_to, self._backlog.settled.floor, log.start)
        end = source.covered_to(self._queues.scanned_to)
        if end < log.end:
            source.wanted = min(source.wanted, end)
        return min(end, self.unexamined_from, self.readable_end)

    def _scan_tail(self, step: Step) -> None:
        """Admit the queues of the newest messages, if the scan is far behind them."""
        first = max(self._tail_scanned_to, step.stop + CATCH_UP_STEPS * SCAN_STEP)
        if first < step.end and not self._host.crowded:
            self._tail_scanned_to = min(first + SCAN_STEP, step.end)
            offsets, names = self._source.between(first, self._tail_scanned_to)
            self._admit(offsets, names, complete=False)

    # -- admitting queues ----------------------------------------------------------------------------------------------

    def _admit(self, offsets: list[int], names: list[int], *, complete: bool) -> None:
        """Admit the queues of these messages. ``complete``: every earlier message has been scanned.

        Short queues receive all their messages now. Long ones receive the first, and look up the others later.
        """
        still_open = unsettled(self._backlog.settled, offsets)
        if len(still_open) < len(offsets):
            name_at = dict(zip(offsets, names, strict=True))
            offsets = still_open
            names = [name_at[offset] for offset in offsets]
        lasts = dict(zip(names, offsets, strict=True))
        self._backlog.cost += QUEUE_COST * len(lasts) + _reading_cost(len(names))
        if len(names) <= LOOKUP_QUEUES * len(lasts):
            self._note_messages(names, offsets, complete=complete)
        else:
            firsts = dict(zip(reversed(names), reversed(offsets), strict=True))
            self._note_messages(lasts, [firsts[name] for name in lasts], complete=complete)
            self._note_messages(lasts, lasts.values(), complete=False)

    def _note_messages(self, names: Iterable[int], offsets: Iterable[int], *, complete: bool) -> None:
        """Add each message to its queue, which becomes ready. Unless ``complete``, it has to be looked up later."""
        queues = self._queues
        new: list[Queue] = []
        for name, offset in zip(names, cast("Iterable[Offset]", offsets), strict=True):
            queue = queues.unpacked.get(name)
            if queue is None:
                if name == UNREADABLE or (queues.packed.count and queues.packed.note_message(name, offset)):
                    continue
                queue = queues.unpacked[name] = Queue(name, queues.scanned_to, more=False)
                queue.ready = True  # it joins a round after the loop
                new.append(queue)
            elif offset < queue.next:
                continue
            if complete and not queue.more and len(queue.known) < KNOWN_MAX:
                queue.known.append(offset)
                queue.next = offset + 1  # type: ignore[assignment]
            else:
                queue.more = True
            if not (queue.ready or queue.out):
                queues.make_ready(queue, new=True)
        if self._backlog.settled.tries:
            new = [queue for queue in new if not self._wait_for_retry(queue)]
        if new:
            queues.add_new(new)

    def _wait_for_retry(self, queue: Queue) -> bool:
        """Have a new queue wait if its first message has a backoff, so that it takes no turn. Return whether it has.

        A timed lease is no backoff. Its message may be in flight as a single, whose end would not end this wait.
        """
        tried = self._backlog.settled.tries.get(queue.head)
        if tried is None or tried.holder or not queue.known or self._backlog.is_unordered(queue.name):
            return False
        left_ms = tried.not_before_ms - self._host.elapsed_ms()
        if left_ms <= 0:
            return False
        queue.ready = False
        queue.cleared = queue.head
        self._queues.wait(queue, self._host.steady_ms() + left_ms)
        self._queues.pack(queue)
        return True

    # -- looking up messages -------------------------------------------------------------------------------------------

    def look_up(self, queue: Queue, limit: int) -> None:
        """Find the next messages of a queue. It may find none although ``queue.more`` remains set."""
        self._backlog.cost += LOOKUP_QUEUES * QUEUE_COST
        settled = self._backlog.settled
        end = self._end()
        first = max(queue.next, settled.floor, self._source.log.start)
        offsets, searched_to = self._source.find(queue.name, first, end, limit)
        doubtful = bisect_left(offsets, settled.open_from())  # in a long queue, most are after everything settled
        found = unsettled(settled, offsets[:doubtful]) + offsets[doubtful:]
        if offsets and not found:  # many more may be settled, so pass over a whole step
            offsets, searched_to = self._source.find(queue.name, settled.next_open(searched_to), end, SCAN_STEP)
            found = unsettled(settled, offsets)
            if len(found) > limit:
                searched_to = Offset(found[limit])
                found = found[:limit]
        queue.known += cast("list[Offset]", found)
        queue.next = searched_to
        queue.more = searched_to < end

    # -- offsets that hold nothing to deliver --------------------------------------------------------------------------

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
        self._backlog.cost += LOOKUP_QUEUES * QUEUE_COST
        first = self._backlog.settled.next_open(max(first, self._source.log.start))
        stop = Offset(min(first + SCAN_STEP, end))
        if first < stop:
            kept = {*self._source.between(first, stop)[0], *filter(in_flight.__contains__, range(first, stop))}
            self._backlog.cost += _reading_cost(stop - first)
            self._skip_gaps(first, sorted(kept), stop)
        return stop


def _reading_cost(offsets: int) -> int:
    """Return the cost of reading this many consecutive offsets from the index."""
    return QUEUE_COST * (offsets // 32)
