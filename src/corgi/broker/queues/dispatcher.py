"""The dispatcher: decides which message goes to which worker, for one consumer group in one partition.

It is built in layers. Each is a subclass of the one before, so a call between them costs no indirection:

    leases         which taker has which message in flight
    ready_queues   the state of each queue, and the order of turns
    scanner        finding unsettled messages in the key index
    handover       messages that takers return, or hold from an earlier leader
    dispatcher     delivery from ordered queues, to workers and to readers of one queue
    unordered      messages without a key, and ``key_concurrency``
    controlled     pauses, concurrency limits and rate limits

Invariant: the messages of a queue are delivered in order, and to one worker until that worker has none left in flight.
"""

from __future__ import annotations

from math import inf

from corgi.base.ids import Offset
from corgi.broker.key_index.index import UNREADABLE
from corgi.broker.queues.containment import contained
from corgi.broker.queues.handover import Handover
from corgi.broker.queues.queue_state import Queue, Taker
from corgi.broker.queues.ready_queues import STEP_QUEUES, DispatcherHost
from corgi.broker.queues.scanner import KNOWN_MAX
from corgi.broker.queues.sources import Source
from corgi.state.settled import Settled

RUN_AHEAD = 8_192  # a run ends this many offsets after the average position of the queues,
RUN_AHEAD_FROM = 64  # if this many are active; otherwise they drift apart, and each needs its own read from disk
READ_MAX = 500  # messages that the reader of a queue receives at once
SETTLING_MS = 100  # between checks of a message whose settlement is being written


class Dispatcher(Handover):
    """Leases the next messages of the queues whose turn it is.

    Attributes:
        settling: Messages whose settlement is being written.
        spare: How many messages the latest ``take`` left for other workers in queues that they may take at once.
        rotates: Idle workers should be woken before those in ``woken``, because the limits leave too little for all.
    """

    def __init__(self, source: Source, settled: Settled, host: DispatcherHost) -> None:
        super().__init__(source, settled, host)
        self.settling: set[Offset] = set()
        self.spare = 0
        self.rotates = False
        self._position = float(self.scanned_to)  # moving average of the offsets at which turns began

    @contained()
    def step(self) -> None:
        """Continue the work that earlier calls have left."""
        if self._claims:
            self._resolve_claims()
        if self._unchecked_shards:
            self._check_shards()
        if self._timers:
            self.advance(self._host.steady_ms())

    # -- delivering ----------------------------------------------------------------------------------------------------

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

    # -- readers -------------------------------------------------------------------------------------------------------

    def read(self, taker: Taker) -> Taker | None:
        """Give a reader exclusive use of its queue, and return the previous reader."""
        assert taker.queue is not None, "a reader names its queue"
        queue = self._load_or_create(taker.queue)
        before, queue.reader, queue.more = queue.reader, taker, True
        self._make_ready(queue)
        return before

    def arrived(self, name: int) -> None:
        """A queue with a reader has a new message. Readers do not wait for the scan."""
        queue = self._queues.get(name)
        if queue is not None:
            queue.more = True
            self._make_ready(queue)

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
