"""Connections between simulated clients and nodes. They carry requests and responses as objects, in order."""

from collections.abc import Awaitable, Callable, Sequence
from math import log
from random import Random
from typing import Any, Protocol

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.ports import Message
from corgi.broker.node.node import Node
from corgi.broker.service.waits import result_or
from corgi.lab.sim.process import Process
from corgi.lab.sim.world import World
from corgi.wire.messages import WireMessage
lazy from corgi.lab.sim.cluster import Cluster

CLIENT_DELAY_MIN = 0.000_1
CLIENT_DELAY_MEAN = 0.000_2
GRACE_S = 0.4  # for a response that is sent exactly at its request's timeout
DRAINED_BELOW = 256 * 1024  # the node is notified when a full buffer falls below this


class Listener(Protocol):
    """The client's callbacks for a connection."""

    name: str

    def answered(self, session: SimSession, correlation: int, reply: WireMessage, payload: bytes) -> None: ...

    def pushed(self, session: SimSession, message: WireMessage, payload: bytes) -> None: ...

    def disconnected(self, session: SimSession) -> None: ...


class SimSession:
    """One connection. It is a ``ClientSession`` for the node, and has ``request`` and ``close`` for the client."""

    __slots__ = (
        "_arrival", "_buffered", "_cluster", "_correlation", "_full", "_open", "_process", "_requests", "_sent",
        "_world", "chance", "closed", "listener", "node",
    )  # fmt: skip

    def __init__(self, cluster: Cluster, chance: Random, process: Process, listener: Listener) -> None:
        self.closed = False
        self.node: NodeId = process.id
        self.listener = listener
        self.chance = chance
        self._cluster = cluster
        self._world: World = cluster.world
        self._process = process
        self._open = True
        self._correlation = 0
        self._requests: dict[int, tuple[WireMessage, int]] = {}  # with the node's count of turns when it was sent
        self._sent = 0.0  # arrival of the last request
        self._arrival = 0.0  # arrival of the last answer
        self._buffered = 0
        self._full = False

    # ---- the client's side

    @property
    def open(self) -> bool:
        """Whether the client considers itself connected."""
        return self._open

    @property
    def incarnation(self) -> str | None:
        """The cluster's incarnation, as the node reports it in a handshake."""
        return self._process.node.options.cluster_incarnation

    def request(self, message: WireMessage, payload: Buffer = b"") -> int:
        """Send a request and return its correlation number."""
        self._correlation += 1
        number = self._correlation
        self._requests[number] = message, self._process.turns
        self._sent = max(self._world.now + self._delay(), self._sent)
        self._world.at(self._sent, self._deliver, number, message, payload)
        return number

    def consult(self, ask: Callable[[Node, Callable[[Any], None]], None], callback: Callable[[Any], None]) -> None:
        """Call a service of the node directly, as the Kafka listener does. ``ask`` gets the node and a callback."""
        self._sent = max(self._world.now + self._delay(), self._sent)
        self._world.at(self._sent, self._consult, ask, callback)

    def neglected(self, number: int, asked_at: float) -> bool:
        """Return whether the node has exceeded the request's timeout although it ran without a pause."""
        request, _ = self._requests.get(number, (None, 0))
        process, limit_ms = self._process, getattr(request, "timeout_ms", None)
        if limit_ms is None or self.closed or not process.alive or process.paused:
            return False
        return process.runs_since <= asked_at and self._world.now - asked_at > limit_ms / 1000 + GRACE_S

    def close(self) -> None:
        """Close the connection from the client's side. The node notices slightly later."""
        if self._open:
            self._open = False
            self._world.after(self._delay(), self._hung_up)

    def vanish(self) -> None:
        """Make the client disappear without notifying the node."""
        self._open = False

    def broken(self, delay: float) -> None:
        """Close the node's side. The client notices after ``delay``, and after the responses in transit."""
        self.closed = True
        self._world.at(max(self._world.now + delay, self._arrival), self._lost)

    def cut(self) -> None:
        """Break the connection on both sides."""
        if not self.closed:
            self._process.fact("client_closed", self)
            self.broken(self._delay())

    # ---- the node's side

    def reply(self, correlation: int, response: Message, payload: Sequence[Buffer] = ()) -> None:
        request, turn = self._requests.pop(correlation)
        assert isinstance(response, WireMessage)
        self._cluster.ledger.answered(self._process, request, response, turn)
        self._carry(correlation, response, b"".join(payload))

    def push(self, message: Message, payload: Sequence[Buffer]) -> None:
        assert isinstance(message, WireMessage)
        self._carry(0, message, b"".join(payload))

    def buffered(self) -> int:
        return self._buffered

    def fail(self, error: CorgiError) -> None:
        self._world.note("client", f"node {self.node} ends a connection: {error.code} {error.message}")
        self.closed = True
        self.broken(self._delay())

    # ---- internals

    def _delay(self) -> float:
        return CLIENT_DELAY_MIN - log(1.0 - self.chance.random()) * CLIENT_DELAY_MEAN

    def _deliver(self, number: int, message: WireMessage, payload: Buffer) -> None:
        if not self.closed and self._process.alive:
            self._process.fact("client_request", self, number, message, memoryview(payload))

    def _consult(self, ask: Callable[[Node, Callable[[Any], None]], None], callback: Callable[[Any], None]) -> None:
        def answer(what: object) -> None:
            if not self.closed:
                self._arrival = max(self._world.now + self._delay(), self._arrival)
                self._world.at(self._arrival, self._hear, callback, what)

        if not self.closed and self._process.alive:
            self._process.call(ask, self._process.node, answer)

    def _hear(self, callback: Callable[[Any], None], what: object) -> None:
        if self._open:
            callback(what)

    def _carry(self, correlation: int, message: WireMessage, payload: bytes) -> None:
        if self.closed:
            return
        self._buffered += len(payload)
        self._full = self._full or self._buffered > DRAINED_BELOW
        self._arrival = max(self._world.now + self._delay(), self._arrival)
        self._world.at(self._arrival, self._arrive, correlation, message, payload)

    def _arrive(self, correlation: int, message: WireMessage, payload: bytes) -> None:
        self._buffered -= len(payload)
        if self._full and self._buffered < DRAINED_BELOW:
            self._full = False
            self._process.fact("client_drained", self)
        if not self._open:
            return
        if correlation:
            self.listener.answered(self, correlation, message, payload)
        else:
            self.listener.pushed(self, message, payload)

    def _hung_up(self) -> None:
        if not self.closed:
            self.closed = True
            self._process.fact("client_closed", self)

    def _lost(self) -> None:
        if self._open:
            self._open = False
            self.listener.disconnected(self)


class Connections:
    """All client connections, so that the death of a node can break its own."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.chance = cluster.world.stream("clients/links")
        self.unreachable: set[NodeId] = set()
        self.sessions: list[SimSession] = []
        cluster.on_exit.append(self._exited)

    def connect(self, node: NodeId, listener: Listener) -> SimSession | None:
        """Connect to a node. Return None if it is down or unreachable."""
        process = self.cluster.process_of(node) if node in self.cluster.computers else None  # it may be joining
        if process is None or node in self.unreachable:
            return None
        session = SimSession(self.cluster, self.chance, process, listener)
        self.sessions = [other for other in self.sessions if other.open]
        self.sessions.append(session)
        return session

    def cut(self, node: NodeId) -> None:
        """Break all connections to a node."""
        for session in self.sessions:
            if session.node == node:
                session.cut()

    def _exited(self, process: Process) -> None:
        delay = self.chance.random() * self.cluster.network.options.close_delay_max
        for session in self.sessions:
            if session._process is process and session.open:
                session.broken(delay)


def awaiting(
    operation: Callable[[Node], Awaitable[Any]], failed: Callable[[int], Any]
) -> Callable[[Node, Callable[[Any], None]], None]:
    """Adapt a coroutine of a service for ``SimSession.consult``. ``failed`` makes the answer from an error number."""

    async def run(node: Node, done: Callable[[Any], None]) -> None:
        done(await result_or(operation(node), lambda error: failed(error.kind.number)))

    return lambda node, done: node.driver.spawn(run(node, done))
