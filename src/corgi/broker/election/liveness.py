"""Questions of who leads wait until the leaders are known to have lived when the question came.

Clients ask who leads when a leader dies, and are often quicker than its peers: (1) a node is killed; (2) the kernel
closes its sockets one after the other, its clients' some milliseconds before its peers'; (3) a client asks another node
at once; (4) that one, whose own link still seems sound, would name the dead node, and clients that were told so once do
not ask again for long (librdkafka: 600 ms). So the answer waits for an echo of a heartbeat that was sent after the
question and asks for it, or for the end of the link: a few milliseconds. Such heartbeats and their echoes keep a
distance, or two nodes that wait for a third would answer each other without end. A leader that is no neighbour is
sent heartbeats for that moment.

It decides nothing, and what it waits for is bounded: a node that is silent and not suspected yet holds an answer up for
WAIT_S at most.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from corgi.base.ids import NodeId
from corgi.base.limits import ECHO_APART_S
from corgi.base.ports import ClientSession
from corgi.broker.election.failure_detector import FailureDetector
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service

WAIT_S = 0.400  # more than a suspicion takes, with the patience that a busy machine gets
CHECK_S = 0.002  # between two looks at who has been heard of

Then = Callable[[], None]


class _Waiter:
    """Who waits, for whom, until when; ``beats``: how many heartbeats this node had sent when the question came."""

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
    """All questions that wait for a sign of life."""

    __slots__ = ("_check_at", "_detector", "_heartbeat_soon", "_host", "_waiters")

    def __init__(self, host: ServiceHost, detector: FailureDetector, heartbeat_soon: Callable[[float], None]) -> None:
        """``beat_soon``: have a heartbeat leave, so long after the last one."""
        self._host = host
        self._detector = detector
        self._heartbeat_soon = heartbeat_soon
        self._waiters: list[_Waiter] = []
        self._check_at = 0.0

    def __len__(self) -> int:
        return len(self._waiters)

    def wait(self, client: ClientSession, nodes: Collection[NodeId], then: Then) -> None:
        """Call ``then`` when each of the nodes has proved to live now, or seems not to; at once if there are none."""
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

    def client_closed(self, client: ClientSession) -> None:
        if self._waiters:
            self._waiters = [waiter for waiter in self._waiters if waiter.client is not client]

    def advance(self, now: float) -> None:
        """Answer the questions whose nodes were heard of, or whose time is up."""
        if not self._waiters or now < self._check_at:
            return
        self._check_at = now + CHECK_S
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if now >= waiter.deadline or self._answered(waiter):
                waiter.then()
            else:
                self._waiters.append(waiter)

    def next_deadline(self) -> float | None:
        return self._check_at if self._waiters else None

    def _answered(self, waiter: _Waiter) -> bool:
        detector = self._detector
        return all(
            not detector.linked(node) or detector.peers[node].echoed > waiter.heartbeats_sent for node in waiter.nodes
        )
