"""The SDK's connections to simulated nodes. Only the socket is replaced: frames are encoded and validated as usual."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.core.links import Address
from corgi.client.transport.connection import Connection
from corgi.client.transport.shell import Shell
from corgi.lab.sim.clients.sdk import DIAL_S
from corgi.lab.sim.clients.sessions import Connections, SimSession
from corgi.lab.sim.cluster import CLUSTER, node_at
from corgi.wire.messages import WireMessage
from corgi.wire.receiver import Receiver, Scratch
from corgi.wire.session import ServerSession

_SCRATCH = Scratch()
PIECE_BYTES = 16_384  # of a narrow link


class Wire:
    """One direction of the link between a client and the nodes. Its connections take turns on it.

    Attributes:
        bytes_per_s: Its throughput, or 0 for no limit and no delay.
        carried: The bytes that were sent into it.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0
        self.carried = 0
        self._queues: dict[Callable[[bytes], None], deque[bytes]] = {}

    @property
    def queued(self) -> int:
        """The bytes that have not arrived yet."""
        return sum([len(piece) for pieces in self._queues.values() for piece in pieces])

    def send(self, data: bytes, receive: Callable[[bytes], None]) -> None:
        self.carried += len(data)
        if not self.bytes_per_s:
            receive(data)
        elif data:
            is_idle = not self._queues
            pieces = [data[at : at + PIECE_BYTES] for at in range(0, len(data), PIECE_BYTES)]
            self._queues.setdefault(receive, deque()).extend(pieces)
            if is_idle:
                self._carry()

    def _carry(self) -> None:
        receive, pieces = next(iter(self._queues.items()))
        asyncio.get_running_loop().call_later(len(pieces[0]) / self.bytes_per_s, self._arrive, receive)

    def _arrive(self, receive: Callable[[bytes], None]) -> None:
        pieces = self._queues.pop(receive)
        piece = pieces.popleft()
        if pieces:
            self._queues[receive] = pieces
        if self._queues:
            self._carry()
        receive(piece)


class VirtualShell(Shell):
    """The SDK's shell, which dials simulated nodes."""

    def __init__(self, network: Connections, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._network = network
        self.uplink, self.downlink = Wire(), Wire()
        self.transports: list[VirtualTransport] = []
        self._is_dead = False

    def kill(self) -> None:
        """Close the connections without a word and never dial again, like a process that has died."""
        self._is_dead = True
        for transport in self.transports:
            transport.abort()
        self.core.close()

    async def start(self) -> None:
        self.sibling = None  # no lease keeper, because that is a thread
        await super().start()

    async def _dial(self, address: Address) -> None:
        await asyncio.sleep(DIAL_S)
        if self._is_dead:
            return
        connection = Connection(self, address, self._scratch)
        transport = VirtualTransport(self._network, address, connection, self)
        if transport.session is None:
            self._dial_failed(address, CorgiError("unreachable", "Connection refused"))
        else:
            self.transports = [one for one in self.transports if one.session.open] + [transport]
            connection.connection_made(transport)


class VirtualTransport(asyncio.Transport):
    """Translates between the client's bytes and the messages of a ``SimSession``."""

    def __init__(self, network: Connections, address: Address, connection: Connection, shell: VirtualShell) -> None:
        super().__init__()
        node = node_at(address.port)
        self.name = shell.process_name
        self._uplink, self._downlink = shell.uplink, shell.downlink
        self.session = network.connect(node, self)
        self._process = network.cluster.process_of(node) if self.session else None
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._receiver = Receiver(_SCRATCH)
        self._server = ServerSession(CLUSTER, node)
        if self._process is not None and self._process.node.options.cluster_incarnation is None:
            self._server.incarnation = None  # the node awaits its founding
        self._correlations: dict[int, int] = {}  # the client's, by those of the simulated session
        self._aborted = False

    # The client's side

    def writelines(self, buffers: Iterable[bytes]) -> None:
        self._uplink.send(b"".join(buffers), self._received)

    def _received(self, data: bytes) -> None:
        for frame in () if self._aborted else self._receiver.feed(data):
            try:
                request = self._server.request(frame)
            except CorgiError as error:
                self._server.fail(error)
                self.session.cut()
                request = None
            if request is None:  # a handshake or a refusal, which a paused node does not send either
                self._process.call(self._loop.call_soon, self._read)
            else:
                number = self.session.request(request.message, bytes(request.payload))
                self._correlations[number] = request.correlation

    def abort(self) -> None:
        self._aborted = True
        self.session.close()
        self.disconnected(self.session)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: writes never wait."""

    def get_write_buffer_size(self) -> int:
        return 0

    def _read(self) -> None:
        self._downlink.send(b"".join(self._server.outbox.take()), self._deliver)

    def _deliver(self, received: bytes) -> None:
        data = memoryview(received)
        while data and not self._aborted:
            buffer = self._connection.get_buffer(-1)
            size = min(len(buffer), len(data))
            buffer[:size] = data[:size]
            data = data[size:]
            self._connection.buffer_updated(size)

    # The node's side

    def answered(self, session: SimSession, correlation: int, reply: WireMessage, payload: bytes) -> None:
        if original := self._correlations.pop(correlation):
            self._send(original, reply, payload)

    def pushed(self, session: SimSession, message: WireMessage, payload: bytes) -> None:
        self._send(0, message, payload)

    def disconnected(self, session: SimSession) -> None:
        self._loop.call_soon(self._connection.connection_lost, None)

    def _send(self, correlation: int, message: WireMessage, payload: bytes) -> None:
        self._server.reply(correlation, message, [payload])
        self._loop.call_soon(self._read)
