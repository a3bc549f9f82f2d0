"""Liveness checks that delay a "who leads?" answer until the leaders are known to be alive.

Clients ask for the leader when it dies, and often notice before its peers do:

1. A node is killed.
2. The kernel closes its sockets one by one, those of clients a few milliseconds before those of peers.
3. A client immediately asks another node.
4. That node's connection still looks fine, so it would name the dead node. The client would then not ask again for a
   long time (600 ms in librdkafka).

So the answer waits a few milliseconds, until the leader echoes a heartbeat sent after the request or its connection
breaks. Such heartbeats and their echoes are rate-limited; otherwise two nodes that wait for a third would answer each
other endlessly. A leader that is not a neighbour gets heartbeats temporarily.

Safety does not depend on this. A node that is silent but not yet suspected delays an answer by at most WAIT_S.
"""

from collections.abc import Callable, Collection
from typing import override

from corgi.base.ids import NodeId
from corgi.base.limits import ECHO_APART_S
from corgi.base.ports import ClientSession
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service

WAIT_S = 0.400  # longer than it takes to suspect a node, even on a busy machine
CHECK_S = 0.002  # interval between checks for echoes

Then = Callable[[], None]


class _Waiter:
    """A delayed answer. ``heartbeats_sent`` is this node's heartbeat count when the request arrived."""

    __slots__ = ("client", "deadline", "heartbeats_sent", "nodes", "then")

    def __init__(
        self, client: ClientSession, nodes: frozenset[NodeId], heartbeats_sent: int, deadline: float, then: Then
    ) -> None:
        self.client = client
        self.nodes = nodes
        self.heartbeats_sent = heartbeats_sent
        self.deadline = deadline
        self.then = then


class LivenessChecks(Service):
    """The requests that wait for a sign of life from other nodes."""

    __slots__ = ("_check_at", "_detector", "_heartbeat_soon", "_host", "_waiters")

    def __init__(self, host: ServiceHost, detector: FailureDetector, heartbeat_soon: Callable[[float], None]) -> None:
        """``heartbeat_soon`` schedules a heartbeat, at least the given number of seconds after the last one."""
        self._host = host
        self._detector = detector
        self._heartbeat_soon = heartbeat_soon
        self._waiters: list[_Waiter] = []
        self._check_at = 0.0

    def __len__(self) -> int:
        return len(self._waiters)

    def wait(self, client: ClientSession, nodes: Collection[NodeId], then: Then) -> None:
        """Call ``then`` once each node is confirmed alive or suspected; immediately if there are no nodes."""
        detector = self._detector
        waiter = _Waiter(client, frozenset(nodes) - {detector.me}, detector.heartbeats_sent, 0.0, then)
        if self._answered(waiter):
            then()
            return
        for node in filter(detector.linked, waiter.nodes):
            detector.watch(node)
        self._heartbeat_soon(ECHO_APART_S)
        now = self._host.clock.now()
        waiter.deadline = now + WAIT_S
        if not self._waiters:
            self._check_at = now + CHECK_S
        self._waiters.append(waiter)
        self.wake()

    @override
    def client_closed(self, client: ClientSession) -> None:
        if self._waiters:
            self._waiters = [waiter for waiter in self._waiters if waiter.client is not client]

    @override
    def advance(self, now: float) -> None:
        """Release the waiters whose nodes have answered or whose deadline has passed."""
        if not self._waiters or now < self._check_at:
            return
        self._check_at = now + CHECK_S
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if now >= waiter.deadline or self._answered(waiter):
                waiter.then()
            else:
                self._waiters.append(waiter)

    @override
    def next_deadline(self) -> float | None:
        return self._check_at if self._waiters else None

    def _answered(self, waiter: _Waiter) -> bool:
        detector = self._detector
        return all(
            not detector.linked(node) or detector.peers[node].echoed > waiter.heartbeats_sent for node in waiter.nodes
        )
