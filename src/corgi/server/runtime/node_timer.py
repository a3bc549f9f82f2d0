"""The timer that advances a node at its deadlines, and detects stalls of the event loop."""

import asyncio
import math
from collections.abc import Callable

from corgi.base.ports import Clock
from corgi.broker.node.node import Node

RESOLUTION_S = 0.001  # of the event loop's timers
LATE_S = 0.020  # a timer this late indicates a stall, so pending input is read first


class NodeTimer:
    """The event loop timer for the next deadline of a node. It calls the node's methods through ``deliver``.

    Most short deadlines are withdrawn. The timer of the later one stays set meanwhile, which saves setting it again.

    Attributes:
        lag_s: How late the last timer fired.
        lag_max_s: The maximum of ``lag_s``.
        late: How many timers fired more than LATE_S late.
    """

    def __init__(self, node: Node, clock: Clock, deliver: Callable[..., None]) -> None:
        self.lag_s = self.lag_max_s = 0.0
        self.late = 0
        self._node = node
        self._clock = clock
        self._deliver = deliver
        self._loop = asyncio.get_running_loop()
        self._timers: list[tuple[float, asyncio.TimerHandle]] = []  # with their deadlines, the earliest last
        self._is_cancelled = False
        self._fired_at = math.inf  # while the timer is not set again
        self._catching_up = False

    def cancel(self) -> None:
        """Stop the timer permanently."""
        self._is_cancelled = True
        while self._timers:
            self._timers.pop()[1].cancel()

    def arm(self) -> None:
        """Set the timer to the node's next deadline. A timer that fires early is set again."""
        if self._catching_up or self._is_cancelled:
            return
        deadline = self._node.next_deadline()
        if deadline is None:
            return
        timers = self._timers
        while timers and timers[-1][0] < deadline - RESOLUTION_S and deadline > self._clock.now():
            timers.pop()[1].cancel()  # not while work is due: each busy iteration would postpone it again
        is_set = bool(timers) and timers[-1][0] <= deadline
        if is_set and self._fired_at == math.inf:
            return
        now = self._clock.now()
        if now - self._fired_at > LATE_S:
            self._node.detector.stalls.untimed(now - self._fired_at)
        self._fired_at = math.inf
        if not is_set:
            delay_s = max(1, math.ceil((deadline - now) / RESOLUTION_S)) * RESOLUTION_S  # an early timer would spin
            timers.append((deadline, self._loop.call_later(delay_s, self._timed, deadline, now + delay_s)))

    def _timed(self, deadline: float, fires_at: float) -> None:
        """Handle the timer. After a stall, the peers' heartbeats are still unread in the sockets, so:

        1. The timer fires late.
        2. The stall is reported to the node, so that it does not count that time against its peers.
        3. The loop runs once to read the pending input.
        4. Only then does the node check its timeouts.
        """
        self._fired_at = self._clock.now()
        while self._timers and self._timers[-1][0] <= max(deadline, self._fired_at):  # one call serves them all
            self._timers.pop()[1].cancel()
        self.lag_s = max(0.0, self._fired_at - fires_at)
        if self.lag_s > self.lag_max_s:
            self.lag_max_s = self.lag_s
            self._node.counters["loop_lag_max_ms"] = round(self.lag_s * 1000, 1)
        if self.lag_s <= LATE_S:
            self._deliver(self._node.advance)
            return
        self.late += 1
        self._node.counters["loop_stalls"] = self.late
        self._deliver(self._node.loop_lag, self.lag_s)
        self._catching_up = True
        self._loop.call_soon(self._loop.call_soon, self._caught_up)

    def _caught_up(self) -> None:
        self._catching_up = False
        self._deliver(self._node.advance)
