"""The dispatcher's layer that tracks the state of each queue: ready, waiting for a time, or in flight.

    ready ── take ──▶ in flight ── all settled ──▶ ready again, or forgotten if it is empty
                          └── one failed: it and its successors return ──▶ waiting ── backoff over ──▶ ready

A queue that is ready or waiting may be packed into a table to save memory; see ``queue_state``.
"""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush
from typing import Protocol

from corgi.base.ids import Offset
from corgi.broker.queues.containment import contained
from corgi.broker.queues.leases import Leases
from corgi.broker.queues.priorities import PriorityRounds
from corgi.broker.queues.queue_state import PARKED, Queue, QueueTable
from corgi.broker.queues.rounds import NEW, Rounds
from corgi.broker.queues.sources import Source
from corgi.state.settled import Settled

QUEUE_COST = 2_048  # an operation on a queue takes as long as sending this many bytes
STEP_QUEUES = 250  # queues that one call wakes, checks or passes over
UNPACKED_MIN = 500  # this many queues may always be objects; more only while the node has memory for them
_NAME_BITS, _NAME_BIAS = 64, 1 << 63  # names may be negative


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


class ReadyQueues(Leases):
    """The queues that have unsettled messages or a reader.

    Attributes:
        scanned_to: A queue that is not known here has no unsettled message before this offset.
    """

    def __init__(self, source: Source, settled: Settled, host: DispatcherHost) -> None:
        super().__init__(settled)
        self.scanned_to = Offset(max(settled.floor, source.log.start))
        self._source = source
        self._host = host
        self._broken = False
        self._cost = 0
        self._queues: dict[int, Queue] = {}
        self._table = QueueTable()
        self._rounds = self._new_rounds()
        self._stirred: dict[int, None] = {}  # queues that may be ready again; see ``_stir``
        self._unplaced: deque[int] = deque()  # ready queues whose next message has yet to be looked up
        self._timers: list[int] = []  # a heap of time << _NAME_BITS | name + _NAME_BIAS; entries may be stale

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

    def worker_of(self, name: int) -> str:
        """Return the name of the worker that has messages of this queue in flight, or ""."""
        queue = self._queues.get(name)
        return "" if queue is None or queue.worker is None else queue.worker.name

    def holder_of(self, offset: int) -> str:
        """Return the name of the worker that has this message in flight, or ""."""
        queue = self._in_flight.get(Offset(offset))
        return "" if queue is None else self.worker_of(queue.name)

    # -- what subclasses change ----------------------------------------------------------------------------------------

    def _new_rounds(self) -> Rounds | PriorityRounds:
        return PriorityRounds(self._source.priorities) if self._source.priorities > 1 else Rounds()

    def _is_unordered(self, name: int) -> bool:
        """Return whether the messages of this queue are leased one by one."""
        return False

    def _name_at(self, offset: int) -> int | None:
        """Return the name of the queue in which this message is leased, or None if the index has none."""
        return self._source.hash_at(offset)

    # -- transitions ---------------------------------------------------------------------------------------------------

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
