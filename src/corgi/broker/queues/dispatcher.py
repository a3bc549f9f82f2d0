"""The dispatcher: decides which message goes to which worker, for one consumer group in one partition.

A scan reads the key index in offset order and admits every queue that has an unsettled message. It runs ahead of the
workers, because a queue costs the same however many messages it has: later messages are looked up when their turn
comes. While the scan is behind, queues are also admitted from the end of the log.

    ready ── take ──▶ in flight ── all settled ──▶ ready again, or forgotten if it is empty
                          └── one failed: it and its successors return ──▶ waiting ── backoff over ──▶ ready

This class serves ordered queues. ``unordered`` and ``controlled`` extend it.

Invariants:
- The messages of a queue are delivered in order, and to one worker until that worker has none left in flight.
- A queue that the dispatcher does not know has no unsettled message before ``scanned_to``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from heapq import heappop, heappush
from math import inf
from typing import Protocol

from corgi.base.ids import Offset
from corgi.broker.key_index.census import unsettled
from corgi.broker.key_index.index import UNREADABLE
from corgi.broker.queues.containment import contained
from corgi.broker.queues.priorities import PriorityRounds
from corgi.broker.queues.queue_state import CAREFUL_MAX, NO_OFFSET, PARKED, SHARDS, Queue, QueueTable, Taker
from corgi.broker.queues.rounds import NEW, Rounds
from corgi.broker.queues.sources import Source
from corgi.state.settled import Settled

__all__ = ["Dispatcher", "Queue", "Taker"]

KNOWN_MAX = 16  # messages of one queue that are looked up in advance
RUN_MAX = 64  # messages of one queue that a worker receives at once
RUN_AHEAD = 8_192  # a run ends this many offsets after the average position of the queues,
RUN_AHEAD_FROM = 64  # if this many are active; otherwise they drift apart, and each needs its own read from disk
READ_MAX = 500  # messages that the reader of a queue receives at once
SKIP_MAX = 8_192  # settled messages that one lookup passes over
SETTLING_MS = 100  # between checks of a message whose settlement is being written
SCAN_STEP = 2_048  # offsets: 0.5 ms, or up to 10 ms if each belongs to a new queue
QUEUE_COST = 2_048  # an operation on a queue takes as long as sending this many bytes,
LOOKUP_COST = 4 * QUEUE_COST  # and a lookup in the index this many
STEP_QUEUES = 250  # queues that one call wakes, checks or passes over
UNPACKED_MIN = 500  # this many queues may always be objects; more only while the node has memory for them
READY_MIN = 2_000  # this many queues may always be ready; more only while the node has capacity
WAITING_MAX = 4_000_000  # the scan pauses while this many queues wait for a retry
FIRST_SCANS = 64  # with priorities, nothing is delivered until the scan has caught up or taken this many steps
_NAME_BITS, _NAME_BIAS = 64, 1 << 63  # names may be negative

assert RUN_MAX <= CAREFUL_MAX


class DispatcherHost(Protocol):
    """The surroundings of a dispatcher."""

    @property
    def crowded(self) -> bool:
        """Whether no more than READY_MIN queues should be ready."""
        ...

    @property
    def packing(self) -> bool:
        """Whether ready queues beyond UNPACKED_MIN should be packed into the table."""
        ...

    @property
    def takers(self) -> int:
        """The number of takers that take from all queues."""
        ...

    def steady_ms(self) -> int:
        """Return the time of a clock that never steps. All times in a dispatcher are of this clock."""
        ...

    def wall_ms(self) -> int:
        """Return the time to compare with the retry table."""
        ...

    def schedule(self) -> None:
        """Call ``step`` soon, and wake the takers that have something to take."""
        ...

    def fail(self, error: Exception) -> None: ...


class Dispatcher:
    """See the module.

    Attributes:
        settled: The group's settled set, as last applied.
        woken: Takers that have fewer messages in flight, or whose queue has news. The caller empties it.
        skipped: Offset ranges that hold nothing to deliver. The caller settles them and empties the list.
        settling: Messages whose settlement is being written.
        pauses: Messages that are withheld until a time.
        too_old: Messages before this offset are about to expire. Their queues wait until that is recorded, because a
            later leader might otherwise deliver them after their successors.
        read_committed: Deliver nothing at or after the last stable offset.
        spare: How many messages the latest ``take`` left for other workers in queues that they may take at once.
        rotates: Idle workers should be woken before those in ``woken``, because the limits leave too little for all.
    """

    def __init__(self, source: Source, settled: Settled, host: DispatcherHost) -> None:
        self.settled = settled
        self.woken: dict[Taker, None] = {}
        self.skipped: list[tuple[int, int]] = []
        self.settling: set[Offset] = set()
        self.pauses: dict[Offset, int] = {}
        self.too_old = Offset(0)
        self.read_committed = False
        self.spare = 0
        self.rotates = False
        self.scanned_to = Offset(max(settled.floor, source.log.start))
        self._tail_scanned_to = source.log.end - SCAN_STEP
        self._source = source
        self._host = host
        self._broken = False
        self._cost = 0
        self._position = float(self.scanned_to)  # moving average of the offsets at which turns began
        self._queues: dict[int, Queue] = {}
        self._table = QueueTable()
        self._rounds = self._new_rounds()
        self._scans_owed = FIRST_SCANS if source.priorities > 1 else 0
        self._stirred: dict[int, None] = {}  # queues that may be ready again; see ``_stir``
        self._unplaced: deque[int] = deque()  # ready queues whose next message has yet to be looked up
        self._timers: list[int] = []  # a heap of time << _NAME_BITS | name + _NAME_BIAS; entries may be stale
        self._unchecked_shards = self._shard = 0
        self._in_flight: dict[Offset, Queue] = {}
        self._claims: list[tuple[Taker, Offset]] = []  # in flight under an earlier leader, and not indexed here yet
        self._rivals: dict[int, list[tuple[Taker, Offset]]] = {}  # claims on queues that another taker has

    def fail(self, error: Exception) -> None:
        self._broken = True
        self._host.fail(error)

    def take_cost(self) -> int:
        """Return the cost of the work since the last call, in bytes of the delivery schedule's budget."""
        cost, self._cost = self._cost, 0
        return cost

    @property
    def ready_count(self) -> int:
        """The number of queues that are ready for any worker."""
        return self._rounds.count + len(self._unplaced)

    @property
    def unpacked(self) -> int:
        return len(self._queues)

    @property
    def waiting(self) -> int:
        """The number of queues without a reader that wait for a retry."""
        return self._table.waiting

    @property
    def next_ms(self) -> int | None:
        """When ``advance`` is due."""
        return self._timers[0] >> _NAME_BITS if self._timers else None

    @property
    def in_flight_count(self) -> int:
        return len(self._in_flight) + len(self._claims)

    def worker_of(self, name: int) -> str:
        """Return the name of the worker that has messages of this queue in flight, or ""."""
        queue = self._queues.get(name)
        return "" if queue is None or queue.worker is None else queue.worker.name

    def holder_of(self, offset: int) -> str:
        """Return the name of the worker that has this message in flight, or ""."""
        queue = self._in_flight.get(Offset(offset))
        return "" if queue is None else self.worker_of(queue.name)

    def taker_of(self, offset: int) -> Taker | None:
        """Return the taker that has this message in flight."""
        queue = self._in_flight.get(Offset(offset))
        return None if queue is None else queue.worker

    def in_flight(self, end: Offset) -> list[Offset]:
        """Return the offsets before ``end`` that are in flight, in order."""
        return sorted([offset for offset in {*self._in_flight, *[claim[1] for claim in self._claims]} if offset < end])

    def _new_rounds(self) -> Rounds | PriorityRounds:
        return PriorityRounds(self._source.priorities) if self._source.priorities > 1 else Rounds()

    def _is_unordered(self, name: int) -> bool:
        """Return whether the messages of this queue are leased one by one."""
        return False

    def _name_at(self, offset: int) -> int | None:
        """Return the name of the queue in which this message is leased, or None if the index has none."""
        return self._source.hash_at(offset)

    # -- finding messages ---------------------------------------------------------------------------------------------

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

    def arrived(self, name: int) -> None:
        """A queue with a reader has a new message. Readers do not wait for the scan."""
        queue = self._queues.get(name)
        if queue is not None:
            queue.more = True
            self._make_ready(queue)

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

    # -- delivering ---------------------------------------------------------------------------------------------------

    @contained(list)
    def take(self, taker: Taker, limit: int) -> list[Offset]:
        """Return the next messages for a taker, queue by queue. They are in flight from now on."""
        if self._claims or self._broken:
            if self._claims and taker.queue is not None:
                self.woken[taker] = None  # the caller holds this back while the dispatcher is blocked
            return []
        self._refresh()
        return self._take(taker, limit)

    def _take(self, taker: Taker, limit: int) -> list[Offset]:
        if taker.queue is not None:
            queue = self._queues.get(taker.queue)
            if queue is None or queue.reader is not taker:
                return []
            taken = self._turn(queue, taker, min(limit, READ_MAX), READ_MAX, inf)
            if taker in self.woken:
                self._host.schedule()
            return taken
        if self._scans_owed:
            return []
        for _ in range(min(len(self._unplaced), limit if self._source.priorities == 1 else limit + STEP_QUEUES)):
            self._place(self._unplaced.popleft())
        rounds, taken, self.spare = self._rounds, [], 0
        limit = rounds.select(limit)
        active = len(self._queues) + self._table.count - self._table.waiting
        for _ in range(min(rounds.competing, limit + STEP_QUEUES)):
            if len(taken) >= limit:
                break
            if queue := self._whose_turn(rounds.pop()):
                self._position += (queue.head - self._position) / max(active, 1)
                share = max(1, (limit - len(taken)) // (rounds.competing + len(self._unplaced) + 1))
                run_end = self._position + RUN_AHEAD if active >= RUN_AHEAD_FROM else inf
                taken += self._turn(queue, taker, share, taker.run_max, run_end)
        rounds.served(len(taken))
        if self.ready_count and not taken and limit > 0:
            self._host.schedule()
        return taken

    def _turn(self, queue: Queue, taker: Taker, limit: int, run_max: int, run_end: float) -> list[Offset]:
        """Lease up to ``limit`` messages of a queue whose turn it is, and file the queue if none is in flight."""
        return self._give(queue, taker, min(limit, run_max), run_end)

    def _whose_turn(self, name: int) -> Queue | None:
        """Take a queue out of its round, and return it if any worker may have it."""
        queue = self._load(name)
        if queue is None:
            return None
        queue.ready = False
        if queue.out:
            return None
        if queue.until_ms or queue.reader is not None:
            self._rest(queue)
            return None
        return queue

    def _place(self, name: int) -> None:
        """Look up a ready queue's next message, which determines its position in the round."""
        if queue := self._whose_turn(name):
            if not queue.known and queue.more:
                self._look_up(queue, 2 if self._packs() else KNOWN_MAX)
            self._rest(queue)

    def _give(self, queue: Queue, taker: Taker, limit: int, run_end: float = inf) -> list[Offset]:
        """Lease up to ``limit`` messages of one queue. Only the first may be at or after ``run_end``."""
        if queue.until_ms or (queue.out and not self._may_continue(queue, taker)):
            return []
        given: list[Offset] = []
        settled, oldest = self.settled, self._source.log.start
        any_failed = bool(settled.tries)
        while len(given) < limit:
            if not queue.known and queue.more:
                self._look_up(queue, max(limit - len(given), KNOWN_MAX))
            if not queue.known or (given and queue.known[0] >= run_end):
                break
            offset = queue.known.pop(0)
            if offset < oldest or settled.has(offset) or offset in self._in_flight:
                continue
            failed_before = any_failed and offset in settled.tries
            may_block = failed_before or self.pauses or self.settling or offset < self.too_old
            if may_block and (until_ms := self._blocked_until(queue, offset)):
                queue.known.insert(0, offset)
                if not given and not queue.out:
                    self._wait(queue, until_ms)
                    if offset >= self.too_old and offset not in self.settling and offset not in self.pauses:
                        queue.cleared = offset  # from here on the steady clock measures its backoff
                break
            given.append(offset)
            if queue.careful or failed_before:
                queue.careful = max(queue.careful - 1, 0)
                break  # nothing follows it, so that it is clear which message to blame if the worker dies
        self._lease(queue, taker, given)
        if not queue.out:
            self._rest(queue)
        return given

    def _blocked_until(self, queue: Queue, offset: Offset) -> int:
        """Return the time before which a message must not be delivered, or 0."""
        now_ms = self._host.steady_ms()
        if offset in self.settling or offset < self.too_old:
            return now_ms + SETTLING_MS
        if self.pauses.get(offset, 0) > now_ms:
            return self.pauses[offset]
        self.pauses.pop(offset, None)
        tried = self.settled.tries.get(offset)
        if (
            tried is not None
            and offset != queue.cleared
            and (left_ms := tried.not_before_ms - self._host.wall_ms()) > 0
        ):
            return now_ms + left_ms
        return 0

    def _may_continue(self, queue: Queue, taker: Taker) -> bool:
        """Return whether a reader may receive more while it has messages in flight."""
        last = queue.out[-1]
        return (
            queue.reader is taker
            and queue.worker is taker
            and not queue.careful
            and queue.name not in self._rivals
            and last not in self.settled.tries
            and not (queue.known and queue.known[0] < last and queue.known[0] not in self._in_flight)
        )

    def _lease(self, queue: Queue, taker: Taker, offsets: Sequence[Offset]) -> None:
        if offsets:
            queue.worker = taker
            queue.out += offsets
            queue.out.sort()
            for offset in offsets:
                taker.out[offset] = self._in_flight[offset] = queue

    # -- messages from an earlier leader ------------------------------------------------------------------------------

    @contained()
    def keep(self, taker: Taker, offsets: Iterable[Offset]) -> None:
        """Record that a worker still has these messages from an earlier leader.

        If two workers claim the same queue, one has lost it, but there is no telling which. The queue is then free only
        when both have released it. Nothing is delivered until the index can name the queue of every claim.

        A message that was purged or deleted while in flight still occupies its queue, as long as the index knows it.
        """
        self._claims += [(taker, offset) for offset in offsets if offset not in taker.out]
        self._resolve_claims()

    def _resolve_claims(self) -> None:
        claims, self._claims = self._claims, []
        for taker, offset in claims:
            if not 0 <= offset < self._source.log.end:
                continue
            if self._source.covered_to(offset) <= offset and not self._is_gone(offset):
                self._source.wanted = min(self._source.wanted, offset)
                self._claims.append((taker, offset))
            elif name := self._name_at(offset):
                queue = self._load_or_create(name)
                if queue.worker is not None and queue.worker is not taker:
                    self._rivals.setdefault(name, []).append((taker, offset))
                elif offset not in self._in_flight:
                    self._lease(queue, taker, [offset])
        if claims and not self._claims:
            self.woken.update({queue.reader: None for queue in self._queues.values() if queue.reader is not None})

    def _hand_to_rival(self, queue: Queue) -> None:
        claims = [(taker, offset) for taker, offset in self._rivals.pop(queue.name) if not self.settled.has(offset)]
        if claims:
            first = claims[0][0]
            self._lease(queue, first, sorted({offset for taker, offset in claims if taker is first}))
            if others := [claim for claim in claims if claim[0] is not first]:
                self._rivals[queue.name] = others

    # -- taking back --------------------------------------------------------------------------------------------------

    @contained()
    def done(self, offsets: Iterable[int], client: object = None) -> None:
        """Release settled messages. One that another client than ``client`` has in flight stays with that client."""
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
        claimed = {offset for _, offset in self._claims}
        free = [offset for offset in offsets if offset not in self._in_flight and offset not in claimed]
        for offset in free:
            self.pauses[offset] = max(until_ms, self.pauses.get(offset, 0))
        return free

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

    # -- changes of the settled set that no worker made ---------------------------------------------------------------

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

    # -- readers ------------------------------------------------------------------------------------------------------

    def read(self, taker: Taker) -> Taker | None:
        """Give a reader exclusive use of its queue, and return the previous reader."""
        assert taker.queue is not None, "a reader names its queue"
        queue = self._load_or_create(taker.queue)
        before, queue.reader, queue.more = queue.reader, taker, True
        self._make_ready(queue)
        return before

    @contained(bool)
    def leave(self, taker: Taker) -> bool:
        """Forget a taker. Return whether it was the reader of its queue."""
        self.woken.pop(taker, None)
        queue = self._queues.get(taker.queue or UNREADABLE)
        if queue is None or queue.reader is not taker:
            return False
        queue.reader = None
        if queue.out:
            return True
        if queue.head >= self.scanned_to and not (queue.until_ms or queue.careful or queue.ready):
            del self._queues[queue.name]  # the scan finds it again
        else:
            self._rest(queue)
        return True

    # -- the states of a queue ----------------------------------------------------------------------------------------

    def _load(self, name: int) -> Queue | None:
        self._cost += QUEUE_COST
        queue = self._queues.get(name)
        if queue is None and self._table.count and (queue := self._table.pop(name)):
            self._queues[name] = queue
        return queue

    def _load_or_create(self, name: int) -> Queue:
        queue = self._load(name)
        if queue is None:
            queue = self._queues[name] = Queue(name, self.scanned_to, more=True)
        return queue

    def _rest(self, queue: Queue) -> None:
        """File a queue that has nothing in flight. It may be packed, so the object must not be used afterwards."""
        queue.worker = None
        if queue.name in self._rivals:
            self._hand_to_rival(queue)
            if queue.out:
                return
        if queue.until_ms or (queue.ready and self._packs()):
            self._pack(queue)
        elif queue.known or queue.more:
            self._make_ready(queue)
        elif queue.reader is None and not queue.ready:
            del self._queues[queue.name]

    def _make_ready(self, queue: Queue, *, new: bool = False) -> None:
        if queue.out or queue.until_ms:
            return
        if queue.reader is not None:
            self.woken[queue.reader] = None
        elif not queue.ready:
            queue.ready = True
            if new or queue.known:
                self._rounds.add(queue.name, NEW if new else queue.known[0])
                if self._packs():
                    self._pack(queue)
            else:
                self._unplaced.append(queue.name)

    def _packs(self) -> bool:
        return len(self._queues) > UNPACKED_MIN and self._host.packing

    def _pack(self, queue: Queue) -> None:
        if queue.reader is None:
            del self._queues[queue.name]
            self._table.put(queue)

    def _wait(self, queue: Queue, until_ms: int) -> None:
        queue.until_ms = max(until_ms, 1)
        if not self._timers:
            self._host.schedule()
        heappush(self._timers, queue.until_ms << _NAME_BITS | queue.name + _NAME_BIAS)

    def _stir(self, name: int) -> None:
        """Have a queue filed again by the next ``refresh``. Filing it now could pack an object that a caller uses."""
        if not self._stirred:
            self._host.schedule()
        self._stirred[name] = None

    @contained()
    def refresh(self) -> None:
        """Bring ``ready_count`` and ``woken`` up to date."""
        if not self._broken:
            self._refresh()

    def _refresh(self) -> None:
        while self._stirred:
            stirred, self._stirred = self._stirred, {}
            for queue in map(self._load_or_create, stirred):
                if queue.until_ms == PARKED:
                    queue.until_ms = 0
                if not queue.out:
                    self._rest(queue)

    # -- time ---------------------------------------------------------------------------------------------------------

    @contained()
    def advance(self, now_ms: int) -> None:
        """Resume queues whose backoff is over."""
        for _ in range(STEP_QUEUES):
            if not self._timers or self._timers[0] >> _NAME_BITS > now_ms:
                return
            until_ms, name = divmod(heappop(self._timers), 1 << _NAME_BITS)
            if queue := self._load(name - _NAME_BIAS):
                if queue.until_ms == until_ms:
                    queue.until_ms = 0
                if not queue.out:
                    self._rest(queue)
        self._host.schedule()

    @contained()
    def step(self) -> None:
        """Continue the work that earlier calls have left."""
        if self._claims:
            self._resolve_claims()
        if self._unchecked_shards:
            self._check_shards()
        if self._timers:
            self.advance(self._host.steady_ms())

    @property
    def blocked(self) -> bool:
        """Whether nothing is delivered until the index has grown."""
        return bool(self._claims)
