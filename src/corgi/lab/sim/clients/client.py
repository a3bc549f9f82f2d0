"""The base of protocol-level clients: one connection, requests with timeouts, and failover to another node."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import override

from corgi.base import errors
from corgi.base.batches.batch import parse_header
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.records import iter_batch
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.sessions import SimSession
from corgi.wire.messages import ErrorReply, WireMessage

REQUEST_TIMEOUT_S = 2.0
RECONNECT_S = 0.02
ID = "id"  # the header that identifies a record without a value

# Errors after which the same request may succeed, possibly on another node.
TRANSIENT = frozenset(
    {errors.UNKNOWN_TOPIC, errors.UNKNOWN_PARTITION}
    | {kind.number for kind in errors.BY_NUMBER.values() if kind.retryable}
)
# Errors that guarantee that the request was not and will not be executed.
REFUSED = frozenset(
    {errors.UNKNOWN_TOPIC, errors.UNKNOWN_PARTITION, errors.PARTITION_NOT_OPEN, errors.OVERLOADED, errors.RECOVERING}
)

Handler = Callable[[WireMessage | None, bytes], None]


class Client:
    """A simulated client. Subclasses override ``connected``, ``lost`` and ``idle``."""

    def __init__(self, context: RunContext, name: str) -> None:
        self.context = context
        self.world = context.world
        self.name = name
        self.chance = context.world.stream(f"client/{name}")
        self.session: SimSession | None = None
        self._pending: dict[int, tuple[WireMessage, Handler]] = {}
        self._avoid = NodeId(0)
        self._connecting = False

    def start(self) -> None:
        self._connect()

    # ---- for subclasses

    def connected(self) -> None:
        """Called when a connection is established."""

    def lost(self) -> None:
        """Called when the connection is lost, together with all pending responses."""

    def push(self, message: WireMessage, payload: bytes) -> None:
        """Called with a message that the node pushed."""

    def idle(self) -> bool:
        """Return whether the client has no unfinished work."""
        return True

    def describe(self) -> str:
        node = self.session.node if self.session else None
        return f"{self.name} at node {node}, {[type(m).__name__ for m, _ in self._pending.values()]} pending"

    def ask(self, message: WireMessage, payload: bytes, handler: Handler, timeout: float = REQUEST_TIMEOUT_S) -> bool:
        """Send a request, or return False if not connected. ``handler`` receives the response, or None."""
        session = self.session
        if session is None or not session.open:
            return False
        number = session.request(message, payload)
        self._pending[number] = (message, handler)
        self.world.after(timeout, self._expire, session, number, self.world.now)
        return True

    def change_node(self) -> None:
        """Close the connection and connect to another node."""
        session = self.session
        if session is not None:
            self._avoid = session.node
            session.close()
            self.disconnected(session)

    # ---- Listener

    def answered(self, session: SimSession, correlation: int, reply: WireMessage, payload: bytes) -> None:
        if session is not self.session:
            return
        pending = self._pending.pop(correlation, None)
        self.world.note(self.name, (session.node, correlation, reply, len(payload)))
        if pending is not None:
            judged = self.context.tally.judged
            judged["unanswered"] += 1
            judged["corrupt-read"] += bool(payload)
            try:
                pending[1](reply, payload)
            except CorgiError as error:
                self.context.violate("corrupt-read", f"{self.name} got from node {session.node}: {error}")

    def pushed(self, session: SimSession, message: WireMessage, payload: bytes) -> None:
        if session is self.session:
            self.world.note(self.name, (session.node, message.TYPE, message, len(payload)))
            try:
                self.push(message, payload)
            except CorgiError as error:
                self.context.violate("corrupt-read", f"{self.name} got from node {session.node}: {error}")

    def disconnected(self, session: SimSession) -> None:
        if session is not self.session:
            return
        self._avoid = session.node
        self.session = None
        pending, self._pending = self._pending, {}
        for _, handler in pending.values():
            handler(None, b"")
        self.lost()
        self._reconnect()

    # ---- internals

    def _expire(self, session: SimSession, number: int, asked_at: float) -> None:
        if session is self.session and number in self._pending:
            if session.neglected(number, asked_at):
                text = f"{self.name} got no response from node {session.node} to {self._pending[number][0]}"
                self.context.violate("unanswered", text)
            else:
                self.context.tally.excuse("unanswered", "node or connection interrupted")
            self.change_node()

    def _reconnect(self) -> None:
        if not self._connecting:
            self._connecting = True
            self.world.after(RECONNECT_S * (0.5 + self.chance.random()), self._connect)

    def _connect(self) -> None:
        self._connecting = False
        if self.session is not None:
            return
        nodes = [node for node in self.context.nodes if node != self._avoid] or list(self.context.nodes)
        node = self.chance.choice(nodes)
        session = self.context.connections.connect(node, self)
        if session is None:
            self._avoid = node
            self._reconnect()
            return
        self.session = session
        self.connected()


class PacedClient(Client, ABC):
    """A client that acts about every ``interval`` seconds while the run is producing."""

    def __init__(self, context: RunContext, name: str, interval: float) -> None:
        super().__init__(context, name)
        self.interval = interval

    @override
    def start(self) -> None:
        super().start()
        self.world.after(self.interval * self.chance.random(), self._tick)

    @abstractmethod
    def act(self) -> None:
        """Send the next requests. Also called while the client is not connected."""

    def _tick(self) -> None:
        if self.context.producing:
            self.world.after(self.interval * (0.5 + self.chance.random()), self._tick)
            self.act()


def failure(reply: WireMessage | None) -> int | None:
    """Return the error number of a failed request, -1 if there was no response, or None for a regular response."""
    if reply is None:
        return -1
    return reply.error if isinstance(reply, ErrorReply) else None


def identity_of(record: DecodedRecord) -> bytes:
    """Return the identity of a record: its value, or its ID header if it has no value."""
    return record.value if record.value is not None else next((v for k, v in record.headers if k == ID and v), b"")


def values_of(payload: bytes, lengths: tuple[int, ...], at: int, position: int) -> tuple[list[tuple[int, bytes]], int]:
    """Decode the batches in ``payload``. Return (offset, identity) of the records from ``position`` on, and the next
    position.

    Raises CorgiError "corrupt-batch".
    """
    out: list[tuple[int, bytes]] = []
    asked = position
    for index, length in enumerate(lengths):
        batch = payload[at : at + length]
        at += length
        records = [(record.offset, identity_of(record)) for record in iter_batch(batch)]
        header = parse_header(batch)
        if index == 0 and header.base_offset < asked <= header.base_offset + header.last_offset_delta:
            records = [entry for entry in records if entry[0] >= asked]
        position = max(position, header.base_offset + header.last_offset_delta + 1)
        out.extend(records)
    return out, position
