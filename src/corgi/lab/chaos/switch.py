"""A packet switch between network namespaces, with fault injection.

Each ordered pair of ends is a route that can drop all or some packets, or throttle, delay, duplicate and reorder them.
A route can refuse connections and break existing ones with resets, like a firewall. Retransmission is left to TCP.

The switch is pure: it takes packets and times, and returns packets. It holds a bounded number of them.
"""

import heapq
import random
from collections.abc import Sequence
from typing import NamedTuple

from corgi.lab.chaos.packets import ACK, SYN, destination, resets, segment_at

DELAYED_MAX = 20_000  # packets; more are dropped, as by a device with a full queue
CONNECTIONS_MAX = 4_096  # tracked for each pair of ends
ASTRAY_S = 0.02  # the longest extra delay of a reordered packet
QUEUE_S = 0.5  # a throttled connection drops packets that would wait longer


class Condition(NamedTuple):
    """A route's condition. ``loss``, ``twice`` and ``astray`` are probabilities of drop, duplication and reordering."""

    blocked: bool = False  # every packet is lost
    refused: bool = False
    delay_s: float = 0.0
    loss: float = 0.0
    twice: float = 0.0
    astray: float = 0.0
    bytes_max: int = 0  # larger packets are lost; 0 for no limit
    bytes_per_s: int = 0  # for each connection; 0 for no limit


CALM = Condition()
Out = tuple[int, bytes]  # the end at which a packet leaves


class _Route:
    """The route from one end to another.

    ``connections`` and ``broken`` are shared with the reverse route. They hold pairs of ports, the lower end's first.
    """

    __slots__ = ("broken", "condition", "connections", "free_at", "last_due", "source", "swapped", "target")

    def __init__(self, source: int, target: int, connections: dict[bytes, None], broken: set[bytes]) -> None:
        self.source = source
        self.target = target
        self.swapped = source > target
        self.condition = CALM
        self.connections = connections
        self.broken = broken
        self.last_due = 0.0
        self.free_at: dict[bytes, float] = {}  # when each throttled connection has sent its queue

    def key(self, packet: bytes, at: int) -> bytes:
        return packet[at + 2 : at + 4] + packet[at : at + 2] if self.swapped else packet[at : at + 4]


class Switch:
    """``ends`` are the packed addresses of the ends. ``chance`` decides which packets are affected."""

    def __init__(self, ends: Sequence[bytes], chance: random.Random) -> None:
        self._ends = {address: end for end, address in enumerate(ends)}
        self._chance = chance
        self._delayed: list[tuple[float, int, int, bytes]] = []
        self._count = 0
        self._routes: dict[tuple[int, int], _Route] = {}
        for low in range(len(ends)):
            for high in range(low + 1, len(ends)):
                connections: dict[bytes, None] = {}
                broken: set[bytes] = set()
                self._routes[low, high] = _Route(low, high, connections, broken)
                self._routes[high, low] = _Route(high, low, connections, broken)

    @property
    def next_due(self) -> float | None:
        """The time at which ``due`` must be called next."""
        return self._delayed[0][0] if self._delayed else None

    def set(self, source: int, target: int, condition: Condition) -> None:
        """Set the condition of a route. Packets that are already delayed are not affected."""
        self._routes[source, target].condition = condition
        self._routes[source, target].free_at.clear()

    def reset(self, one: int, other: int) -> None:
        """Mark every connection between the two ends as broken. Both sides get a reset as soon as either one sends."""
        route = self._routes[one, other]
        route.broken.update(route.connections)
        route.connections.clear()

    def received(self, source: int, packet: bytes, now: float) -> Sequence[Out]:
        """Handle a packet from ``source``. Return the packets to send immediately."""
        target = self._ends.get(destination(packet))
        if target is None or target == source:
            return ()
        route = self._routes[source, target]
        condition = route.condition
        if condition.blocked or (condition.loss and self._chance.random() < condition.loss):
            return ()
        if 0 < condition.bytes_max < len(packet):
            return ()
        at = segment_at(packet)
        if at:
            if condition.refused:
                return [(source, resets(packet, at)[0])]
            if packet[at + 13] & SYN:
                self._opened(route, packet, at)
            elif route.broken and route.key(packet, at) in route.broken:
                back, onward = resets(packet, at)
                return [(source, back), (target, onward)]
        if condition == CALM:
            return ((target, packet),)
        if condition.bytes_per_s:
            self._throttle(route, route.key(packet, at), packet, now)
            return ()
        return self._impaired(route, packet, now)

    def due(self, now: float) -> list[Out]:
        """Return the delayed packets that are due."""
        out = []
        while self._delayed and self._delayed[0][0] <= now:
            _, _, target, packet = heapq.heappop(self._delayed)
            out.append((target, packet))
        return out

    def _opened(self, route: _Route, packet: bytes, at: int) -> None:
        key = route.key(packet, at)
        if packet[at + 13] & ACK:
            return
        route.broken.discard(key)
        route.connections[key] = None
        if len(route.connections) > CONNECTIONS_MAX:
            del route.connections[next(iter(route.connections))]
        if len(route.broken) > CONNECTIONS_MAX:
            route.broken.pop()

    def _throttle(self, route: _Route, connection: bytes, packet: bytes, now: float) -> None:
        begins_at = max(now, route.free_at.get(connection, now))
        if begins_at <= now + QUEUE_S:
            route.free_at[connection] = begins_at + len(packet) / route.condition.bytes_per_s
            self._delay(route, packet, route.free_at[connection])

    def _impaired(self, route: _Route, packet: bytes, now: float) -> list[Out]:
        condition = route.condition
        out: list[Out] = []
        for _ in range(2 if condition.twice and self._chance.random() < condition.twice else 1):
            if condition.astray and self._chance.random() < condition.astray:
                self._delay(route, packet, now + condition.delay_s + self._chance.random() * ASTRAY_S)
            elif condition.delay_s:
                route.last_due = max(route.last_due, now + condition.delay_s)
                self._delay(route, packet, route.last_due)
            else:
                out.append((route.target, packet))
        return out

    def _delay(self, route: _Route, packet: bytes, due: float) -> None:
        if len(self._delayed) < DELAYED_MAX:
            self._count += 1
            heapq.heappush(self._delayed, (due, self._count, route.target, packet))
