"""The state of each queue: ready, in flight, waiting for a time, or parked until an event.

    ready ── take ──▶ in flight ── all settled ──▶ ready again, or forgotten if it is empty
                          └── one failed: it and its successors return ──▶ waiting ── backoff over ──▶ ready

A queue that is ready or waiting may be packed into a table to save memory; see ``queue_state``.

Invariant: a single that is ready is listed in ``due`` under its parent, and never in a round.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from heapq import heappop, heappush

from corgi.base.ids import Offset
from corgi.broker.key_index.index import UNREADABLE
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.leases import Leases
from corgi.broker.queues.dispatch.priorities import PriorityRounds
from corgi.broker.queues.dispatch.queue_state import (
    NO_OFFSET,
    PARKED,
    Queue,
    QueueTable,
    Run,
    Taker,
    is_single,
    offset_of_single,
    single_name,
)
from corgi.broker.queues.dispatch.rounds import NEW, DueSingles, Rounds

QUEUE_COST = 2_048  # an operation on a queue takes as long as sending this many bytes
STEP_QUEUES = 250  # queues that one call wakes, checks or passes over
UNPACKED_MIN = 500  # this many queues may always be objects; more only while the node has memory for them
_NAME_BITS, _NAME_BIAS = 64, 1 << 63  # names may be negative


class ReadyQueues:
    """The queues that have unsettled messages or a reader.

    Attributes:
        scanned_to: A queue that is not known here has no unsettled message before this offset.
        unpacked: The queues that are objects, by name.
        packed: The others.
        rounds: The ready queues, in the order of their turns.
        unplaced: Ready queues whose next message has yet to be looked up.
        due: For each unordered queue, its singles that are ready. Entries may be stale.
        new_first: The unordered queues whose last turn has favoured their singles, while new messages waited.
        timers: A heap of the waiting queues, as time << _NAME_BITS | name + _NAME_BIAS. Entries may be stale.
    """

    def __init__(self, backlog: Backlog, leases: Leases, host: DispatcherHost) -> None:
        self._backlog = backlog
        self._leases = leases
        self._host = host
        self.scanned_to = Offset(max(backlog.settled.floor, backlog.source.log.start))
        self.unpacked: dict[int, Queue] = {}
        self._stirred: dict[int, None] = {}  # queues that may be ready again; see ``_stir``
        self._parked: dict[int, dict[int, None]] = {}  # for each key, its queues that wait for a slot or a resume
        self._lines: list[Queue] = []  # they are unordered, but still have messages in flight that left in order
        self._forget_packed()

    def _forget_packed(self) -> None:
        priorities = self._backlog.source.priorities
        self.packed = QueueTable()
        self.rounds = PriorityRounds(priorities) if priorities > 1 else Rounds()
        self.unplaced: deque[int] = deque()
        self.due: defaultdict[int, DueSingles] = defaultdict(DueSingles)
        self.new_first: set[int] = set()
        self.timers: list[int] = []

    @property
    def ready_count(self) -> int:
        """The number of queues that are ready for any worker."""
        return self.rounds.count + len(self.unplaced)

    @property
    def next_ms(self) -> int | None:
        """When ``advance`` is due."""
        return self.timers[0] >> _NAME_BITS if self.timers else None

    def in_flight(self, offset: Offset) -> Queue | None:
        """Return the queue of a message in flight. If the message is in a run, it becomes a single."""
        flight = self._leases.in_flight.get(offset)
        return self.load(single_name(offset)) if isinstance(flight, Run) else flight

    # -- transitions ---------------------------------------------------------------------------------------------------

    def load(self, name: int) -> Queue | None:
        self._backlog.cost += QUEUE_COST
        queue = self.unpacked.get(name)
        if queue is None:
            if is_single(name):
                queue = self._leases.split(offset_of_single(name))
            if queue is None and self.packed.count:
                queue = self.packed.pop(name)
            if queue is not None:
                self.unpacked[name] = queue
        return queue

    def load_or_create(self, name: int) -> Queue:
        queue = self.load(name)
        if queue is None:
            first = offset_of_single(name) + 1 if is_single(name) else self.scanned_to
            queue = self.unpacked[name] = Queue(name, first, more=not is_single(name))
        if queue.single:
            queue.parent = queue.parent or self._backlog.source.hash_at(offset_of_single(name)) or UNREADABLE
        return queue

    def whose_turn(self, name: int) -> Queue | None:
        """Take a queue out of its round, and return it if any worker may have it."""
        queue = self.load(name)
        if queue is None:
            return None
        queue.ready = False
        if queue.out:
            return None
        if queue.until_ms or queue.reader is not None:
            self.rest(queue)
            return None
        return queue

    def rest(self, queue: Queue) -> None:
        """File a queue unless it has messages in flight. It may be packed, so do not use the object afterwards."""
        if queue.out:
            return
        leases = self._leases
        if leases.busy and (key := leases.vacate_key(queue)) is not None:
            self.unpark(key)
        queue.worker = None
        if queue.name in leases.rivals:
            leases.hand_to_rival(queue)
            if queue.out:
                return
        elif queue.name in self.due and not queue.until_ms:
            self.make_ready(queue, new=True)
            return
        is_in_pool = queue.ready and queue.reader is None  # a reader must be woken, even if a round lists its queue
        if queue.until_ms or (is_in_pool and self.packs()):
            self.pack(queue)
        elif queue.known or queue.more:
            self.make_ready(queue)
        elif queue.reader is None and not queue.ready:
            del self.unpacked[queue.name]

    def rest_all(self, queues: Iterable[Queue]) -> None:
        """Call ``rest`` for each of these queues, which have nothing in flight. The two usual cases are inlined."""
        simple = not (self._leases.busy or self._leases.rivals or self.due or self.packs())
        ready: list[Queue] = []  # they have yet to join the next round
        for queue in queues:
            if simple and not (queue.until_ms or queue.ready or queue.reader):
                if queue.known and not queue.single:
                    queue.worker, queue.ready = None, True
                    ready.append(queue)
                    continue
                if not (queue.known or queue.more):
                    del self.unpacked[queue.name]
                    continue
            if ready:
                self.rounds.add_all(ready)
                ready = []
            self.rest(queue)
            simple = simple and not self.due
        if ready:
            self.rounds.add_all(ready)

    def make_ready(self, queue: Queue, *, new: bool = False) -> None:
        if queue.single:
            self._make_due(queue)
        elif queue.out or queue.until_ms:
            return
        elif queue.reader is not None:
            self._leases.woken[queue.reader] = None
        elif not queue.ready:
            queue.ready = True
            if new or queue.known:
                self.rounds.add(queue.name, NEW if new else queue.known[0])
                if self.packs():
                    self.pack(queue)
            else:
                self.unplaced.append(queue.name)

    def add_new(self, queues: Sequence[Queue]) -> None:
        """Add queues that the scan has just created, and marked as ready, to the next round."""
        self.rounds.add_new([queue.name for queue in queues])
        for queue in reversed(queues):
            if not self.packs():
                break
            self.pack(queue)

    def _make_due(self, single: Queue) -> None:
        """Have a single delivered in its parent's turn, so that retries get no more turns than their key has."""
        backlog, offset = self._backlog, offset_of_single(single.name)
        parent = UNREADABLE if backlog.is_gone(offset) else single.parent or backlog.source.hash_at(offset)
        if not parent or not backlog.is_unordered(parent):  # an ordered parent finds the message itself
            del self.unpacked[single.name]
        elif not single.ready:
            single.ready = True
            self.due[parent].add(offset)
            self._stir(parent)
            if self.packs():
                self.pack(single)

    def packs(self) -> bool:
        return len(self.unpacked) > UNPACKED_MIN and self._host.packing

    def pack(self, queue: Queue) -> None:
        if queue.reader is None and queue.packable:
            del self.unpacked[queue.name]
            self.packed.put(queue)

    def wait(self, queue: Queue, until_ms: int) -> None:
        queue.until_ms = max(until_ms, 1)
        if not self.timers:
            self._host.schedule()
        heappush(self.timers, queue.until_ms << _NAME_BITS | queue.name + _NAME_BIAS)

    def advance(self, now_ms: int) -> None:
        """Resume queues whose backoff is over."""
        for _ in range(STEP_QUEUES):
            if not self.timers or self.timers[0] >> _NAME_BITS > now_ms:
                return
            until_ms, name = divmod(heappop(self.timers), 1 << _NAME_BITS)
            if queue := self.load(name - _NAME_BIAS):
                if queue.until_ms == until_ms:
                    queue.until_ms = 0
                self.rest(queue)
        self._host.schedule()

    def resume_if_settled(self, name: int) -> None:
        """Resume a queue if the message that it waits for has been settled or deleted."""
        if queue := self.load(name):
            if queue.until_ms and not queue.known:  # the head is unknown: the retry table decides after a lookup
                queue.until_ms, queue.cleared = 0, NO_OFFSET
            elif queue.known and self._backlog.is_gone(queue.known[0]):
                queue.until_ms = 0
            self.rest(queue)

    def end_wait(self, name: int) -> None:
        """Resume a queue that waits for a time. The retry table then decides whether its next message must wait."""
        if queue := self.load(name):
            if 0 < queue.until_ms < PARKED:
                queue.until_ms, queue.cleared = 0, NO_OFFSET
            self.rest(queue)

    # -- parking -------------------------------------------------------------------------------------------------------

    def park(self, queue: Queue, key: int) -> None:
        """Have a queue wait until ``unpark`` is called for its key."""
        queue.until_ms = PARKED
        self._parked.setdefault(key, {})[queue.name] = None
        self.rest(queue)

    def unpark(self, key: int) -> None:
        for name in self._parked.pop(key, ()):
            self._stir(name)

    def _stir(self, name: int) -> None:
        """Have a queue filed again by the next ``refresh``. Filing it now could pack an object that a caller uses."""
        if not self._stirred:
            self._host.schedule()
        self._stirred[name] = None

    def refresh(self) -> None:
        """Bring ``ready_count`` up to date."""
        if self._lines:
            self._dissolve_lines()
        while self._stirred:
            stirred, self._stirred = self._stirred, {}
            for queue in map(self.load_or_create, stirred):
                if queue.until_ms == PARKED:
                    queue.until_ms = 0
                self.rest(queue)

    # -- starting over -------------------------------------------------------------------------------------------------

    def rewind(self, queue: Queue, offset: Offset) -> None:
        """Have a queue look up its messages from ``offset`` on again."""
        if queue.single:
            if offset <= offset_of_single(queue.name):
                queue.known = [offset_of_single(queue.name)]
            return
        if self._backlog.is_unordered(queue.name):  # a rescan forgets its packed singles
            offset = min(offset, self._backlog.settled.floor)
        queue.known = [one for one in queue.known if one < offset]
        queue.next, queue.more = min(queue.next, offset), True

    def rescan(self, offset: Offset) -> None:
        """Forget the packed queues and scan again, because any message from ``offset`` on may have been reopened."""
        self.scanned_to = max(min(self.scanned_to, offset, self._backlog.settled.floor), self._backlog.source.log.start)
        self._forget_packed()
        for in_flight in list(self._leases.in_flight):
            self.in_flight(in_flight)  # the messages of runs are rewound as singles
        for queue in list(self.unpacked.values()):
            queue.ready = False
            self.rewind(queue, offset)
            if queue.until_ms == PARKED:
                queue.until_ms = 0
            elif queue.until_ms:
                self.wait(queue, queue.until_ms)
            self.rest(queue)
        self._host.schedule()

    def forget(self) -> None:
        """Drop the queues that a scan finds again, and start that scan. Nothing may be in flight."""
        self.unpacked = {name: queue for name, queue in self.unpacked.items() if self._is_released_early(queue)}
        self._parked = {}
        self.rescan(self._backlog.settled.floor)

    def _is_released_early(self, queue: Queue) -> bool:
        """Return whether a queue is ready, although the retry table still has the time of an ended lock."""
        if queue.until_ms or queue.cleared < queue.head:
            return False
        tried = self._backlog.settled.tries.get(queue.cleared)
        return tried is not None and tried.not_before_ms > self._host.elapsed_ms()

    def review(self) -> None:
        """End every wait and scan again. A message that waits for a retry waits again, by the retry table."""
        for queue in self.unpacked.values():
            queue.until_ms, queue.cleared = 0, NO_OFFSET
        self._parked = {}
        self.rescan(self._backlog.settled.floor)
        self._lines = []
        if self._backlog.has_unordered_keys:
            lines = [queue for queue in self.unpacked.values() if queue.out and not queue.single]
            self._lines = [queue for queue in lines if self._backlog.is_unordered(queue.name)]

    def _dissolve_lines(self) -> None:
        """Make the last message in flight of each line a single, so that its queue can take turns beside it.

        A longer line stays, because its taker expects the failure of one message to return the later ones.
        """
        for queue in self._lines:
            if len(queue.out) == 1 and queue.worker is not None and queue.name not in self._leases.rivals:
                [offset] = queue.out
                self._leases.release(queue, offset)
                single = self.load_or_create(single_name(offset))
                single.parent = queue.name
                self._leases.lease(single, queue.worker, [offset])
                self.rest(queue)
        self._lines = [queue for queue in self._lines if queue.out]

    # -- readers -------------------------------------------------------------------------------------------------------

    def read(self, taker: Taker) -> Taker | None:
        """Give a reader exclusive use of its queue, and return the previous reader."""
        assert taker.queue is not None, "a reader names its queue"
        queue = self.load_or_create(taker.queue)
        before, queue.reader, queue.more = queue.reader, taker, True
        self.make_ready(queue)
        return before

    def arrived(self, name: int) -> None:
        """A queue with a reader has a new message. Readers do not wait for the scan."""
        queue = self.unpacked.get(name)
        if queue is not None:
            queue.more = True
            self.make_ready(queue)

    def leave(self, taker: Taker) -> bool:
        """End a taker's exclusive use of its queue. Return whether it had that."""
        if taker.queue is not None and taker.queue in self.due:
            self._stir(taker.queue)
        queue = self.unpacked.get(taker.queue or UNREADABLE)
        if queue is None or queue.reader is not taker:
            return False
        queue.reader = None
        if queue.head >= self.scanned_to and not (queue.out or queue.until_ms or queue.careful or queue.ready):
            del self.unpacked[queue.name]  # the scan finds it again
        else:
            self.rest(queue)
        return True
