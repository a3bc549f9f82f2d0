"""The dispatcher's state for one queue: an object while the queue is active, 24 bytes in a table while it waits."""

from array import array
from bisect import bisect_left
from typing import NamedTuple, Protocol

from corgi.base.ids import Offset

SHARDS = 512
NO_OFFSET = Offset(-1)
CAREFUL_MAX = 127
PARKED = 2**62  # as ``Queue.until_ms``: the queue waits for an event, without a timer

# A packed queue is its next offset, shifted left by _OFFSET_SHIFT, with ``careful`` and these flags in the low bits.
_MORE, _READY, _HEAD, _CLEARED = 1, 2, 4, 8
_CAREFUL_SHIFT, _OFFSET_SHIFT = 4, 11


class Taker(Protocol):
    """A worker, a reader of one queue, or a member of a share group.

    Attributes:
        queue: The only queue that it reads, or None if it takes from all queues.
        out: Its messages in flight.
        run_max: How many messages of one queue it may receive at once.
    """

    name: str
    queue: int | None
    out: dict[Offset, Flight]

    @property
    def client(self) -> object: ...

    @property
    def run_max(self) -> int: ...


def single_name(offset: int) -> int:
    """Return the name of a single, which is a queue of one unordered message. No key has such a name."""
    return ~offset


def is_single(name: int) -> bool:
    return name < 0


def offset_of_single(name: int) -> Offset:
    return Offset(~name)


class Run:
    """Keyless messages in flight at one taker, which share this object instead of being singles.

    A message becomes a single when anything but its settlement concerns it; see ``ReadyQueues.load``.
    """

    __slots__ = ("out", "parent", "worker")

    def __init__(self, parent: int, worker: Taker) -> None:
        self.parent = parent
        self.worker = worker
        self.out: list[Offset] = []  # always empty: unlike a queue, a run does not list its messages


class Queue:
    """A queue that has unsettled messages or a reader."""

    __slots__ = (
        "careful", "cleared", "known", "more", "name", "next", "out", "parent", "reader", "ready", "single", "until_ms",
        "worker",
    )  # fmt: skip

    def __init__(self, name: int, next_: int, *, more: bool) -> None:
        self.name = name
        self.single = name < 0
        self.known: list[Offset] = []  # its next messages, in order
        self.next = Offset(next_)  # every unsettled message before this offset is in ``known`` or ``out``
        self.more = more  # it may have messages from ``next`` on that the scan has already passed
        self.out: list[Offset] = []  # in flight at ``worker``, in order
        self.worker: Taker | None = None
        self.reader: Taker | None = None  # has exclusive use of the queue
        self.until_ms = 0  # nothing is delivered before this time
        self.cleared = NO_OFFSET  # this message need not wait for the time in the retry table
        self.careful = 0  # this many messages are delivered one by one, because a worker died
        self.ready = False  # it is waiting for its turn
        self.parent = 0  # the name of a single's unordered queue, or 0 if it is not known; see ``backlog``

    @property
    def head(self) -> Offset:
        """No message that waits for delivery is before this offset."""
        return self.known[0] if self.known else self.next

    @property
    def packable(self) -> bool:
        """Whether a QueueTable would keep ``cleared``. Without it, a released message would wait for its old lock."""
        return self.cleared <= self.known[0] if self.known else self.cleared < self.next


Flight = Queue | Run  # what a message in flight belongs to


class _Shard(NamedTuple):
    """The columns of some packed queues, sorted by name."""

    names: array[int]
    states: array[int]
    times: array[int]


class QueueTable:
    """Queues without a reader and without messages in flight, in sorted arrays. Only the head of each is kept."""

    __slots__ = ("_shards", "count", "singles_before", "waiting")

    def __init__(self) -> None:
        self._shards: dict[int, _Shard] = {}
        self.count = 0
        self.waiting = 0  # how many of them wait for a time
        self.singles_before = 0  # the table has never had a single at or after this offset

    def put(self, queue: Queue) -> None:
        """Add a queue that is not in the table."""
        state = queue.head << _OFFSET_SHIFT | queue.careful << _CAREFUL_SHIFT | queue.ready * _READY
        if queue.known:
            state |= _HEAD | (queue.cleared == queue.known[0]) * _CLEARED
        if queue.more or len(queue.known) > 1:
            state |= _MORE
        shard = self._shards.get(queue.name % SHARDS)
        if shard is None:
            shard = self._shards[queue.name % SHARDS] = _Shard(array("q"), array("q"), array("q"))
        names, states, times = shard
        i = bisect_left(names, queue.name)
        names.insert(i, queue.name)
        states.insert(i, state)
        times.insert(i, queue.until_ms)
        self.count += 1
        self.waiting += bool(queue.until_ms)
        if queue.single:
            self.singles_before = max(self.singles_before, offset_of_single(queue.name) + 1)

    def pop(self, name: int) -> Queue | None:
        """Remove a queue and return it, if it is in the table."""
        shard = self._shards.get(name % SHARDS)
        if shard is None:
            return None
        names, states, times = shard
        i = bisect_left(names, name)
        if i == len(names) or names[i] != name:
            return None
        del names[i]
        state = states.pop(i)
        head = Offset(state >> _OFFSET_SHIFT)
        queue = Queue(name, head, more=bool(state & _MORE))
        queue.until_ms, queue.ready = times.pop(i), bool(state & _READY)
        queue.careful = state >> _CAREFUL_SHIFT & CAREFUL_MAX
        if state & _HEAD:
            queue.known, queue.next = [head], Offset(head + 1)
            queue.cleared = head if state & _CLEARED else NO_OFFSET
        if not names:
            del self._shards[name % SHARDS]
        self.count -= 1
        self.waiting -= bool(queue.until_ms)
        return queue

    def note_message(self, name: int, offset: int) -> bool:
        """Record that a queue has a message at this offset. Return False if the queue is not in the table."""
        shard = self._shards.get(name % SHARDS)
        if shard is None:
            return False
        names, states, _ = shard
        i = bisect_left(names, name)
        if i == len(names) or names[i] != name:
            return False
        if offset > states[i] >> _OFFSET_SHIFT or not states[i] & _HEAD:
            states[i] |= _MORE
        return True

    def waiting_in(self, shard: int) -> list[tuple[int, int]]:
        """Return (head, name) of the queues in one shard that wait for a time, sorted by head.

        The head is NO_OFFSET if it has not been looked up.
        """
        columns = self._shards.get(shard)
        if columns is None or not any(columns.times):
            return []
        waiting = [(state, name) for name, state, until in zip(*columns, strict=True) if until]
        return sorted([(state >> _OFFSET_SHIFT if state & _HEAD else NO_OFFSET, name) for state, name in waiting])
