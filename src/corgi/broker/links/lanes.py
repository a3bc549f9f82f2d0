"""The messages that wait for one link, and the order in which they leave.

There are two lanes. *Values* has the messages that delay writes. *Copies* has the data for catching up: learned values,
snapshots and repairs. While both have messages, every COPY_TURN-th part is a copy. Within a lane, the Paxos groups take
turns, one large message each.

Invariant: the messages of one Paxos group leave a lane in their order. A follower concludes from a commit index that it
has missed an Accept, so that index must not overtake the Accept.
"""

from collections import deque
from math import inf

from corgi.base.cluster.command import Buffer
from corgi.base.ports import Message

VALUES = 0
COPIES = 1
COPY_TURN = 3
NO_GROUP = -1


class Waiting:
    """A message in a lane. The first ``offset`` bytes of its payload have left."""

    __slots__ = ("message", "number", "offset", "payload", "since")

    def __init__(self, message: Message, payload: Buffer, number: int, since: float) -> None:
        self.message = message
        self.payload = payload
        self.number = number
        self.since = since
        self.offset = 0

    @property
    def bytes_left(self) -> int:
        return len(self.payload) - self.offset


class Lane:
    """``queues`` has the messages of each Paxos group, in the order of the groups' turns."""

    __slots__ = ("bytes", "number", "queues")

    def __init__(self, number: int) -> None:
        self.number = number
        self.queues: dict[int, deque[Waiting]] = {}
        self.bytes = 0

    @property
    def first(self) -> Waiting:
        """The message whose turn it is. The lane must not be empty."""
        return next(iter(self.queues.values()))[0]

    @property
    def oldest_since(self) -> float:
        return min([queue[0].since for queue in self.queues.values()], default=inf)

    def put(self, group: int, waiting: Waiting) -> None:
        self.queues.setdefault(group, deque()).append(waiting)
        self.bytes += len(waiting.payload)

    def advance(self, size: int) -> None:
        """Record that ``size`` bytes of the first message have left."""
        self.first.offset += size
        self.bytes -= size

    def finish(self, small_bytes: int) -> list[Waiting]:
        """End a group's turn. Return its first message, and the small ones that follow it."""
        group = next(iter(self.queues))
        queue = self.queues.pop(group)
        leaving = [queue.popleft()]
        while queue and len(queue[0].payload) < small_bytes:
            leaving.append(queue.popleft())
        if queue:
            self.queues[group] = queue
        self.bytes -= sum([waiting.bytes_left for waiting in leaving])
        return leaving


class Lanes:
    """Both lanes of one link."""

    __slots__ = ("_turns", "copies", "values")

    def __init__(self) -> None:
        self.values = Lane(VALUES)
        self.copies = Lane(COPIES)
        self._turns = 0

    def __bool__(self) -> bool:
        return bool(self.values.queues or self.copies.queues)

    @property
    def oldest_since(self) -> float:
        """A time at or before which the oldest message was sent, or infinity."""
        return min(self.values.oldest_since, self.copies.oldest_since)

    def next_lane(self) -> Lane:
        """Return the lane that sends the next part. One of them must have a message."""
        if not (self.values.queues and self.copies.queues):
            return self.values if self.values.queues else self.copies
        self._turns += 1
        return self.values if self._turns % COPY_TURN else self.copies
