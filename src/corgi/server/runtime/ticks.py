"""Ticks: the small publishes of several busy producers start together, so that they share a consensus round.

Without them, requests share a round only while the node lacks CPU time, so moderate traffic uses all that is spare.

A producer is a connection. It is busy for BUSY_S after it has sent a small publish while its last one was unanswered,
which shows that it does not wait for each. Only a busy producer's small publishes wait, until the first of these:

- The interval has passed since the last tick. After a pause, a publish therefore starts at once.
- The producers that wait have sent most of the last RECENT such publishes, so little more can be expected. A lone or
  dominant producer therefore never waits, and at most half of RECENT publishes do.
- The same connection sends anything else, or ends.

A publish that arrives in the event loop iteration of a tick joins it, so a saturated node adds no wait.

Invariant: the requests of a connection start in the order of their arrival, and none is dropped here.
"""

import asyncio
import math
from collections import OrderedDict, deque
from typing import Protocol

from corgi.base.limits import KIB, PUBLISH_TICK_MS
from corgi.server.runtime.turn import Turn
from corgi.wire.frame import Frame

BUSY_S = 0.25
SMALL_BYTES = 4 * KIB  # a larger publish is a bulk producer's; a full batch of Kafka's Java client has about 16 KiB
RECENT = 64


class Producer(Protocol):
    def start_request(self, frame: Frame) -> None:
        """Handle a request that has arrived. Never raises."""
        ...


class Ticks:
    """The waiting publishes of a node. An interval of 0 lets none wait.

    Attributes:
        busy: When each busy producer stops being so, the earliest first. While it is empty, nothing waits, and a
            publish that overlaps no other need not be passed here.
    """

    def __init__(self, turn: Turn, interval_s: float = PUBLISH_TICK_MS / 1000) -> None:
        self.busy: OrderedDict[Producer, float] = OrderedDict()
        self._turn = turn
        self._loop = turn.loop
        self._interval_s = interval_s
        self._waiting: list[tuple[Producer, Frame]] = []
        self._producers: set[Producer] = set()  # those in ``_waiting``
        self._recent: deque[Producer] = deque(maxlen=RECENT)  # the senders of the busy producers' last publishes
        self._ticked_at = -math.inf
        self._ticked_in = -1  # the number of that turn
        self._timer: asyncio.TimerHandle | None = None

    def publish_received(self, producer: Producer, frame: Frame, *, overlaps: bool) -> None:
        """Start a publish now or at the next tick. ``overlaps`` means that an earlier one is unanswered."""
        if len(frame.payload) > SMALL_BYTES:
            self.other_received(producer, frame)
            return
        now = self._loop.time()
        if overlaps or producer in self._producers:
            self.busy[producer] = now + BUSY_S
            self.busy.move_to_end(producer)
        if not self._waiting:
            self._expire(now)
        if producer not in self.busy:
            producer.start_request(frame)
            return
        self._recent.append(producer)
        if self._ticked_in == self._turn.number:
            producer.start_request(frame)
            return
        self._waiting.append((producer, frame))
        self._producers.add(producer)
        left_s = self._ticked_at + self._interval_s - now
        sent_by_waiting = sum(map(self._producers.__contains__, self._recent))
        if left_s <= 0 or 2 * sent_by_waiting > len(self._recent):
            self._tick()
        elif self._timer is None:
            self._timer = self._loop.call_later(left_s, self._tick)

    def other_received(self, producer: Producer, frame: Frame) -> None:
        """Start a request now, after the publishes that have arrived before it."""
        if producer in self._producers:
            self._tick()
        producer.start_request(frame)

    def input_ended(self, producer: Producer) -> None:
        """Start the publishes of a connection that receives nothing more. They may not expect an answer."""
        if producer in self._producers:
            self._tick()
        if producer in self.busy:
            self._forget(producer)

    def _expire(self, now: float) -> None:
        busy = self.busy
        while busy and next(iter(busy.values())) <= now:
            self._forget(next(iter(busy)))

    def _forget(self, producer: Producer) -> None:
        del self.busy[producer]
        for _ in range(self._recent.count(producer)):
            self._recent.remove(producer)

    def _tick(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._ticked_at = self._loop.time()
        self._ticked_in = self._turn.number
        waiting, self._waiting = self._waiting, []
        self._producers.clear()
        for producer, frame in waiting:
            producer.start_request(frame)
